"""Scaling a running cluster from Python. Who asks the coordinator, and how, is handed in.

async with launch(config) as broker:
    await broker.admin.scale(matchers=3, exit_points=2)
    await broker.admin.replace("matcher", 2)
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from cluster.errors import KittiwakeError
from cluster.messages import Answer, OperatorRequest, Status, StatusRequest
from cluster.messages.ids import subscription_id
from cluster.verdict import judged

POLL_S = 0.05
"""Between two looks at an operation that is waited for."""

Question = OperatorRequest | StatusRequest
Ask = Callable[[Question], Awaitable[Answer | Status]]
"""Puts a question to the coordinator and returns its answer. Raises KittiwakeError if there is none."""

Document = dict[str, Any]


class Admin:
    """What an operator can do. All methods raise KittiwakeError with the coordinator's own words when it refuses.

    An operation brings the cluster to the sizes that one `scale` asked for. It is a dict: `number`,
    `wanted` (slots by layer), `copies` (of the matchers), `state` (running, done, aborted or merged), `reason`,
    `groups_moved`, `groups_minimum`, `entries`, `bytes`, `duration_ms`, and `steps`, one for each view change, with
    its `phases_ms`.
    """

    def __init__(self, ask: Ask, begun: Callable[[Document], None] = lambda operation: None) -> None:
        """begun: called with each operation that `scale` has begun."""
        self._ask = ask
        self._begun = begun

    async def status(self) -> Document:
        """Return the state of the cluster and of each slice."""
        answer = await self._ask(StatusRequest())
        assert isinstance(answer, Status), f"{type(answer).__name__} instead of a Status"
        document: Document = msgspec.json.decode(answer.document)
        return document

    async def transitions(self) -> list[Document]:
        """Return the operations so far, oldest first."""
        operations: list[Document] = (await self._request("transitions", {}))["operations"]
        return operations

    async def scale(
        self,
        *,
        connection_points: int | None = None,
        access_points: int | None = None,
        matchers: int | None = None,
        exit_points: int | None = None,
        matcher_copies: int | None = None,
        replace: Sequence[tuple[str, int]] = (),
        strategy: str | None = None,
        wait: bool = True,
        timeout_s: float | None = None,
    ) -> Document:
        """Bring the layers to these numbers of slices, and replace those in `replace` by new ones, in one operation.

        matchers: how many matchers share the subscriptions. matcher_copies: how many such sets share the publications.
        wait: until the operation is done or aborted; its `state` says which. If a later operation took over from it,
              that one is waited for and returned. Without `wait` the operation is returned as it is at its beginning.
        timeout_s: raise KittiwakeError if it still runs then; it goes on.
        """
        counts = (connection_points, access_points, matchers, exit_points, matcher_copies)
        answer = await self._request("scale", _target(*counts, replace, strategy))
        number: int = answer["operation"]
        operation = await self._operation(number)
        self._begun(operation)
        return await self.wait(number, timeout_s) if wait else operation

    async def replace(
        self, layer: str, slot: int, *, strategy: str | None = None, wait: bool = True, timeout_s: float | None = None
    ) -> Document:
        """Replace a slice by a new one, which gets another slot. The other arguments are those of `scale`."""
        return await self.scale(replace=[(layer, slot)], strategy=strategy, wait=wait, timeout_s=timeout_s)

    async def plan(
        self,
        *,
        connection_points: int | None = None,
        access_points: int | None = None,
        matchers: int | None = None,
        exit_points: int | None = None,
        matcher_copies: int | None = None,
        replace: Sequence[tuple[str, int]] = (),
        strategy: str | None = None,
    ) -> Document:
        """Return what `scale` with the same arguments would do, and do nothing."""
        counts = (connection_points, access_points, matchers, exit_points, matcher_copies)
        return await self._request("plan", _target(*counts, replace, strategy))

    async def busiest(self, top: int = 20) -> Document:
        """Return which subscriptions most notifications are for, from the matchers' samples.

        Returns: `hits_per_s` of all, `subscriptions` (client_id, None where it is not connected; subscription, the
        client's number of it; matcher; hits_per_s; share, 0 to 1), `missing`: matchers that have not reported yet.
        """
        return await self._request("busiest", {"top": top})

    async def clients(self, prefix: str = "", order: str = "waiting", top: int = 100) -> Document:
        """Return the first `top` (1 to 100) of the clients whose id begins with `prefix`, durable sessions included.

        order: `waiting` (notifications not consumed), `dropped` or `rate`, each with the most first; or `name`.
        Returns: `clients`, a row each; `total`, how many fit, of which `behind` do not take what is queued for them and
        `holding` hold up publishers; `missing`, connection points that could not be asked.
        A row's rates are measured since an earlier call, 1 to 30 s ago, and are None without one. The client whose id
        is the whole prefix also has `filters`, of its first 100 subscriptions.
        """
        return await self._request("clients", {"prefix": prefix, "order": order, "top": top})

    async def usage(self) -> Document:
        """Return what each user with a session uses, and which limits of its role hold it.

        Returns: `users`, by name the fields of `cluster.users.usage.Usage`; `missing`, connection points that could not
        be asked. Rates are measured since an earlier call, 1 to 30 s ago, and are 0 without one.
        """
        return await self._request("usage", {})

    async def abort(self) -> Document:
        """Abort the operation that runs, and return it. A view change that is decided is completed first."""
        number: int = (await self._request("abort", {}))["operation"]
        return await self._operation(number)

    async def why(
        self,
        attributes: Mapping[str, Any],
        *,
        client_id: str | None = None,
        number: int = 0,
        subscription: int | None = None,
        publisher: str = "",
        sequence: int = 0,
    ) -> Document:
        """Return why a subscription matches a publication or not, and what became of its delivery.

        client_id, number: the subscriber, and its own number of the subscription; or subscription: the cluster's id.
        attributes: the publication's, flat. publisher, sequence: its publisher's id and number, to tell the delivery.
        Returns: `matches` (None if there is no such subscription), `filter` and `explanation` (of its normal form; see
        cluster.language.Explanation.to_json; None for a filter that always matches), `permission` (what the user of the
        subscriber `receives`, and whether that `holds`; None for everything), `delivery`: code and detail (see
        cluster/verdict.py; None if no publisher is given), and the facts: `subscriber` and `publisher`.
        """
        who: Document = {"client_id": client_id, "number": number}
        if client_id is None:
            if subscription is None:
                raise KittiwakeError("why needs a client's id and the number of its subscription, or an id")
            who = {"subscription": subscription}
        publication = {"publisher": publisher, "sequence": sequence}
        facts = await self._request("why", who | publication)
        if not facts and client_id:  # by its id the coordinator does not find a durable client that is away
            for row in (await self.clients(client_id, "name", 1))["clients"]:
                if row["client_id"] == client_id:
                    who = {"subscription": subscription_id(row["client"], number)}
                    facts = await self._request("why", who | publication)
        return judged(facts, attributes, sequence if publisher else None)

    async def autoscaler(self, action: str = "explain", **arguments: Any) -> Document:
        """Query or control the autoscaler; return its state and last decisions, as `autoscaler/explain.py` makes them.

        action: `explain`          returns the last `count` decisions (1)
                `mode`             sets `mode` to `auto`, `advise` or `manual`
                `pause`, `resume`  stop all scaling, and end that
        What is set holds until it is changed, also after a restart.
        Raises: KittiwakeError if the cluster has no autoscaler, or for another action.
        """
        return await self._request("autoscaler", {"action": action, **arguments})

    async def users(self, document: bytes | None = None, *, failed: str | None = None) -> Document:
        """Hand new users over, or only return how far the present ones are in force.

        document: as `cluster.users.document.encode` makes it; empty for a cluster without users, None changes nothing.
        failed:   why the file with the users cannot be read, "" if it can; the metrics tell it.
        Returns: `version`, `connection_points` (how many there are), `waiting` (the names of those at which the version
        does not hold yet), `failed`.
        """
        arguments = {"document": document, "failed": failed}
        return await self._request("users", {name: value for name, value in arguments.items() if value is not None})

    async def conditions(self) -> list[Document]:
        """Return the defined conditions and shared rules, by name.

        Each has the fields of `DefinedCondition`, what it `receives`, and its `connection_point` (None without one).
        """
        found: list[Document] = (await self._request("conditions", {}))["conditions"]
        return found

    async def define(self, name: str, text: str, *, of: str | Sequence[str] = (), replace: bool = False) -> Document:
        """Define a condition that sees all readings, as `Client.define` does; return it when it runs.

        text: a filter, with a rule behind `then`.
        """
        action, sources = "replace" if replace else "define", [of] if isinstance(of, str) else list(of)
        found = await self._change_condition({"action": action, "name": name, "text": text, "of": sources})
        if found is None or found["state"] != "running":
            raise KittiwakeError(f"{name} does not run: {'it was removed' if found is None else found['reason']}")
        return found

    async def undefine(self, name: str) -> None:
        """Remove a condition with its state and its valid results. Raises KittiwakeError if there is none."""
        await self._change_condition({"action": "remove", "name": name})

    async def _change_condition(self, arguments: Document) -> Document | None:
        """Ask for a change, and wait until it is in force; return the condition as it is then."""
        answer = await self._request("conditions", arguments)
        version = answer["version"]
        while True:
            found = next((one for one in answer["conditions"] if one["name"] == arguments["name"]), None)
            if answer["in_force"] >= version and (found is None or found["state"] != "starting"):
                return found
            await asyncio.sleep(POLL_S)
            answer = await self._request("conditions", {})

    async def wait(self, number: int, timeout_s: float | None = None) -> Document:
        """Return the operation when it has ended. If a later one took over from it, that one is waited for and
        returned."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    operation = await self._operation(number)
                    if operation["state"] == "merged":
                        number += 1  # what came next, as that is what it was merged into
                    elif operation["state"] != "running":
                        return operation
                    else:
                        await asyncio.sleep(POLL_S)
        except TimeoutError as error:
            raise KittiwakeError(f"operation {number} still runs after {timeout_s:g} s") from error

    async def _operation(self, number: int) -> Document:
        for operation in reversed(await self.transitions()):
            if operation["number"] == number:
                return operation
        raise KittiwakeError(f"the coordinator knows no operation {number} any more")

    async def _request(self, command: str, arguments: Document) -> Document:
        answer = await self._ask(OperatorRequest(command, msgspec.json.encode(arguments)))
        assert isinstance(answer, Answer), f"{type(answer).__name__} instead of an Answer"
        if answer.error:
            raise KittiwakeError(answer.error)
        document: Document = msgspec.json.decode(answer.document)
        return document


def _target(
    connection_points: int | None,
    access_points: int | None,
    matchers: int | None,
    exit_points: int | None,
    matcher_copies: int | None,
    replace: Sequence[tuple[str, int]],
    strategy: str | None,
) -> Document:
    target: Document = {
        "connection_points": connection_points,
        "access_points": access_points,
        "matchers": matchers,
        "exit_points": exit_points,
        "matcher_copies": matcher_copies,
        "replace": [list(pair) for pair in replace] or None,
        "strategy": strategy,
    }
    return {name: value for name, value in target.items() if value is not None}
