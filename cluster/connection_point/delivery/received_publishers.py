"""Records which local publishers a lagging subscriber receives, so that only they wait in the listener's backlog.

Withheld acknowledgements stop a publisher only once its window is full. The windows of a large fleet would then all
end up in the subscriber's queue, and accepting them would take the CPU time that the subscriber's deliveries need. So a
publisher also misses its turns in the backlog while a subscriber of its last turn is behind.

Nobody knows who receives a message before it is matched, so the last turn predicts the next. A wrong prediction costs
one turn: each turn deletes the publisher's record, and only a new notification restores it.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.table import ClientTable

RECORDED_MS = 10_000
"""How long a subscriber's publishers are recorded after it last made one wait. It is often behind again at once."""


@dataclass(slots=True)
class _Record:
    until_ms: int = 0
    connections: set[int | None] = field(default_factory=set)  # of the publishers


class ReceivedPublishers:
    """The publishers of each subscriber that has lately made publishers wait."""

    def __init__(self, clock: Clock, table: ClientTable) -> None:
        self._clock = clock
        self._table = table
        self.records: dict[int, _Record] = {}
        """By the subscriber's session number."""

    def watch(self, subscriber: int) -> None:
        """Record this subscriber's publishers for the next RECORDED_MS."""
        record = self.records.get(subscriber) or self.records.setdefault(subscriber, _Record())
        record.until_ms = self._clock.now_ms + RECORDED_MS

    def add(self, subscriber: int, publishers: Iterable[str]) -> None:
        """Record that a watched subscriber has received these publishers. Those of other processes are ignored."""
        sessions = filter(None, map(self._table.by_client_id.get, publishers))
        self.records[subscriber].connections.update([session.connection for session in sessions])

    def without(self, connections: Collection[int], subscribers: Iterable[int]) -> Collection[int]:
        """Return, in their order, the connections whose last turn none of these subscribers has received."""
        records = [self.records[number] for number in subscribers if number in self.records]
        if not records:
            return connections
        others: set[int | None] = set(connections)
        for record in records:
            others -= record.connections
        return list(filter(others.__contains__, connections)) if others else ()

    def most(self, subscribers: Iterable[int]) -> int:
        """Return the largest number of publishers that one of these subscribers has received."""
        return max((len(self.records[at].connections) for at in subscribers if at in self.records), default=0)

    def had_turn(self, connections: Iterable[int]) -> None:
        if self.records:
            served = set(connections)
            for record in self.records.values():
                record.connections -= served

    def tick(self) -> None:
        now_ms, connections = self._clock.now_ms, self._table.connections
        self.records = {number: record for number, record in self.records.items() if now_ms < record.until_ms}
        for record in self.records.values():
            if len(record.connections) > 2 * len(connections):  # most of them have closed
                record.connections &= connections.keys()
