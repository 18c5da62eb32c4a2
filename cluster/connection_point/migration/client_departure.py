"""A connection point that is to leave lets no new clients in, and asks its clients to move to others.

It asks a few clients at a time, and the next when these have all their subscriptions elsewhere. If all clients restored
their subscriptions at once, their new connection points would be so busy that publications came late. There is no
hurry: while a client moves, both connection points serve it. A client that does not move delays the others by
PATIENCE_MS.

A client that has moved is disconnected here after a view change that began later than its move: then everything that
was on its way to it has come. When the last client has gone, the coordinator makes a view without this connection
point.

Durable sessions are sent by `session_sender.py` instead.
"""

from __future__ import annotations

from collections import deque

from cluster.connection_point.migration.session_sender import SessionSender
from cluster.connection_point.records import Session
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.valid.validity import Validity
from cluster.messages import COORDINATOR_PEER, ClientsMoved, Emptied, Send
from cluster.wire import frames

MOVING_AT_ONCE = 500
"""Clients that have been asked and have not moved, and the subscriptions that they hold; one client may go over it."""
PATIENCE_MS = 1000
"""So long is waited for one of them before others are asked."""


class ClientDeparture:
    """Asks clients to move, and tells the coordinator when they have.

    moving:    addresses that the clients are to move to; None as long as this connection point is not to leave.
    _stays:    it stays after all, and lets clients in again once the durable sessions that are on their way have gone.
    _asked:    the number of the coordinator's request (MoveClients).
    _to_ask:   the sessions that have not been asked to move, each with its place among all.
    _going:    sessions that were asked and have not moved: until when the next ones wait for them, and how much of
               MOVING_AT_ONCE they take.
    _ended_by: an epoch, and the exit points that have begun it.
    _flushed:  sessions that had moved before the present view change began.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        changes: Changes,
        validity: Validity,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._changes = changes
        self._validity = validity
        self._session_sender: SessionSender | None = None
        self._stays = False
        self.moving: list[str] | None = None
        self._asked = 0
        self._to_ask: deque[tuple[int, int]] = deque()
        self._going: dict[int, tuple[int, int]] = {}
        self._ended_by: tuple[int, set[int]] = (0, set())
        self._flushed: set[int] = set()

    def with_sessions(self, session_sender: SessionSender) -> None:
        """Set what sends the durable sessions; it needs parts that are made later."""
        self._session_sender = session_sender

    @property
    def session_sender(self) -> SessionSender:
        """What sends the durable sessions."""
        assert self._session_sender is not None, "not put together"
        return self._session_sender

    def move_clients(self, addresses: list[str], number: int) -> None:
        """Ask the clients to move to these addresses, each in turn to another one first: they try them in order."""
        self._asked = number
        self._stays = False
        if self.moving != addresses:
            self.moving = addresses
            # Durable sessions are handed over by us, and their clients sent after them.
            ordinary = [number for number, session in self._table.sessions.items() if session.durable is None]
            self._to_ask = deque((number, place) for place, number in enumerate(ordinary))
            self._going = {}
        self.see_emptied()

    def tick(self) -> None:
        """Ask further clients, as some of those before may never move."""
        if self._to_ask and self.moving is not None and not self._stays:
            self._ask(self.moving)

    def _ask(self, addresses: list[str]) -> None:
        """Ask as many further clients as those before leave room for."""
        sessions, now_ms = self._table.sessions, self._clock.now_ms
        for number, (until_ms, _) in list(self._going.items()):
            session = sessions.get(number)
            if session is None or session.moved or now_ms > until_ms:
                del self._going[number]
        room = MOVING_AT_ONCE - sum(count for _, count in self._going.values())
        while self._to_ask:
            number, place = self._to_ask[0]
            session = sessions.get(number)
            if session is not None and not session.moved:
                count = 1 + len(session.subscriptions.held)
                if self._going and count > room:
                    break
                room -= count
                self._going[number] = (now_ms + PATIENCE_MS, count)
                first = place % max(len(addresses), 1)
                self._out.write(session, frames.Move([*addresses[first:], *addresses[:first]]))
            self._to_ask.popleft()

    @property
    def takes_none(self) -> bool:
        """Whether this connection point refuses durable sessions that want to move here."""
        return self.moving is not None or self.session_sender.settled

    def stay(self) -> None:
        """Let this connection point stay after all."""
        self.session_sender.stay()
        self._stays = self.moving is not None and self.session_sender.underway
        if not self._stays:
            self.moving = None

    def ended(self, session: Session) -> None:
        """Take note that a durable session has ended."""
        self.session_sender.ended(session)
        self.see_emptied()

    def see_emptied(self) -> None:
        """Tell the coordinator, if it waits for it, that all clients are gone or have moved."""
        if self._stays and not self.session_sender.underway:
            self._stays, self.moving = False, None
        if self.moving is None or self._stays:
            return
        if self._to_ask:
            self._ask(self.moving)
        self.session_sender.begin(self.moving)  # one may have come here in the meantime
        if not self._table.sessions and self._changes.settled:
            if not self._validity.leave() or not self.session_sender.forgotten:
                return  # what is valid here is on its way to another connection point, or the disk has not followed
            self._out.append(Send(COORDINATOR_PEER, Emptied(self._asked)))
        elif self.session_sender.all_held or any(
            session.moved and not session.arrived for session in self._table.sessions.values()
        ):
            self._out.append(Send(COORDINATOR_PEER, ClientsMoved(self._asked)))

    def view_change(self) -> None:
        """Take note that a view change begins. When it ends, all that was underway has come for clients that moved
        before it; for those that move later, something of the next epoch may still be on its way."""
        self._flushed = {number for number, session in self._table.sessions.items() if session.moved}
        self.session_sender.view_change()

    def void(self) -> None:
        """Take note that a recovery has cut off the view change."""
        self._flushed = set()
        self.session_sender.void()

    def epoch_end(self, exit_point: int, epoch: int) -> None:
        """Take note that an exit point has sent all of the former epoch. After the last exit point nothing of that
        epoch is underway, and clients that had moved can go."""
        if self._ended_by[0] != epoch:
            self._ended_by = (epoch, set())
        ended = self._ended_by[1]
        ended.add(exit_point)
        if self._membership.view is None or not ended.issuperset(self._membership.view.exit_points):
            return
        for number in self._flushed:
            session = self._table.sessions.get(number)
            if session is not None:
                session.arrived = True
                self._table.touched[number] = session
        self.session_sender.flushed()
