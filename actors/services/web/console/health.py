"""The console's first screen: the health verdict, and a summary of each part through which the data pass.

The verdict itself is `cluster/health/verdict.py`. Its texts name the sinks, conditions and clients of all tenants, so a
restricted user gets only fixed sentences about what concerns that user.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping

import msgspec

from actors.services.web.console.access import Caller, error_text
from actors.services.web.console.requests import Body, Route
from actors.services.web.console.watch import ClusterWatch
from cluster.errors import KittiwakeError
from cluster.health.verdict import faults_in, faults_of, warnings_in
from cluster.messages.documents import ClusterStatus, Document
from cluster.users.names import owner_of

SUMMARY_S = 2.0
"""How long the screen waits for one summary. The verdict must appear even if a part hangs."""


class HealthScreen:
    def __init__(self, watch: ClusterWatch, summaries: Mapping[str, Callable[[Caller], Awaitable[Document]]]) -> None:
        self._watch = watch
        self._summaries = summaries
        self.routes = {"health": Route(self._screen, for_all=True), "status": Route(self._status, for_all=True)}

    async def _status(self, caller: Caller, _: Body) -> Document:
        """Return what the header of every screen shows."""
        if caller.is_operator:
            status = await self._watch.status_with_links()
            is_healthy = not faults_in(status)
        else:
            status = await self._watch.status()
            is_healthy = all(one["level"] != "bad" for one in own_findings(status, caller))
        return {"state": status["state"], "lost": status["lost"], "healthy": is_healthy, "view": caller.view_id}

    async def _screen(self, caller: Caller, _: Body) -> Document:
        if caller.is_operator:
            screen = await self._whole_cluster()
        else:
            screen = {"findings": list(own_findings(await self._watch.status(), caller))}
        summaries = await asyncio.gather(*(self._summary(name, caller) for name in self._summaries))
        return screen | dict(zip(self._summaries, summaries, strict=True))

    async def _summary(self, name: str, caller: Caller) -> Document:
        # Sharing lets a slow summary finish after this request has given up on it.
        shared = self._watch.answers.get((name, "summary", caller.scope), lambda: self._summaries[name](caller), 0)
        try:
            async with asyncio.timeout(SUMMARY_S):
                return await shared
        except TimeoutError:
            return {"unknown": "still loading"}
        except (KittiwakeError, OSError) as error:
            return {"unknown": error_text(error, caller)}

    async def _whole_cluster(self) -> Document:
        watch = self._watch
        status, cluster, sinks = await asyncio.gather(watch.status(), watch.cluster(), watch.sinks())
        links = [msgspec.structs.asdict(one) | {"healthy": not faults_of([one])} for one in await watch.links()]
        return {
            "findings": cluster["findings"],
            "publications_per_s": cluster["publications_per_s"],
            "sinks": sinks,
            "links": links,
            "pipeline": status.get("pipeline"),
        }


def own_findings(status: ClusterStatus, caller: Caller) -> Iterator[Document]:
    """Yield the part of the verdict that concerns a restricted user."""
    permission, texts = caller.permission, []
    for fault in faults_in(status):
        if fault.kind == "broker" and fault.cause == "problem":
            texts.append("The broker has a problem, so readings and alarms may be late.")
        elif fault.kind == "condition" and permission.may_define(fault.name):
            texts.append(f"The condition {fault.name} delivers no alarms.")
        elif fault.kind == "sink" and owner_of(status["sinks"][fault.name].get("client_id", "")) == permission.user:
            texts.append(f"The sink {fault.name}, which forwards your data, does not deliver everything.")
    for text in dict.fromkeys(texts):
        yield {"level": "bad", "text": f"{text} The broker's operator can see why."}
    for warning in warnings_in(status):
        if warning.kind == "condition" and permission.may_define(warning.name):
            state = "is paused" if warning.text.startswith(f"condition {warning.name} is paused") else "skips readings"
            yield {"level": "warn", "text": f"The condition {warning.name} {state}.", "see": "alarms"}
