"""Places the slices on machines, as Ray would, so that one can be drained."""

import asyncio

from cluster import messages as m
from cluster.coordinator.machine import Coordinator
from cluster.testing import assembly

NODES, CPUS = ("head", "a", "b", "c"), 20
"""The coordinator has the first machine to itself."""


class Machines:
    def __init__(self, site):
        self._site, self._placed = site, {}
        machines = self

        class Placing(Coordinator):
            def start(self, *arguments):
                self.handle(machines._report())
                self.handle(machines._report())  # a machine answers from its second report on
                return machines._noted(super().start(*arguments))

            def handle(self, event):
                return machines._noted(super().handle(event))

        site.patch(assembly, "Coordinator", Placing)
        site.patch(assembly, "Join", lambda number, _, *rest: m.Join(number, self._placed[number], *rest))
        self._running = {}
        site.spawn(self._probe())

    def node_of(self, peer):
        return self._placed[self._running[peer]]

    def _count(self, node):
        return sum(self._placed[incarnation] == node for incarnation in self._running.values())

    def _noted(self, instructions):
        self._placed |= {one.incarnation: one.node for one in instructions if type(one) is m.Spawn}
        # Only the shell's fence reads Witnesses.
        return [one for one in instructions if type(getattr(one, "message", None)) is not m.Witnesses]

    def _report(self):
        def node(name):
            cpus = 0 if name == NODES[0] else CPUS
            return m.Node(name, name, 1, cpus, cpus - self._count(name), not cpus, answered=True)

        return m.Nodes([*map(node, NODES)])

    async def _probe(self):
        network = self._site.network
        self._running = network.assembly.incarnations
        while True:
            network.feed(m.COORDINATOR_PEER, self._report())
            network.assembly.coordinator.drains.actors = {name: self._count(name) for name in NODES}
            await asyncio.sleep(0.2)
