"""Empties a departing connection point, moves SDK clients, and obtains the view changes that all moves wait for.

Clients are asked to move in batches, because restoring all subscriptions at once would delay publications at the new
connection points. Both connection points serve a client while it moves.

A client that has moved is disconnected only after a view change that began after its move, because all notifications in
flight to it have arrived by then. When the last client has gone, the coordinator removes this connection point.

If the removal is cancelled, the clients that were already asked finish their move in the same way.

Durable sessions are migrated by `session_sender.py` instead, and clean MQTT sessions by `connection_sender.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from cluster.connection_point.migration.session_sender import SessionSender
from cluster.connection_point.records import Session
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.rules.conditions.divisions import Divisions
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import PendingChanges
from cluster.messages import COORDINATOR_PEER, ClientsMoved, Emptied, Send
from cluster.messages.ids import SESSION_MASK
from cluster.wire import frames

MOVING_AT_ONCE = 500
"""The maximum number of clients plus subscriptions that move at the same time. A larger client moves alone."""
WAIT_LIMIT_MS = 1000
"""A client that has not moved after this time no longer counts towards MOVING_AT_ONCE."""


class ClientDeparture:
    """Asks clients to move, and reports their progress to the coordinator."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        changes: PendingChanges,
        retained: RetainedService,
        divisions: Divisions,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._changes = changes
        self._retained = retained
        self._divisions = divisions
        self._session_sender: SessionSender | None = None
        self._is_due = False
        self._stays = False
        """Whether the departure was cancelled too late to stop the migration of the durable sessions."""
        self.moving: list[str] | None = None
        """The addresses to redirect clients to; None unless this connection point is departing."""
        self._asked = 0
        """The id of the coordinator's MoveClients request."""
        self._to_ask: deque[tuple[int, int]] = deque()
        """(session number, index for round-robin addresses) of the clients not yet asked to move."""
        self._going: dict[int, tuple[int, int]] = {}
        """(deadline in ms, amount counted towards MOVING_AT_ONCE) of each moving client, by session number."""
        self._ended_by: tuple[int, set[int]] = (0, set())
        """A cluster view's number, and the exit points that have finished sending notifications for that view."""
        self._flushed: set[int] = set()
        """The sessions whose clients had moved away before the current change of the cluster view began."""
        self._waiting: dict[int, Session] = {}
        """The sessions whose clients have moved as asked, until `_has_waiting` finds them complete."""
        self._before_barrier: list[Callable[[], None]] = []  # the callbacks that wait for a view change (a barrier)
        self._in_barrier = 0
        """How many of those callbacks were added before the current view change began."""
        self.has_duties: Callable[[], bool] = bool  # `bool()` is False
        """Returns whether something other than a session must end before this connection point may leave."""

    def with_sessions(self, session_sender: SessionSender) -> None:
        """Set the session sender, which is constructed later because of a circular dependency."""
        self._session_sender = session_sender

    @property
    def session_sender(self) -> SessionSender:
        assert self._session_sender is not None, "not put together"
        return self._session_sender

    def move_clients(self, addresses: list[str], number: int) -> None:
        """Start redirecting clients. The address list is rotated for each client to spread the load."""
        self._asked = number
        self._stays = False
        self._divisions.cancel()
        if self.moving != addresses:
            self.moving = addresses
            ordinary = [number for number, session in self._table.sessions.items() if self._moves_itself(session)]
            self._to_ask = deque((number, place) for place, number in enumerate(ordinary))
            self._going = {}
        self._advance()

    def _moves_itself(self, session: Session) -> bool:
        if session.durable is not None or session.connection is None:
            return False
        return not self._table.connections[session.connection].is_mqtt

    def ask(self, session: Session, address: str) -> None:
        """Ask an SDK client to move from a connection point that stays."""
        session.was_asked_to_move = True
        self._out.write(session, frames.Move([address]))

    def after_barrier(self, action: Callable[[], None]) -> None:
        """Call `action` once the notifications now in flight to here have arrived, unless a recovery comes first."""
        self._before_barrier.append(action)
        self.schedule_check()

    @property
    def is_leaving(self) -> bool:
        return self.moving is not None and not self._stays

    def tick(self) -> None:
        """Ask more clients to move, in case earlier ones have timed out."""
        if self._to_ask and self.moving is not None and not self._stays:
            self._ask(self.moving)

    def _ask(self, addresses: list[str]) -> None:
        sessions, now_ms = self._table.sessions, self._clock.now_ms
        for number, (until_ms, _) in list(self._going.items()):
            session = sessions.get(number)
            if session is None or session.moved or now_ms > until_ms:
                del self._going[number]
        capacity = MOVING_AT_ONCE - sum(count for _, count in self._going.values())
        while self._to_ask:
            number, place = self._to_ask[0]
            session = sessions.get(number)
            if session is not None and not session.moved:
                count = 1 + len(session.subscriptions.held)
                if self._going and count > capacity:
                    break
                capacity -= count
                self._going[number] = (now_ms + WAIT_LIMIT_MS, count)
                session.was_asked_to_move = True
                first = place % max(len(addresses), 1)
                self._out.write(session, frames.Move([*addresses[first:], *addresses[:first]]))
            self._to_ask.popleft()

    @property
    def takes_none(self) -> bool:
        """Whether this connection point refuses incoming session migrations."""
        return self.moving is not None

    def stay(self) -> None:
        """Cancel this connection point's departure. Durable sessions past the point of no return still migrate."""
        self.session_sender.stay()
        self._stays = self.moving is not None and self.session_sender.pending
        if not self._stays:
            self.moving = None
        self.schedule_check()

    def may_move(self, session: Session) -> bool:
        """Return whether another session of the same client may be its successor, so that this one must stay open."""
        return self.moving is not None or session.was_asked_to_move

    def moved(self, session: Session) -> None:
        """Record that a client has all its subscriptions at another connection point."""
        session.moved = True
        if self.may_move(session):  # other clients must not be able to cause view changes
            self._waiting[session.key & SESSION_MASK] = session
        self.schedule_check()

    def _has_waiting(self) -> bool:
        """Return whether a client that has moved waits for a view change."""
        sessions = self._table.sessions
        self._waiting = {key: one for key, one in self._waiting.items() if sessions.get(key) is one and not one.arrived}
        return bool(self._waiting or self._before_barrier)

    def ended(self, session: Session) -> None:
        """Remove an ended durable session from the migration."""
        self.session_sender.ended(session)
        self.schedule_check()

    def schedule_check(self) -> None:
        """Schedule a check of the departure for the end of the round. A check per event would take quadratic time."""
        if self._stays and not self.session_sender.pending:
            self._stays, self.moving = False, None
        self._is_due = (
            self.moving is not None or bool(self._waiting or self._before_barrier) or self.session_sender.pending
        )

    def step(self) -> None:
        """Continue moving this connection point's clients away, if `schedule_check` was called in this round.

        Also continue the divisions of conditions, which wait for the same view changes.
        """
        if self._divisions.pending:
            self._divisions.step()
        if self._is_due:
            self._advance()

    def _advance(self) -> None:
        """Ask more clients to move, and report to the coordinator when clients have moved or none remain."""
        self._is_due = False
        if self.moving is None or self._stays:
            if self._has_waiting() or self.session_sender.all_held:
                self._out.append(Send(COORDINATOR_PEER, ClientsMoved(0)))  # requests a view change outside a departure
            return
        if self._to_ask:
            self._ask(self.moving)
        self.session_sender.begin(self.moving)  # a session may have migrated here since the last call
        if not self._table.sessions and self._changes.settled and not (self._table.due_wills or self.has_duties()):
            if not self._retained.handover.leave():
                return  # retained messages are still being handed over, or a disk write is pending
            self._out.append(Send(COORDINATOR_PEER, Emptied(self._asked)))
        elif (self.session_sender.all_held and not self._divisions.holds_sessions) or self._has_waiting():
            self._out.append(Send(COORDINATOR_PEER, ClientsMoved(self._asked)))

    def view_change(self) -> None:
        """Handle the start of a cluster view change: record which clients have already moved away.

        Their sessions can be closed when the change ends.
        """
        self._flushed = {number for number, session in self._table.sessions.items() if session.moved}
        self._in_barrier = len(self._before_barrier)
        self.session_sender.view_change()
        self._divisions.view_change()

    def void(self) -> None:
        """Handle a cluster view change that a recovery has interrupted.

        The sessions of moved clients would have been closed at its end, and now wait for a later view change.
        """
        self._flushed, self._before_barrier, self._in_barrier = set(), [], 0
        self.session_sender.void()
        self._divisions.cancel()

    def epoch_end(self, exit_point: int, epoch: int) -> None:
        """Record that an exit point has sent its last notification for a cluster view.

        Once all exit points have done so, the sessions of the clients that have moved away can be closed.
        """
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
        if self.moving is not None and self._divisions.holds_sessions:
            self.session_sender.void()
        self.session_sender.flushed()
        self._divisions.flushed()
        for action in self._before_barrier[: self._in_barrier]:
            action()
        self._before_barrier, self._in_barrier = self._before_barrier[self._in_barrier :], 0
