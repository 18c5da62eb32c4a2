"""Opens connections, pings them, and closes those whose client is silent or stops reading.

    WAITING   accepted; one Hello of at most 4 kB must arrive within 5 s (by default; MQTT clients get 60 s)
    OPEN      logged in; frames may arrive in any order
    (closed)  closed by either side; the subscriptions of a non-durable session are removed

A frame that is not allowed in the current state closes the connection, with a Bye that gives the reason.
"""

from collections.abc import Callable, Container

from cluster.config import Config
from cluster.config.mqtt_limits import mqtt_limits
from cluster.connection_point.clients.admission import BROKEN, FAILED, Admission
from cluster.connection_point.clients.client_events import ClientEvents
from cluster.connection_point.clients.drop_reports import DropReports
from cluster.connection_point.clients.loss_log import LossLog
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.clients.sweep import PASS_MS, Sweep
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.endpoint import ClientEndpoint, ClosedEndpoint, SocketEndpoint
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Refusal, Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.traces import Traces, describe, trace_event
from cluster.health.verdict import OPEN_FILES
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline, next_multiple, soon_if
from cluster.messages import ClientCertificate
from cluster.messages.ids import SESSION_MASK
from cluster.quota import may_take
from cluster.users.gate import Gate
from cluster.wire import frames
from cluster.wire.frames import SESSION_MOVES, Bye

TOKEN_FRAME_BYTES = 8192
"""When token logins are enabled, the size limit for the login frame (Hello) is at least this many bytes."""
RESERVE_DIVISOR, RESERVE_MAX = 16, 128
"""The *reserve* allows 1/16 more connections than the limit, up to 128, so that one user cannot lock out the others."""
ROUTINE = frozenset({"redirect", "moved", "shutdown"})
"""The codes of Bye frames that are not logged, because they are part of normal operation."""
LOST = "lost", "the connection has ended without a goodbye"


class Connections:
    """Opens and closes connections.

    Args:
        report_deferred: Sends a session's deferred acknowledgements; called before a Bye.
        gone: Cleans up after a closed connection, which may still have its session. It also gets the code of `remove`.
    """

    def __init__(
        self,
        config: Config,
        clock: Clock,
        table: ClientTable,
        out: Output,
        counters: Counters,
        gate: Gate,
        drop_reports: DropReports,
        report_deferred: Callable[[Session], None],
        gone: Callable[[Connection, str], None],
    ) -> None:
        self._limits = config.client_limits
        self._flow = config.flow
        self._timing = config.timing
        self._hides_empties = config.hide_empty
        self.ping_ms = config.client_ping_ms
        self.silence_ms = 3 * config.timing.client_heartbeat_ms
        """How long a client, or the connection point to which a client is forwarded, may be silent."""
        self._clock = clock
        self._table = table
        self._out = out
        self._counters = counters
        self._gate = gate
        self._drop_reports = drop_reports
        self._report_deferred = report_deferred
        self._gone = gone
        self._waiting: dict[int, Connection] = {}
        """Connections that are not authenticated yet, oldest first."""
        self._removed: list[Connection] = []
        """Connections closed since the last Tick. They keep their endpoints until the next, to send the Bye."""
        self._sweep = Sweep(self._table.connections, min(PASS_MS, self.ping_ms))
        self._admission = Admission(self._limits.failures_per_second)
        self.refusal_log = RefusalLog(clock, out)
        self.loss_log = LossLog(clock, out)
        self.events = ClientEvents(config, clock, self.loss_log)
        self.traces = Traces(clock, table.connections)
        self._mqtt_login_ms = mqtt_limits(config).login_ms
        self.frame_bytes = self._limits.frame_bytes
        self.forwarded_frame_bytes = mqtt_limits(config).forwarded_frame_bytes
        self.sockets: dict[int, SocketEndpoint] = {}
        """Endpoints of open sockets, by connection number, including those proxied to another connection point."""
        self.held_back: Container[int] = ()
        """The connections whose sockets are paused until they have had their turns in an overloaded process."""
        self.possible: int | None = None
        """The most connections that the open-file limit allows, if that is known."""
        self.refused_at_limit = 0

    @property
    def login_bytes(self) -> int:
        """The maximum size of a client's login frame (Hello), in bytes."""
        return max(self._limits.first_frame_bytes, TOKEN_FRAME_BYTES if self._gate.takes_tokens else 0)

    def new(
        self,
        number: int,
        endpoint: ClientEndpoint,
        address: str = "",
        certificate_name: str = "",
        listener: str = "",
        certificate: ClientCertificate | None = None,
    ) -> Connection:
        """Create the record for a new connection; `accept` or `add` then opens it."""
        now_ms = self._clock.now_ms
        return Connection(
            number,
            endpoint,
            now_ms,
            now_ms,
            checked_ms=now_ms,
            address=address,
            certificate_name=certificate_name,
            listener=listener,
            certificate=certificate,
            hides_empties=self._hides_empties,
        )

    def accept(self, connection: Connection) -> None:
        """Open a connection unless too many are open. If too many await their login, evict the oldest of those.

        The user is not known yet, so any connection may enter the reserve. `check_share` decides whether it stays.
        Without users, only MQTT clients enter it, because their CONNECT may take over an older connection.
        """
        reserve = self._reserve if connection.is_mqtt or not self._gate.is_open else 0
        is_full = max(len(self._table.connections) + 1, len(self.sockets)) > self._limits.connections + reserve
        if is_full and (self._gate.is_open or not self._waiting):
            self._admission.fail(self._clock.now_ms, self._out)
            bye = self._count_limit_refusal()
            self._log(connection, bye)
            self._removed.append(connection)
            connection.endpoint.send(bye)
            connection.endpoint.close()
            return
        if is_full or len(self._waiting) >= self._limits.waiting_clients:
            bye = Bye("too_many", f"{self._limits.waiting_clients} connections wait for their Hello")
            self.refuse(next(iter(self._waiting.values())), self._count_limit_refusal() if is_full else bye)
        self._waiting[connection.number] = connection
        self.add(connection)

    def check_share(self, connection: Connection, held: int) -> None:
        """Raise Refusal if the limit is reached, and the user's `held` connections are too many for the reserve."""
        # Count only the connections that have logged in, so neither the waiting ones nor this one.
        waiting = len(self._waiting) + (connection.number not in self._waiting)
        used, limit = max(len(self._table.connections), len(self.sockets)) - waiting, self._limits.connections
        if not may_take(connection.permission.user, limit=limit, used=used, held=held, reserve=self._reserve):
            raise Refusal("too_many", self._count_limit_refusal().reason)

    @property
    def _reserve(self) -> int:
        return min(self._limits.connections // RESERVE_DIVISOR + 1, RESERVE_MAX)

    @property
    def _limited_by(self) -> str:
        return OPEN_FILES if self._limits.connections == self.possible else "client_limits.connections"

    def _count_limit_refusal(self) -> Bye:
        self.refused_at_limit += 1
        return Bye("too_many", f"{self._limits.connections} connections are open ({self._limited_by})")

    def fill(self) -> tuple[str, float]:
        """Return what limits the connections, and the used fraction of that limit."""
        return self._limited_by, max(len(self._table.connections), len(self.sockets)) / self._limits.connections

    def descriptors_max(self) -> int:
        """Return how many client sockets may be open. A fleet may return before its old connections have timed out."""
        return min(self.possible or 0, 2 * self._limits.connections)

    def missing_bytes(self, number: int) -> int:
        """Return how many bytes the packet or frame that a socket has begun still lacks."""
        return 0 if (endpoint := self.sockets.get(number)) is None else endpoint.missing_bytes

    def waiting_fill(self) -> float:
        return len(self._waiting) / self._limits.waiting_clients

    def add(self, connection: Connection) -> None:
        """Open a connection without checking the limits."""
        self._table.connections[connection.number] = connection
        self._counters["connections"] = len(self._table.connections)

    def handshake_failed(self, address: str, reason: str, was_queued: bool) -> None:
        """Count and log a failed TLS or WebSocket handshake, or a socket that ended in the queue before it."""
        self._counters["refused"] += 1
        if not was_queued:
            self._admission.fail(self._clock.now_ms, self._out)
        self.refusal_log.write("connection refused: a client", address, reason)

    def forwarding_failed(self) -> None:
        """Count a login whose session's connection point was lost before it had replied."""
        self._counters["refused"] += 1

    def full(self, number: int, full: bool) -> None:
        """Handle a socket's write buffer filling up or draining. A client is not read while its buffer is full."""
        connection = self._table.connections.get(number)
        if connection is None or connection.ended:
            return
        connection.full_ms = self._clock.now_ms if full else None
        if full:
            self._sweep.wake(number)
            self.pause(connection)
            return
        if connection.session is not None:
            self._table.touched[connection.session.key & SESSION_MASK] = connection.session
        if not connection.backlog:
            self.resume(connection)

    def pause(self, connection: Connection) -> None:
        if not connection.paused:
            connection.paused = True
            connection.endpoint.set_paused(True)

    def resume(self, connection: Connection) -> None:
        if connection.paused:
            connection.paused = False
            self.restart_deadlines(connection)
            connection.endpoint.set_paused(False)

    def restart_deadlines(self, connection: Connection) -> None:
        """Restart the deadlines that a client could not meet, because its socket was not read."""
        connection.heard_ms = self._clock.now_ms
        if connection.partial_ms is not None:
            connection.partial_ms = self._clock.now_ms

    def refuse(self, connection: Connection, bye: Bye, *, is_logged: bool = False) -> None:
        """Disconnect a client, and send it the reason in a Bye frame.

        Its pending acknowledgements and drop reports are sent first. With `is_logged`, the caller logs the reason.
        """
        if bye.code not in ROUTINE and bye.reason != SESSION_MOVES and not bye.cluster and not is_logged:
            self._log(connection, bye)
        if connection.session is not None:
            self._drop_reports.send(connection.session)
            self._report_deferred(connection.session)
        if bye.code in (FAILED if connection.session is None else BROKEN):
            self._admission.fail(self._clock.now_ms, self._out)
        is_forwarded = bye.code == "redirect" and not bye.address
        self._counters["refused"] += not is_forwarded
        self._counters["slow_disconnected"] += bye.code == "slow"
        self.remove(connection, bye.code, bye.reason)
        connection.endpoint.send(bye)
        connection.endpoint.close()

    def _log(self, connection: Connection, bye: Bye) -> None:
        outcome = "connection refused" if connection.session is None else "connection closed"
        self.refusal_log.write_about(outcome, connection.client_id, connection.address, bye.reason)

    def closed(self, connection: Connection) -> None:
        """Remove a connection that the client has closed. Closing before the login counts as a failure."""
        if connection.number in self._waiting:
            self._admission.fail(self._clock.now_ms, self._out)
        self.remove(connection, *LOST)

    def remove(self, connection: Connection, code: str = "closed", reason: str = "the client has disconnected") -> None:
        """Remove a closed connection and clean up its session. `code` and `reason` say why it ended."""
        if self._table.connections.pop(connection.number, None) is not None:
            if connection.abort_reason:
                code, reason = "aborted", connection.abort_reason
            if not connection.is_outdated:
                self.events.record("disconnected", connection, code=code, reason=reason)
            trace_event(connection, "disconnected", f"{code}: {reason}")
        if connection.is_mqtt and connection.session is not None and (drops := connection.session.outbox.drops):
            unreported = sum(one.notifications for one in drops.take().values())
            self.loss_log.add_overflow(connection.client_id, unreported, connection.address)
        self._waiting.pop(connection.number, None)
        self._counters["connections"] = len(self._table.connections)
        self._removed.append(connection)
        self._gone(connection, code)

    def logged_in(self, connection: Connection) -> None:
        """Stop counting an authenticated connection towards `client_limits.waiting_clients`."""
        self._waiting.pop(connection.number, None)

    def session_opened(self, connection: Connection) -> None:
        """Report a completed login to the subscribers of client events and to the client's traces."""
        self.logged_in(connection)
        self.events.record("connected", connection)
        self.traces.attach(connection)
        trace_event(connection, "connected", describe(connection))

    # Time ---------------------------------------------------------------------------------------------------------

    def stalled(self, stalled_ms: int) -> None:
        """Extend the clients' deadlines by the time for which this process did not run, and so could not serve them."""
        for endpoint in self.sockets.values():
            endpoint.stalled(stalled_ms)
        for connection in self._table.connections.values():
            connection.heard_ms += stalled_ms
            if connection.session is None:
                connection.since_ms += stalled_ms
            if connection.partial_ms is not None:
                connection.partial_ms += stalled_ms
            if connection.full_ms is not None:
                connection.full_ms += stalled_ms
        for session in self._table.sessions.values():
            if session.stalled_ms is not None:
                session.stalled_ms += stalled_ms
            if session.durable is not None and session.durable.detached_ms is not None:
                session.durable.detached_ms += stalled_ms  # its expiry and its will's delay

    def stall_ms(self, session: Session) -> int:
        """Return how long a slow subscriber may block publishers before it is disconnected."""
        role_ms = session.permission.limits.stall_ms
        return self._flow.stall_ms if role_ms is None else min(role_ms, self._flow.stall_ms)

    def _ping(self, connection: Connection, session: Session) -> None:
        if connection.is_translated:
            session.publications.settled = session.publications.acknowledged  # an MQTT connection never resends a frame
            return
        if not connection.unanswered_pings and session.publications.next_sequence is not None:
            connection.reported_before_ping = session.publications.reported
        connection.unanswered_pings += 1
        self._out.write(session, frames.Ping())

    def pong(self, connection: Connection, session: Session) -> None:
        """Handle a Pong, which proves that the client has read everything sent before the Ping."""
        if connection.unanswered_pings:
            connection.unanswered_pings -= 1
            if connection.reported_before_ping is not None:
                session.publications.settled = max(session.publications.settled, connection.reported_before_ping)
                connection.reported_before_ping = None

    def check(self, former_ms: int) -> None:
        """Close the connections that have timed out, and ping the others. `former_ms` is the previous Tick's time."""
        now_ms, heartbeat_ms = self._clock.now_ms, self._timing.client_heartbeat_ms
        read_ms = now_ms - self._clock.unread_us // 1000  # later bytes may still wait for their turn
        self.refusal_log.tick()
        self.loss_log.tick()
        self.traces.tick()
        while self._removed:
            self._removed.pop().endpoint = ClosedEndpoint()
        # An idle MQTT connection is skipped by the sweep, but must be checked once its session blocks publishers.
        while self._table.holding:
            self._sweep.wake(self._table.holding.pop())
        for connection in self._sweep.batch(now_ms - former_ms):
            ping_ms = self.ping_ms if connection.endpoint.is_pinged_often else heartbeat_ms
            # The sweep does not visit a connection in every tick, so a ping is due if an interval has begun since the
            # last visit.
            is_ping_due = now_ms // ping_ms != connection.checked_ms // ping_ms
            connection.checked_ms = now_ms
            session = connection.session
            login_ms = self._mqtt_login_ms if connection.is_mqtt else self._limits.login_ms
            login_from_ms = connection.heard_ms if connection.is_mqtt else connection.since_ms
            bye = None
            if connection.ends_ms is not None and now_ms >= connection.ends_ms:
                bye = Bye("expired", "the login has ended, as its token said")
            # A client with a full write buffer is not read, so it is timed by how long the buffer stays full.
            elif connection.full_ms is not None:
                if now_ms - connection.full_ms > self.silence_ms:
                    bye = Bye("slow", f"nothing of what was written was read for {now_ms - connection.full_ms} ms")
            elif connection.paused or connection.ended or connection.endpoint.awaits_admission:
                pass  # the socket is not being read, so silence means nothing
            elif session is None and not connection.is_authenticating and now_ms - login_from_ms > login_ms:
                awaited = "CONNECT" if connection.is_mqtt else "Hello"
                awaited = awaited if connection.pending_hello is None else "reply from the coordinator"
                bye = Bye("timeout", f"no {awaited} within {login_ms} ms")
            elif connection.partial_ms is not None and read_ms - connection.partial_ms > self._limits.partial_frame_ms:
                bye = Bye("timeout", f"a frame was not complete within {self._limits.partial_frame_ms} ms")
            elif (
                session is not None and not connection.is_translated and read_ms - connection.heard_ms > self.silence_ms
            ):
                bye = Bye("timeout", f"silent for {now_ms - connection.heard_ms} ms")
            elif session is not None and session.holds:
                if session.stalled_ms is None:
                    session.stalled_ms = now_ms  # reset when the client consumes something
                    self._table.stalled[session.key & SESSION_MASK] = session
                elif now_ms - session.stalled_ms > self.stall_ms(session):
                    bye = Bye("slow", f"nothing consumed for {now_ms - session.stalled_ms} ms while publishers wait")
            if bye is not None:
                self.refuse(connection, bye)
            elif session is not None:
                if is_ping_due:
                    self._ping(connection, session)
                # Check idle MQTT connections rarely, because they have their own keep-alive.
                has_deadline = connection.ends_ms is not None or connection.full_ms is not None or session.holds
                if connection.is_translated and not has_deadline:
                    self._sweep.rest(connection.number)

    def deadline_ms(self) -> Deadline:
        return min(
            soon_if(self._removed or self._table.holding),
            self.refusal_log.deadline_ms(),
            self.loss_log.deadline_ms(),
            self.traces.deadline_ms(),
            self._sweep.deadline_ms(self._clock.now_ms, self._deadline_of),
        )

    def _deadline_of(self, connection: Connection) -> Deadline:
        session = connection.session
        if session is None or session.holds or connection.partial_ms is not None or connection.full_ms is not None:
            return SOON
        ping_ms = self.ping_ms if connection.endpoint.is_pinged_often else self._timing.client_heartbeat_ms
        return min(
            next_multiple(connection.checked_ms, ping_ms),
            NO_DEADLINE if connection.ends_ms is None else connection.ends_ms,
            NO_DEADLINE if connection.is_translated else connection.heard_ms + self.silence_ms + 1,
        )
