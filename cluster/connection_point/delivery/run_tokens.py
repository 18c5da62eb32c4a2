"""Acknowledges delivered publications to the exit points, and withholds acknowledgements as backpressure.

An exit point sends each run with a token, and counts the run as delivered when the token comes back in Delivered. A
token is withheld until every notification of its run is within the limit of its queue and, for a durable session, on
disk.
"""

from __future__ import annotations

from functools import partial
from operator import itemgetter

from cluster.connection_point.delivery.queue.interface import Position
from cluster.connection_point.journal import Journal
from cluster.connection_point.records import Session
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.messages import EXIT_POINT, Deliver, Delivered, Peer, Send

Token = tuple[int, int]
"""Identifies a delivery to acknowledge, as (exit point's slot, delivery id)."""

_token = itemgetter(3)


def tokens_of(exit_point: int, message: Deliver, runs: list[int]) -> list[Token]:
    """Return the acknowledgement tokens of the message's publication batches (runs) with these indexes."""
    return [(exit_point, _token(message.runs[run])) for run in runs]


class RunTokens:
    """The acknowledgements (tokens) that this connection point owes to exit points, one per publication batch."""

    def __init__(self, table: ClientTable, out: Output, journal: Journal) -> None:
        self._table = table
        self._out = out
        self._journal = journal
        self.held: dict[Token, int] = {}
        """The withheld acknowledgements, each with the number of queues and disk writes that it waits for."""
        self._ready: dict[int, list[int]] = {}  # by exit point
        self._is_due = False  # whether the ready tokens are sent in this round rather than after the next tick
        self._recoveries = 0  # a recovery invalidates all earlier tokens

    def hold_until_admitted(self, session: Session, position: Position, tokens: list[Token]) -> None:
        """Withhold these acknowledgements until the session's queue has space for their notifications.

        `position` is the queue position of those notifications.
        """
        self._hold(tokens)
        session.holds = session.holds or []
        session.holds.append((position, tokens))
        if session.connection is not None:
            self._table.holding.add(session.connection)

    def hold_until_stored(self, tokens: list[Token], batch: int = 0) -> None:
        """Withhold these acknowledgements until a pending batch of the journal is on disk, by default the current."""
        self._hold(tokens)
        self._journal.when(batch or self._journal.present, partial(self._stored, self._recoveries, tokens))

    def received(self, exit_point: int, message: Deliver) -> None:
        """Queue the acknowledgements for a processed Deliver message, except those that are withheld."""
        runs = (
            [run for run in message.runs if (exit_point, _token(run)) not in self.held] if self.held else message.runs
        )
        if runs:
            self._ready.setdefault(exit_point, []).extend(map(_token, runs))
            self._is_due = self._is_due or not message.can_wait

    def release(self, session: Session, *, everything: bool = False) -> None:
        """Release the acknowledgements whose notifications are now within the limit of the session's queue."""
        released = 0
        for position, tokens in session.holds:
            if not everything and not session.queue.admits(position):
                break
            self._release(tokens)
            released += 1
        del session.holds[:released]
        if not session.holds:
            session.stalled_ms = None

    def hurry(self) -> None:
        """Make the next `flush` send all ready acknowledgements, including those that are not urgent."""
        self._is_due = bool(self._ready)

    def flush(self) -> None:
        """Send the ready acknowledgements to the exit points if any is urgent. Called after each batch of events.

        Other tokens accumulate until the next tick, which saves two of the seven process wake-ups per batch.
        """
        if self._is_due:
            self._is_due = False
            for exit_point, tokens in self._ready.items():
                self._out.append(Send(Peer(EXIT_POINT, exit_point), Delivered(tokens)))
            self._ready = {}

    def reset(self) -> None:
        """Discard all pending acknowledgements when a recovery starts, since it retransmits their publications."""
        self._recoveries += 1
        self.held = {}
        self._ready = {}
        for session in self._table.sessions.values():
            session.holds.clear()
            session.stalled_ms = None

    def _hold(self, tokens: list[Token]) -> None:
        for token in tokens:
            self.held[token] = self.held.get(token, 0) + 1

    def _stored(self, recoveries: int, tokens: list[Token]) -> None:
        if recoveries == self._recoveries:
            self._release(tokens)

    def _release(self, tokens: list[Token]) -> None:
        for token in tokens:
            left = self.held[token] - 1
            if left:
                self.held[token] = left
            else:
                del self.held[token]
                self._ready.setdefault(token[0], []).append(token[1])
                self._is_due = True
