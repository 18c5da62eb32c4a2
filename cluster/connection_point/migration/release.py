"""Separates an MQTT connection from its session, so that the connection can continue at another connection point.

    Suspend     The connection handles no more of the client's packets, except for pings.
    Suspended   Its requests are answered. Once its publications are acknowledged too, and the exit points' clocks are
                synced, it is *quiet*: none is lost or repeated, and none that follows can overtake them.
    Relocate    The connection continues at the named connection point (`endpoints/arrivals.py`).

That is possible if the socket is there already, or is a plain TCP socket on the same machine. Any other client is
disconnected once it is quiet, and its will is held.
"""

from collections.abc import Callable
from typing import Protocol

from cluster.connection_point.clients.clock_sync import ClockSync
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.loss_log import DROPPED
from cluster.connection_point.hand_back.leavers import LeavingMembers
from cluster.connection_point.migration.handover import STEP_MS
from cluster.connection_point.mqtt.will import Will
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters, count_drops
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Connection
from cluster.connection_point.state.table import ClientTable
from cluster.language.queue_policy import DROP_OLDEST
from cluster.wire.frames import Bye, Move, Relocate, Subscribe, Suspend, Unsubscribe


class Mover(Protocol):
    sync_ticket: int | None


def is_subscribing(connection: Connection) -> bool:
    """Return whether an MQTT connection has a subscription change that waits."""
    return any(isinstance(frame, Subscribe | Unsubscribe) for frame in connection.backlog)


def backlog_of(connection: Connection) -> int:
    """Return how many messages an MQTT client with a clean session would lose if it were disconnected now."""
    session, protocol = connection.session, connection.endpoint.mqtt
    if session is None or session.durable is not None:
        return 0
    return session.outbox.queued + (0 if protocol is None else protocol.unsent)


class ConnectionRelease:
    """Suspends MQTT connections, and relocates or disconnects them."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        counters: Counters,
        connections: Connections,
        intake: PublicationIntake,
        wills: Wills,
        clocks: ClockSync,
        leavers: LeavingMembers,
    ) -> None:
        self._leavers = leavers
        self._clock = clock
        self._membership = membership
        self.connection_of = table.connection_of
        self.slot = membership.slot
        self._counters = counters
        self._connections = connections
        self._intake = intake
        self.wills = wills
        self._clocks = clocks
        self.could_overtake: Callable[[str], bool] = lambda _: False
        """`Takeovers.could_overtake`, which is built later."""

    @property
    def now_ms(self) -> int:
        return self._clock.now_ms

    def dismiss(self, connection: Connection, bye: Bye) -> None:
        """Disconnect an SDK client, which needs no suspension because it retransmits."""
        self._connections.refuse(connection, bye)

    def can_follow(self, connection: Connection, slot: int) -> bool:
        """Return whether the client stays connected if its session moves to the connection point `slot`."""
        if connection.forwarded_by is not None:
            return connection.is_mqtt and connection.forwarded_by == slot
        return connection.is_mqtt and connection.is_passable and self._membership.is_beside(slot)

    def suspend(self, connection: Connection) -> None:
        if connection.suspended_ms is None:
            connection.suspended_ms = self._clock.now_ms
            connection.endpoint.send(Suspend(True))

    def resume(self, connection: Connection) -> None:
        if connection.suspended_ms is not None:
            connection.suspended_ms, connection.is_suspended, connection.sync_ticket = None, False, None
            connection.endpoint.send(Suspend(False))

    def make_quiet(self, connection: Connection) -> bool:
        """Suspend a connection, and return whether it is quiet. One that cannot become quiet is disconnected."""
        self.suspend(connection)
        assert connection.session is not None, "a move before the login"
        if connection.suspended_ms is not None and self._clock.now_ms - connection.suspended_ms > STEP_MS:
            self.disconnect(connection)
        elif connection.endpoint.is_ending:  # its last packets decide about the will
            connection.endpoint.send(Suspend(False))
        elif connection.is_suspended and not connection.session.publications.unacknowledged:
            return self.is_synced(connection)
        return False

    def is_synced(self, mover: Mover) -> bool:
        """Return whether the exit points' clocks were synced since the first call for this connection or session."""
        if mover.sync_ticket is None:
            mover.sync_ticket = self._clocks.request()
        return self._clocks.has(mover.sync_ticket)

    def relocate(self, connection: Connection, slot: int, state: bytes = b"") -> Will | None:
        """Let a quiet connection continue at another connection point. Return the result of `Wills.leave`."""
        session = connection.session
        assert session is not None, "a move before the login"
        will = self.wills.leave(connection, session, STEP_MS // 1000)
        if session.durable is None:
            self._counters["clients_moved"] += 1
            self._leavers.session_moved(session, connection.endpoint.mqtt)
        self._intake.report_acknowledged(session)
        unsent_from = 0 if session.durable is None else session.durable.progress.unsent_from
        connection.is_relocating = True
        self._connections.remove(connection, "moved", f"continues at connection point {slot}")
        connection.endpoint.send(Relocate(slot, state, unsent_from))
        return will

    def disconnect(self, connection: Connection) -> None:
        """Make an MQTT client reconnect, and hold its will meanwhile."""
        self._counters["clients_disconnected_to_move"] += 1
        self.wills.hold(connection)
        protocol, session = connection.endpoint.mqtt, connection.session
        if session is not None and session.durable is None:  # first, because what passes to a group is not dropped
            self._leavers.session_ended(session, "disconnected", protocol)
        if session is not None and (unsent := backlog_of(connection)):
            count_drops(self._counters, {DROP_OLDEST: unsent})  # the policy of every MQTT subscription
            reason = f"{unsent} were still queued when it had to reconnect for a move"
            self._connections.loss_log.add(DROPPED, session.client_id, unsent, connection.address, reason)
        if (protocol is not None and protocol.login.is_in) or (session is not None and session.greeting is None):
            connection.endpoint.send(Move([]))
        self._connections.refuse(connection, Bye("redirect", "the client moves to another connection point"))
