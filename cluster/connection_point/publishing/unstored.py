"""Forwards a retained message, or the empty message that deletes one, only when that change is on disk.

A crash could otherwise undo a value that subscribers have seen. A subscription that is opened then would not find the
value, and its connection point would discard the retransmission as a duplicate.

The publisher's later publications wait too, to keep their order. Alarms must arrive without a disk, so nothing waits
for longer than HOLD_MS, or while the journal waits.
"""

from collections import Counter, deque

from cluster.connection_point.journal import Journal
from cluster.connection_point.retained.replacing import Replacing
from cluster.connection_point.routing.forwarder import Forwarder, Taken
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.records import Connection, Session
from cluster.wire.results import publisher_of

HOLD_MS = 1_000


class UnstoredPublications:
    def __init__(self, clock: Clock, journal: Journal, replacing: Replacing, forwarder: Forwarder) -> None:
        self._clock, self._journal, self._replacing, self._forwarder = clock, journal, replacing, forwarder
        self.held: deque[tuple[Session, Taken, int, int, int]] = deque()
        """Oldest first, each with the journal batch and the claim that it waits for, and its deadline in ms."""
        self._publishers: Counter[str] = Counter()

    def forward(self, session: Session, taken: Taken) -> None:
        """Forward a publication, or hold it until its publisher's retained messages are stored."""
        state, publisher = session.publications, taken[0].publisher
        if publisher in self._publishers or self._is_unstored(state.awaited_batch, state.awaited_claim):
            self.held.append((session, taken, state.awaited_batch, state.awaited_claim, self._clock.now_ms + HOLD_MS))
            self._publishers[publisher] += 1
        else:
            self._forwarder.publish(session.access_point, taken)

    def _is_unstored(self, batch: int, claim: int) -> bool:
        return not (self._journal.waits_for or (self._journal.has(batch) and self._replacing.is_complete(claim)))

    def release(self) -> None:
        """Forward the publications that need not wait any longer."""
        while self.held:
            session, taken, batch, claim, until_ms = self.held[0]
            if self._clock.now_ms < until_ms and self._is_unstored(batch, claim):
                return
            self.held.popleft()
            decrement(self._publishers, taken[0].publisher)
            self._forwarder.publish(session.access_point, taken)

    def precedes(self, connection: Connection) -> bool:
        """Return whether the connection's next request would overtake a publication that is held."""
        if not self.held or connection.session is None:
            return False
        # The second bound ends the wait if the wall clock has stepped back.
        has_earlier = self.held[0][1][0].time_us <= connection.now_us <= self._clock.time_us
        return has_earlier or publisher_of(connection.session.client_id) in self._publishers

    def discard(self) -> None:
        """Discard all when a recovery starts, which resends those whose publisher is still here."""
        self.held.clear()
        self._publishers.clear()
