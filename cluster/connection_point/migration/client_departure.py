"""Empties a departing connection point, and asks SDK clients to move.

Clients are asked in batches, because restoring all subscriptions at once would delay publications at the new connection
points. A client that was asked finishes its move even if the departure is cancelled. `client_moves.py` begins the
handovers. When the last session has gone, the coordinator removes this connection point.
"""

from collections import deque
from collections.abc import Callable

from cluster.connection_point.migration.barrier import Barrier
from cluster.connection_point.migration.handover import Handovers
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import COORDINATOR_PEER, ClientsStay, Emptied, Send
from cluster.wire import frames

MOVING_AT_ONCE = 500
"""The maximum number of clients plus subscriptions that move at the same time. A larger client moves alone."""
WAIT_LIMIT_MS = 1000
"""A client that has not moved after this time no longer counts towards MOVING_AT_ONCE."""
ANSWER_MS = 120_000
"""How long after a request to move the donor first checks whether any client that it has asked is still here."""


class ClientDeparture:
    """Asks clients to move, and reports to the coordinator when none is left."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        changes: PendingChanges,
        retained: RetainedService,
        barrier: Barrier,
        handovers: Handovers,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._changes = changes
        self._retained = retained
        self._barrier = barrier
        self._handovers = handovers
        self.needs_check = False
        self.addresses: list[str] | None = None
        """The addresses to redirect clients to; None unless this connection point is departing."""
        self.staying: tuple[int, ...] = ()  # the slots of the connection points that stay
        self.spares_subscribers = False  # see `MoveClients`
        self._to_ask: deque[tuple[int, int]] = deque()
        """(session number, index for round-robin addresses) of the clients not yet asked to move."""
        self._moving_now: dict[int, tuple[int, int]] = {}
        """(deadline in ms, amount counted towards MOVING_AT_ONCE) of each moving client, by session number."""
        self._answers_until_ms = 0
        self.has_duties: Callable[[], bool] = bool  # `bool()` is False
        """Returns whether something other than a session must end before this connection point may leave."""
        self.before_leaving: Callable[[], None] = lambda: None

    def move_clients(self, addresses: list[str], number: int, staying: tuple[int, ...]) -> None:
        """Start redirecting clients. The address list is rotated for each client to spread the load."""
        self._barrier.departure, self._barrier.is_requested, self.staying = number, False, staying
        if self.addresses != addresses:
            self.addresses = addresses
            ordinary = [number for number, session in self._table.sessions.items() if self._table.moves_itself(session)]
            self._to_ask = deque((number, turn) for turn, number in enumerate(ordinary))
            self._moving_now = {}
        self.advance()

    def ask(self, session: Session, addresses: list[str]) -> None:
        """Ask an SDK client to move."""
        session.asked_to_move_ms, self._answers_until_ms = self._clock.now_ms, self._clock.now_ms + ANSWER_MS
        self._out.write(session, frames.Move(addresses))

    @property
    def is_closed(self) -> bool:
        """Whether logins and arriving sessions are refused."""
        return self.addresses is not None

    def may_have_copies(self) -> bool:
        """Return whether another connection point may buffer notifications for a session of this one."""
        if 0 < self._answers_until_ms <= self._clock.now_ms:  # restoring many subscriptions can take even longer
            is_awaited = any(session.was_asked_to_move for session in self._table.sessions.values())
            self._answers_until_ms = self._clock.now_ms + ANSWER_MS if is_awaited else 0
        return bool(self._handovers.pending or self._answers_until_ms)

    def sibling(self, turn: int) -> int | None:
        """Return the slot of a connection point on this machine that stays while this one leaves, if there is one."""
        slots = list(filter(self._membership.is_beside, self.staying)) if self.is_closed else []
        return slots[turn % len(slots)] if slots else None

    def tick(self) -> None:
        """Ask more clients to move, in case earlier ones have timed out."""
        if self._to_ask and self.addresses is not None:
            self._ask_next_clients(self.addresses)

    def _ask_next_clients(self, addresses: list[str]) -> None:
        sessions, now_ms = self._table.sessions, self._clock.now_ms
        for number, (until_ms, _) in list(self._moving_now.items()):
            session = sessions.get(number)
            if session is None or session.has_successor or now_ms > until_ms:
                del self._moving_now[number]
        capacity = MOVING_AT_ONCE - sum(count for _, count in self._moving_now.values())
        while self._to_ask:
            number, turn = self._to_ask[0]
            session = sessions.get(number)
            if session is not None and not session.has_successor:
                count = 1 + len(session.subscriptions.held)
                if self._moving_now and count > capacity:
                    break
                capacity -= count
                self._moving_now[number] = (now_ms + WAIT_LIMIT_MS, count)
                first = turn % max(len(addresses), 1)
                self.ask(session, [*addresses[first:], *addresses[:first]])
            self._to_ask.popleft()

    def refuse(self, number: int | None = None) -> None:
        """Ask the coordinator to cancel this or the current request to leave, for the sake of a subscriber."""
        self._out.append(Send(COORDINATOR_PEER, ClientsStay(number or self._barrier.departure)))

    def stay(self) -> None:
        """Cancel this connection point's departure."""
        self.addresses, self._barrier.departure, self._barrier.is_requested = None, 0, False

    def may_move(self, session: Session) -> bool:
        """Return whether another session of the same client may be its successor, so that this one must stay open."""
        return self.is_closed or session.was_asked_to_move

    def schedule_check(self) -> None:
        """Schedule a check of the departure for the end of the round. A check per event would take quadratic time."""
        self.needs_check = self.is_closed

    def advance(self) -> None:
        """Ask more clients to move, and report to the coordinator when none remain."""
        self.needs_check = False
        self.tick()
        is_busy = self._table.sessions or self._handovers.pending or self.has_duties()
        # `leave` is False while retained messages are still being handed over, or a disk write is pending.
        if self.is_closed and not is_busy and self._changes.settled and self._retained.handover.leave():
            self.before_leaving()
            self._out.append(Send(COORDINATOR_PEER, Emptied(self._barrier.departure)))
