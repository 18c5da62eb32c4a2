"""Orders an MQTT client's new connection after its old one, at any connection point.

A device that reconnects publishes `Online`, and the will of its old connection says `Offline`. The will must come
first. So CONNACK waits until the old connection is closed and its will is acknowledged [3.1.4-3]:

1. The new connection point reports the login, and the coordinator asks the others to close their older sessions.
2. A TakeoverBarrier follows on the same lanes. The coordinator routes it through each connection point that has a
   session of the client, and finally back to the sender. Each holds the barrier until its wills are acknowledged.

If the two connections can have different routes, the old one's last publications are awaited like its will.

The old connection may itself have packets that wait: in its socket, behind its own login, or while it moves. It is
taken over only when these are handled.

Each of these waits ends after WAIT_MS, so a crashed process delays a login but cannot prevent it. A will that comes too
late is dropped (`mqtt/will_watch.py`). With a matched output, CONNACK then waits for a sync of the exit points' clocks
(`clients/clock_sync.py`).
"""

from collections import Counter
from collections.abc import Callable, Container
from functools import partial
from typing import Final, NamedTuple

from cluster.connection_point.clients.clock_sync import ClockSync
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import COORDINATOR_PEER, Again, Send, SessionClosed, TakeoverBarrier

WAIT_MS: Final = 2000

Action = Callable[[], None]


class _Waiting(NamedTuple):
    is_blocked: Callable[[], bool]
    action: Action
    since_ms: int
    older: Session | None  # the time does not run while this session's own login waits, which has its own limits


class _Barrier(NamedTuple):
    complete_login: Action
    announce: Action
    since_ms: int


class Takeovers:
    """Delays logins and takeovers until the client's older connection is finished."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        publishers: DetachedPublishers,
        orphaned: Container[str],
        clocks: ClockSync,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._publishers = publishers
        self._clocks = clocks
        self._orphaned = orphaned
        """The ids of the clients whose closed connection has unacknowledged publications."""
        self.waiting: list[_Waiting] = []
        self.barriers: dict[int, _Barrier] = {}  # those in flight, by connection number, oldest first
        self._closing: Counter[str] = Counter()
        """By client id, the number of connections here that are about to be closed because of a newer login."""
        self.stalled_ms = 0
        """For how long this process has not run in all. That time does not count towards a wait."""

    @property
    def _now_ms(self) -> int:
        return self._clock.now_ms - self.stalled_ms

    def delays(self, connection: Connection, older: Session, retry: Action) -> bool:
        """Return whether a login must wait for the older connection's packets or move. If so, call `retry` later."""
        is_blocked = partial(self._delays_login, older, connection.since_ms)
        has_waited = connection.waited_for == older.instance and self._clock.now_ms - connection.heard_ms >= WAIT_MS
        if has_waited or not is_blocked():
            return False
        connection.waited_for = older.instance
        self._run_when_unblocked(is_blocked, retry, older)
        return True

    def hold_barriers(self, departing: Session) -> None:
        """Hold the barriers of a client until its session has moved, so that they find its older connection."""
        self._closing[departing.client_id] += 1
        is_blocked = partial(self._delays_login, departing, self._clock.now_ms)
        self._run_when_unblocked(is_blocked, partial(decrement, self._closing, departing.client_id))

    def after_packets(self, older: Session, action: Action) -> None:
        """Call `action` once the session's connection has handled the packets that it has received."""
        self._run_when_unblocked(partial(self._has_unhandled_packets, older, self._clock.now_ms), action, older)

    def after_closing(self, client_id: str, action: Action) -> None:
        """Call `action` once the client has no connection here that waits to be taken over."""
        self._run_when_unblocked(partial(self._closing.__contains__, client_id), action)

    def close_after_packets(self, older: Session, close: Action) -> None:
        """Call `close` like `after_packets`, and hold the barriers of the client's new connection until then."""
        number = older.connection

        def finish() -> None:
            decrement(self._closing, older.client_id)
            is_same = older.connection == number or older.durable is None  # only a move changes its connection number
            if is_same and older.connection in self._table.connections:
                close()

        self._closing[older.client_id] += 1
        self.after_packets(older, finish)

    def report_closed(self, session: Session) -> None:
        """Report a logout to the coordinator once the will is acknowledged, so that barriers come here until then."""

        def report() -> None:
            if self._table.by_client_id.get(session.client_id) is not session:  # else a durable session was resumed
                self._out.append(Send(COORDINATOR_PEER, SessionClosed(session.client_id, session.key)))

        is_pending = self.could_overtake if session.publications.is_mqtt else self._publishers.has_pending
        self._run_when_unblocked(partial(is_pending, session.client_id), report)

    def after_wills(self, connection: int, client_id: str, action: Action, announce: Action) -> None:
        """Call `action` once the client's older connections are closed and their wills are acknowledged.

        Args:
            announce: Called first, unless the coordinator has confirmed that no older session is left elsewhere.
        """
        view, slot = self._membership.view, self._membership.slot
        after_sync = partial(self._clocks.after, connection, action)
        finish = partial(self._run_when_unblocked, partial(self.could_overtake, client_id), after_sync)
        if view is None or all(one == slot for one in view.connection_points):
            finish()
        else:
            self.barriers[connection] = _Barrier(finish, announce, self._now_ms)
            self._out.append(Send(COORDINATOR_PEER, TakeoverBarrier(client_id, connection, [slot])))

    def received(self, barrier: TakeoverBarrier) -> None:
        """Complete the login that sent the barrier, or pass on another connection point's barrier."""
        client_id, slot = barrier.client_id, self._membership.slot
        if barrier.visited[0] != slot:  # the first slot is the barrier's sender
            passed = Send(COORDINATOR_PEER, TakeoverBarrier(client_id, barrier.connection, [*barrier.visited, slot]))
            self._run_when_unblocked(
                lambda: client_id in self._closing or self.could_overtake(client_id),
                partial(self._out.append, passed),
            )
        elif barrier.connection in self.barriers:
            self._end_barrier(barrier.connection, is_confirmed=barrier.is_confirmed)

    def _end_barrier(self, connection: int, *, is_confirmed: bool) -> None:
        barrier = self.barriers.pop(connection)
        if not is_confirmed:
            barrier.announce()
        barrier.complete_login()

    def step(self) -> None:
        """Run the actions that no longer have to wait."""
        oldest_ms = self._now_ms - WAIT_MS
        while self.barriers and self.barriers[first := next(iter(self.barriers))].since_ms <= oldest_ms:
            self._end_barrier(first, is_confirmed=False)
        waiting, self.waiting = self.waiting, []
        for one in waiting:
            is_paused = one.older is not None and one.older.awaits_takeover and one.older.connection is not None
            if (is_paused or one.since_ms > oldest_ms) and one.is_blocked():
                self.waiting.append(one._replace(since_ms=self._now_ms) if is_paused else one)
            else:
                one.action()
                self._out.append(Again())  # a client that got CONNACK may now submit its waiting packets

    def _run_when_unblocked(self, is_blocked: Callable[[], bool], action: Action, older: Session | None = None) -> None:
        if is_blocked():
            self.waiting.append(_Waiting(is_blocked, action, self._now_ms, older))
        else:
            action()

    def could_overtake(self, client_id: str) -> bool:
        """Return whether a new connection of the client could overtake a will or publication of an older one."""
        view = self._membership.view
        has_several_routes = view is not None and len(view.connection_points) * len(view.access_points) > 1
        return (has_several_routes and client_id in self._orphaned) or self._publishers.has_pending(client_id)

    def _delays_login(self, session: Session, time_ms: int) -> bool:
        durable = session.durable
        if durable is not None and durable.residence.is_in_transit:
            return self._table.sessions.get(durable.number) is session  # it is moving, and has not left yet
        return self._has_unhandled_packets(session, time_ms)

    def _has_unhandled_packets(self, session: Session, time_ms: int) -> bool:
        """Return whether a packet that the socket had received by `time_ms` may be unhandled, and ask for it."""
        if session.residence.awaits_socket:
            return True
        connection = self._table.connection_of(session)
        if connection is None or not connection.is_mqtt:
            return False
        if session.arrival is not None:  # its socket has not arrived
            return True
        connection.endpoint.catch_up(time_ms)
        return bool(connection.backlog) or connection.endpoint.has_unsubmitted
