"""Empties a departing connection point, moves SDK clients, and obtains the view changes that all moves wait for.

Clients are asked to move in batches, because restoring all subscriptions at once would delay publications at the new
connection points. Both connection points serve a client while it moves.

A *barrier* is a view change, possibly one that changes no slice. When all exit points have ended the old epoch, every
notification that was in flight at its start has arrived. ClientsMoved asks the coordinator for a barrier. A client that
has moved is disconnected after the next one. When the last has gone, the coordinator removes this connection point.

If the removal is cancelled, the clients that were already asked finish their move in the same way.

Durable sessions are migrated by `session_sender.py` instead, and clean MQTT sessions by `connection_sender.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from cluster.connection_point.migration.session_sender import SessionSender
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.divisions import Divisions
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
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
        self._needs_check = False
        self._is_cancelled = False
        """Whether the departure was cancelled too late to stop the migration of the durable sessions."""
        self.addresses: list[str] | None = None
        """The addresses to redirect clients to; None unless this connection point is departing."""
        self._staying: tuple[int, ...] = ()  # the slots of the connection points that stay
        self._request_id = 0
        """The id of the coordinator's MoveClients request."""
        self._to_ask: deque[tuple[int, int]] = deque()
        """(session number, index for round-robin addresses) of the clients not yet asked to move."""
        self._moving_now: dict[int, tuple[int, int]] = {}
        """(deadline in ms, amount counted towards MOVING_AT_ONCE) of each moving client, by session number."""
        self._ending_epoch = 0
        self._old_exit_points: tuple[int, ...] = ()  # from before the view change, including those that it removes
        self._ended_exit_points: set[int] = set()  # those that have sent their last notification of that epoch
        self._moved_before_barrier: set[int] = set()  # session numbers
        self._waiting: dict[int, Session] = {}
        """The sessions whose clients have moved as asked, until `_needs_barrier` finds them complete."""
        self._callbacks: list[Callable[[], None]] = []  # the callbacks that wait for a barrier, oldest first
        self._callbacks_due = 0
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

    def move_clients(self, addresses: list[str], number: int, staying: tuple[int, ...]) -> None:
        """Start redirecting clients. The address list is rotated for each client to spread the load."""
        self._request_id, self._staying = number, staying
        self._is_cancelled = False
        self._divisions.cancel()
        if self.addresses != addresses:
            self.addresses = addresses
            ordinary = [number for number, session in self._table.sessions.items() if self._moves_itself(session)]
            self._to_ask = deque((number, turn) for turn, number in enumerate(ordinary))
            self._moving_now = {}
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
        self._callbacks.append(action)
        self.schedule_check()

    @property
    def is_closed(self) -> bool:
        """Whether logins and arriving sessions are refused. After a late cancellation, this outlasts `is_leaving`."""
        return self.addresses is not None

    @property
    def is_leaving(self) -> bool:
        return self.is_closed and not self._is_cancelled

    def sibling(self, turn: int) -> int | None:
        """Return the slot of a connection point on this machine that stays while this one leaves, if there is one."""
        slots = list(filter(self._membership.is_beside, self._staying)) if self.is_leaving else []
        return slots[turn % len(slots)] if slots else None

    def tick(self) -> None:
        """Ask more clients to move, in case earlier ones have timed out."""
        if self._to_ask and self.addresses is not None and not self._is_cancelled:
            self._ask_next_clients(self.addresses)

    def _ask_next_clients(self, addresses: list[str]) -> None:
        sessions, now_ms = self._table.sessions, self._clock.now_ms
        for number, (until_ms, _) in list(self._moving_now.items()):
            session = sessions.get(number)
            if session is None or session.moved or now_ms > until_ms:
                del self._moving_now[number]
        capacity = MOVING_AT_ONCE - sum(count for _, count in self._moving_now.values())
        while self._to_ask:
            number, turn = self._to_ask[0]
            session = sessions.get(number)
            if session is not None and not session.moved:
                count = 1 + len(session.subscriptions.held)
                if self._moving_now and count > capacity:
                    break
                capacity -= count
                self._moving_now[number] = (now_ms + WAIT_LIMIT_MS, count)
                session.was_asked_to_move = True
                first = turn % max(len(addresses), 1)
                self._out.write(session, frames.Move([*addresses[first:], *addresses[:first]]))
            self._to_ask.popleft()

    def stay(self) -> None:
        """Cancel this connection point's departure. Durable sessions past the point of no return still migrate."""
        self.session_sender.stay()
        self._is_cancelled = self.is_closed and self.session_sender.pending
        if not self._is_cancelled:
            self.addresses = None
        self.schedule_check()

    def may_move(self, session: Session) -> bool:
        """Return whether another session of the same client may be its successor, so that this one must stay open."""
        return self.is_closed or session.was_asked_to_move

    def moved(self, session: Session) -> None:
        """Record that a client has all its subscriptions at another connection point."""
        if self.may_move(session):  # other clients must not be able to cause view changes
            self._waiting[session.key & SESSION_MASK] = self._table.touched[session.key & SESSION_MASK] = session
            if session.durable is None and not session.moved:
                # Older SDKs grant credit here only in reply to a notification, which a full window would prevent.
                session.outbox.flight.widen()
        session.moved = True
        self.schedule_check()

    def _needs_barrier(self) -> bool:
        """Drop the completed moves, and return whether another move or a callback waits for a barrier."""
        sessions = self._table.sessions
        open_ones = ((number, one) for number, one in self._waiting.items() if sessions.get(number) is one)
        self._waiting = {number: one for number, one in open_ones if one.moved and not one.arrived}
        return bool(self._waiting or self._callbacks)

    def ended(self, session: Session) -> None:
        """Remove an ended durable session from the migration."""
        self.session_sender.ended(session)
        self.schedule_check()

    def schedule_check(self) -> None:
        """Schedule a check of the departure for the end of the round. A check per event would take quadratic time."""
        if self._is_cancelled and not self.session_sender.pending:
            self._is_cancelled, self.addresses = False, None
        self._needs_check = self.is_closed or bool(self._waiting or self._callbacks) or self.session_sender.pending

    def step(self) -> None:
        """Continue moving this connection point's clients away, if `schedule_check` was called in this round.

        Also continue the divisions of conditions, which wait for the same view changes.
        """
        if self._divisions.pending:
            self._divisions.step()
        if self._needs_check:
            self._advance()

    def _advance(self) -> None:
        """Ask more clients to move, and report to the coordinator when clients have moved or none remain."""
        self._needs_check = False
        if self.addresses is None or self._is_cancelled:
            if self._needs_barrier() or self.session_sender.all_held:
                self._out.append(Send(COORDINATOR_PEER, ClientsMoved(0)))  # requests a view change outside a departure
            return
        if self._to_ask:
            self._ask_next_clients(self.addresses)
        self.session_sender.begin(self.addresses)  # a session may have migrated here since the last call
        if not self._table.sessions and self._changes.settled and not (self._table.due_wills or self.has_duties()):
            if not self._retained.handover.leave():
                return  # retained messages are still being handed over, or a disk write is pending
            self._out.append(Send(COORDINATOR_PEER, Emptied(self._request_id)))
        elif (self.session_sender.all_held and not self._divisions.holds_sessions) or self._needs_barrier():
            self._out.append(Send(COORDINATOR_PEER, ClientsMoved(self._request_id)))

    def begin_barrier(self) -> None:
        """Record what the view change that now starts will complete. Anything later needs another barrier."""
        view = self._membership.view
        self._old_exit_points = () if view is None else view.exit_points
        self._moved_before_barrier = {number for number, session in self._table.sessions.items() if session.moved}
        self._callbacks_due = len(self._callbacks)
        self.session_sender.begin_barrier()
        self._divisions.view_change()

    def recover(self) -> None:
        """Handle a recovery: drop the callbacks, and let the moved clients wait for a later barrier."""
        self._moved_before_barrier, self._callbacks, self._callbacks_due = set(), [], 0
        self.session_sender.recover()
        self._divisions.cancel()

    def epoch_end(self, exit_point: int, epoch: int) -> None:
        """Record that an exit point has ended an epoch. The last one to do so completes the barrier."""
        if self._ending_epoch != epoch:
            self._ending_epoch, self._ended_exit_points = epoch, set()
        ended = self._ended_exit_points
        ended.add(exit_point)
        if self._old_exit_points and ended.issuperset(self._old_exit_points):
            self._complete_barrier()

    def _complete_barrier(self) -> None:
        for number in self._moved_before_barrier:
            session = self._table.sessions.get(number)
            if session is not None:
                session.arrived = True  # the client is disconnected once its queue is empty
                self._table.touched[number] = session
        if self.is_closed and self._divisions.holds_sessions:
            self.session_sender.cancel_barrier()  # the durable sessions wait for the division of a condition
        self.session_sender.complete_barrier()
        self._divisions.flushed()
        for action in self._callbacks[: self._callbacks_due]:
            action()
        self._callbacks, self._callbacks_due = self._callbacks[self._callbacks_due :], 0
