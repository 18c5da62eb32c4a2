"""A coordinator with simulated slices on several machines."""

from collections import Counter

from msgspec.structs import replace

from cluster.config import RaySettings, StoreSettings
from cluster.messages import (
    Node,
    Nodes,
    Spawn,
)
from tests.support.cluster.coordinator import Control, layers


class Site(Control):
    """A coordinator on machine "a" of a Ray cluster whose head has no CPUs. Ray never declares a node dead."""

    def __init__(self, names="abc", *, store=True, ray=None, **sizes):
        self.names = list(names)
        self.cut = set()
        self.refusing = set()
        self.full = set()
        self.spares = Counter()
        self.nodes = {}
        config = layers(**({"connection_points": 2, "matchers": 2} | sizes))
        url = "postgresql:///test" if store else None
        super().__init__(replace(config, store=StoreSettings(url=url), ray=ray or RaySettings()))
        self.serve()

    def start(self):
        self.report()
        super().start()

    def report(self):
        def node(name):
            answered = None if name in self.cut else name not in self.refusing
            cpus, free = 4 * (name != "head"), 40 * (name not in self.full)
            return Node(name, f"ip-{name.rstrip('2')}", 1, cpus, free, name == "a", self.spares[name], answered)

        self.feed(Nodes([node(name) for name in ("head", *self.names)]))

    def _sort(self, out):
        self.nodes |= {one.peer: one.node for one in out if isinstance(one, Spawn)}
        self.silent = {peer for peer, node in self.nodes.items() if node in self.cut | self.refusing}
        super()._sort(out)

    def pass_ms(self, milliseconds, *, beating=True):
        for _ in range(0, milliseconds, 50):
            self.report()
            super().pass_ms(50, beating=beating)

    def run_ms(self, milliseconds):
        for _ in range(0, milliseconds, 250):
            self.pass_ms(250)
            while self.answer():
                pass

    def on(self, name):
        return sorted(peer for peer in self.running if self.nodes[peer] == name)

    def of(self, layer):
        return [self.nodes[peer] for peer in sorted(self.running) if peer.layer == layer]

    def taken(self, kind):
        return [one for one in self.take() if isinstance(one, kind)]

    def states(self):
        return {row["node"]: row["state"] for row in self.machine.status()["machines"]}
