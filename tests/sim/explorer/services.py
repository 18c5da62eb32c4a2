"""The clients that the cluster runs itself: a condition and a sink."""

from cluster.connection_point.migration.divisions import buckets_of
from tests.sim.client import require
from tests.sim.combined.sinks import ResizedSink
from tests.sim.explorer.accounts import COUNT, Subscribed
from tests.sim.explorer.network import actor_of
from tests.sim.explorer.operations import DONOR
from tests.sim.explorer.sdk import Actor, Reader


class Condition(Reader):
    """Defines a condition that counts the readings of each key, and reads its results in a durable session."""

    def __init__(self, site, name):
        super().__init__(site, name, slot=1, durable=True)
        self._text, self.account = 'condition == "count"', Subscribed(site, name, "t/p", is_group=True)

    async def start(self):
        await super().start()
        await self._client.define("count", f'topic == "t/p" {COUNT} per key')

    async def _handle(self, one):
        with self.site.blaming(self.name):
            require(one.what == "report", f"rule: the condition gives {one.what}")
            self.account.receive_count(one.attributes, self._once(one), one.per)

    def is_divided(self):
        """Return whether the connection points have equal shares of the keys."""
        parts = self.site.network.parts().values()
        sessions = [[one for one in own.table.sessions.values() if one.is_condition] for own in parts]
        counts = [sum(buckets_of(one).bit_count() for one in own) for own in sessions]
        return max(counts) - min(counts) <= 1 and not any(own.divisions.pending for own in parts)


class Sink(Actor, ResizedSink):
    """Writes the readings of the publisher `p` to a list."""

    def __init__(self, site, name):
        super().__init__(site)
        self.name, self._written = name, {"p": 0}
        site.network.first[actor_of("boss/_sink/s")] = DONOR

    async def start(self):
        await self.resize(1)

    async def resize(self, processes):
        self._processes = processes
        await self._restart(processes)
        await self.run.until(self._is_running, lambda: f"the sink's row is {self._row()}")

    def write(self, queue, one, *, is_retiring):
        super().write(queue, one, is_retiring=is_retiring)
        mistakes, self._mistakes = self._mistakes, []  # or the sink's process would end
        with self.run.blaming(self.name):
            require(not mistakes, "".join(mistakes[:1]))

    def started(self):
        self.run.spawn(self._restart(self._processes))

    def _is_running(self):
        row = self._row()
        return row.get("state") == "running" and not row["is_resizing"] and len(row["queues"]) == self._count

    def unrest(self):
        self._published = {"p": self.run.actors["p"].count}
        return self._unrest() and f"lost: {self._unrest()}"
