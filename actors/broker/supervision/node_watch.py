"""Lists and probes the nodes of an existing Ray cluster, and reports them to the coordinator as Nodes events.

A probe is a TCP connection to the node's raylet. The kernel accepts it, so a busy machine answers as promptly as an
idle one, and probes keep working while Ray's head is away.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from actors.broker.process.tasks import Tasks
from actors.broker.runtime.probes import probe
from actors.broker.supervision.spare_pools import SparePools
from actors.broker.supervision.spares import in_own_thread
from cluster.messages import Node, Nodes

PROBE_S = 0.25
LIST_S = 1.0
"""Interval between two requests for Ray's list of nodes."""
FIRST_LIST_S = 2.0
"""How long a starting coordinator waits for the list of nodes, which Ray cannot provide without its head."""

log = logging.getLogger("kittiwake")


async def reachable_node(nodes: list[Node]) -> str | None:
    """Return the id of a node that answers a probe and has CPUs for one more process, or None if there is none.

    Ray can list a dead machine as alive for a day, and an actor that Ray places there never starts.
    """
    usable = sorted((node for node in nodes if node.free), key=lambda node: (node.is_head, -node.free))
    answers = await asyncio.gather(*(probe(node.address, node.port) for node in usable))
    return next((node.id for node, answered in zip(usable, answers, strict=True) if answered), None)


class NodeWatch:
    """Keeps the coordinator informed about the machines, and each machine's spare processes at the wanted number.

    Args:
        list_nodes: Returns the live Ray nodes. Blocking.
    """

    def __init__(self, list_nodes: Callable[[], list[Node]], spares: SparePools) -> None:
        self._list_nodes = list_nodes
        self._spares = spares
        self._nodes: list[Node] | None = None
        self._answers: dict[str, bool] = {}
        self._listed = asyncio.Event()
        self._tasks = Tasks()

    async def first_report(self) -> Nodes:
        """Start listing the nodes, and return the first report, which is empty if Ray has not answered in time."""
        self._tasks.start(self._keep_listing())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_LIST_S):
                await self._listed.wait()
        if probes := self._probe_all():
            await asyncio.wait(probes, timeout=PROBE_S)
        return self._report() or Nodes([])

    def begin(self, dispatch: Callable[[Nodes], None], spares_wanted: Callable[[], dict[str, int]]) -> None:
        """Report the nodes every PROBE_S until `close`."""

        async def keep_reporting() -> None:
            while True:
                self._probe_all()
                await asyncio.sleep(PROBE_S)
                if (report := self._report()) is not None:
                    dispatch(report)
                    self._spares.resize(spares_wanted())

        self._tasks.start(keep_reporting())

    def close(self) -> None:
        self._tasks.cancel()

    async def _keep_listing(self) -> None:
        while True:
            try:
                self._nodes = await in_own_thread(self._list_nodes)
                self._listed.set()
            except Exception as error:  # the head is away; the last list stays in use
                log.debug("Ray did not list its nodes: %s", error)
            await asyncio.sleep(LIST_S)

    def _probe_all(self) -> list[asyncio.Task[None]]:
        return [self._tasks.start(self._probe(node)) for node in self._nodes or ()]

    async def _probe(self, node: Node) -> None:
        answered = await probe(node.address, node.port)
        if answered is not None:
            self._answers[node.id] = answered

    def _report(self) -> Nodes | None:
        if self._nodes is None:
            return None
        answers, self._answers = self._answers, {}
        return Nodes(
            [node._replace(answered=answers.get(node.id), spares=self._spares.on(node.id)) for node in self._nodes]
        )
