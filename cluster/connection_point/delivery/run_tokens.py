"""Acknowledges delivered publications to the exit points, and withholds acknowledgements as backpressure.

An exit point sends each run with a token, and counts the run as delivered when the token comes back in Delivered. A
token is withheld until every notification of its run is within the limit of its queue and, for a durable session, on
disk.
"""

import math
from collections import defaultdict
from functools import partial
from itertools import filterfalse

from cluster.connection_point.journal import Journal
from cluster.connection_point.queue.interface import Position
from cluster.connection_point.state.lag import Lag
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import EXIT_POINT, Deliver, Delivered, Peer, Send

type Token = tuple[int, int]
"""Identifies a delivery to acknowledge, as (exit point's slot, delivery id)."""


def tokens_of(exit_point: int, message: Deliver) -> list[Token]:
    """Return the acknowledgement token of each of the message's publication batches (runs)."""
    return [(exit_point, run[3]) for run in message.runs]


class RunTokens:
    """The acknowledgements (tokens) that this connection point owes to exit points, one per publication batch."""

    def __init__(self, table: ClientTable, out: Output, journal: Journal) -> None:
        self._table = table
        self._out = out
        self._journal = journal
        self._held: dict[Token, int] = {}
        """The acknowledgements that wait for queues or for `hold_until_batch`, each with the number of these."""
        self._unstored: set[Token] = set()  # those of `hold_until_stored`
        self.unfinished: set[Token] = set()
        """Those of the runs that are handled in parts (`wire/parts.py`), until the last part is `received`."""
        self._ready: defaultdict[int, list[int]] = defaultdict(list)  # by exit point
        self.is_due = False  # whether the ready tokens are sent in this round rather than after the next tick
        self.may_hold = True  # False while the cluster stops, because the queues will not shrink any more
        self._recoveries = 0  # a recovery invalidates all earlier tokens

    def hold_until_admitted(self, session: Session, position: Position, tokens: list[Token]) -> None:
        """Withhold these acknowledgements until the session's queue has space for their notifications.

        `position` is the queue position of those notifications.
        """
        if not self.may_hold:
            return
        self._hold(tokens)
        session.holds = session.holds or []
        session.holds.append((position, tokens))
        if session.connection is not None:
            self._table.holding.add(session.connection)

    def hold_until_sent(self, lag: Lag, position: int, tokens: list[Token]) -> None:
        """Withhold the acknowledgements for the notifications that a prompt subscriber is sent up to `position`."""
        if self.may_hold:
            self._hold(tokens)
            lag.holds.append((position, tokens))

    def release_sent(self, lag: Lag, upto: float = math.inf) -> None:
        """Release those of `hold_until_sent` up to a position."""
        while lag.holds and lag.holds[0][0] <= upto:
            self._release(lag.holds.popleft()[1])

    def hold_until_batch(self, batch: int, tokens: list[Token]) -> None:
        """Withhold these acknowledgements until a pending batch of the journal is on disk."""
        self._hold(tokens)
        self._journal.when(batch, partial(self._release_unless_reset, self._recoveries, tokens))

    def hold_until_stored(self, tokens: list[Token]) -> None:
        """Withhold these acknowledgements until the journal's current batch is on disk.

        Call this only once for a token, unless it is `unfinished`. Most readings come here, so the other waits are not
        counted.
        """
        if self.unfinished and (divided := [token for token in tokens if token in self.unfinished]):
            tokens = [token for token in tokens if token not in self.unfinished]
            self._hold(divided)
            self._journal.then(partial(self._release_unless_reset, self._recoveries, divided))
        self._unstored.update(tokens)
        self._journal.then(partial(self._stored, self._recoveries, tokens))

    def received(self, tokens: list[Token], *, can_wait: bool) -> None:
        """Queue the acknowledgements for a processed Deliver message, except those that are withheld."""
        if self.unfinished:
            self.unfinished.difference_update(tokens)
        if self._make_ready(tokens) and not can_wait:
            self.is_due = True

    @property
    def withheld(self) -> int:
        return len(self._held.keys() | self._unstored)

    def release(self, session: Session, *, everything: bool = False) -> None:
        """Release the acknowledgements whose notifications are now within the limit of the session's queue."""
        if everything and session.lag is not None:
            self.release_sent(session.lag)
        released = 0
        for position, tokens in session.holds:
            if not everything and not session.queue.admits(position):
                break
            self._release(tokens)
            released += 1
        del session.holds[:released]
        if not session.holds:
            session.stalled_ms = None

    def stop_holding(self) -> None:
        self.may_hold = False
        for session in self._table.sessions.values():
            self.release(session, everything=True)

    def hurry(self) -> None:
        """Make the next `flush` send all ready acknowledgements, including those that are not urgent."""
        self.is_due = bool(self._ready)

    def flush(self, *, is_saturated: bool) -> None:
        """Send the ready acknowledgements to the exit points. Call this at the end of a round in which one `is_due`.

        Other tokens accumulate until the next tick, which saves two of the seven process wake-ups per batch.
        """
        self.is_due = False
        for exit_point, tokens in self._ready.items():
            self._out.append(Send(Peer(EXIT_POINT, exit_point), Delivered(tokens, is_saturated)))
        self._ready.clear()

    def reset(self) -> None:
        """Discard all pending acknowledgements when a recovery starts, since it retransmits their publications."""
        self._recoveries += 1
        self._held, self._unstored, self.unfinished = {}, set(), set()
        self._ready.clear()
        for session in self._table.sessions.values():
            session.holds.clear()
            if session.lag is not None:
                session.lag.holds.clear()
            session.stalled_ms = None

    def _hold(self, tokens: list[Token]) -> None:
        for token in tokens:
            self._held[token] = self._held.get(token, 0) + 1

    def _stored(self, recoveries: int, tokens: list[Token]) -> None:
        if recoveries == self._recoveries:
            self._unstored.difference_update(tokens)
            self.is_due |= self._make_ready(tokens)

    def _release_unless_reset(self, recoveries: int, tokens: list[Token]) -> None:
        if recoveries == self._recoveries:
            self._release(tokens)

    def _release(self, tokens: list[Token]) -> None:
        for token in tokens:
            if left := self._held.pop(token) - 1:
                self._held[token] = left
            elif token not in self.unfinished:
                self.is_due |= self._make_ready([token])

    def _make_ready(self, tokens: list[Token]) -> bool:
        """Queue those of the tokens that wait for nothing, and return whether there are any."""
        if self._unstored or self._held:
            tokens = list(filterfalse(self._held.__contains__, filterfalse(self._unstored.__contains__, tokens)))
        ready = self._ready
        for exit_point, number in tokens:
            ready[exit_point].append(number)
        return bool(tokens)
