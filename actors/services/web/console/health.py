"""The console's first screen: the health verdict, and a summary of each part through which the data pass.

The verdict itself is `cluster/health/verdict.py`. `overview.py` words it for operators, and `own_findings.py` for
restricted users. The header of every screen shows the same findings as this screen.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

import msgspec

from actors.services.web.console.access import Caller, Unavailable, error_text
from actors.services.web.console.own_findings import own_findings
from actors.services.web.console.requests import Body, Route
from actors.services.web.console.watch import ClusterWatch
from cluster.errors import KittiwakeError
from cluster.health.verdict import faults_of
from cluster.messages.documents import ClusterStatus, Document

VERDICT_S = 5.0
"""The timeout for getting the cluster's health. The page waits a little longer before it reports a lost connection."""
SUMMARY_S = 2.0
"""How long the screen waits for one summary. The verdict must appear even if a part hangs."""


class HealthScreen:
    def __init__(self, watch: ClusterWatch, summaries: Mapping[str, Callable[[Caller], Awaitable[Document]]]) -> None:
        self._watch = watch
        self._summaries = summaries
        self.routes = {"health": Route(self._screen, for_all=True), "status": Route(self._status, for_all=True)}

    async def _status(self, caller: Caller, _: Body) -> Document:
        """Return what the header of every screen shows."""
        status, findings = await self._verdict(caller)
        return {
            "state": status["state"],
            "lost": status["lost"],
            "healthy": all(one["level"] != "bad" for one in findings),
            "warnings": sum(one["level"] == "warn" for one in findings),
            "view": caller.view_id,
            "run": caller.site.run_id,
        }

    async def _verdict(self, caller: Caller) -> tuple[ClusterStatus, list[Document]]:
        watch = self._watch
        try:
            async with asyncio.timeout(VERDICT_S):
                status = await watch.status()
                if caller.is_operator:
                    return status, (await watch.cluster())["findings"]
                return status, own_findings(status, await watch.longest_queues(), caller.permission)
        except TimeoutError as error:
            raise Unavailable("the broker does not answer") from error

    async def _screen(self, caller: Caller, _: Body) -> Document:
        screen = await self._whole_cluster() if caller.is_operator else {"findings": (await self._verdict(caller))[1]}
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
