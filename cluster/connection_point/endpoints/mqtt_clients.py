"""The endpoints of MQTT clients. `cluster/mqtt/connection.py` translates between their packets and frames.

Frames made from a client's packets are submitted at once, unless they only subscribe. A frame for the client is also
translated at once, but the resulting bytes, and any frames it triggers, are buffered until `MqttClients.flush` runs at
the end of the event. So a client gets one write per event, and the connection point is never re-entered.

A device's single reading takes a shorter path: it needs no frame in either direction (`single_readings.py`).
Likewise, a persistent session's QoS 1 notifications are sent and settled as ranges, without frames.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from cluster.config import Config
from cluster.config.mqtt_limits import mqtt_limits
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.clients.sweep import REST_MS, Sweep
from cluster.connection_point.endpoints.forwarded_clients import (
    HOME_LOST,
    ForwardedClients,
    HomeChannel,
    decode_server_frames,
)
from cluster.connection_point.endpoints.turns import Turns
from cluster.connection_point.endpoints.unread_pings import PINGRESP, UnreadPings
from cluster.connection_point.endpoints.uploads import SpoolingSender, Uploads
from cluster.connection_point.migration.moved_login import MovedLogin
from cluster.connection_point.mqtt.mqtt_sessions import MqttSessions, record_sent, unhindered_session
from cluster.connection_point.mqtt.system_topics import SystemTopics
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.endpoint import PassedEndpoint
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.traces import trace_event
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline
from cluster.messages import (
    Again,
    CatchUpClient,
    ClientConnected,
    CloseClient,
    PassClient,
    PauseClient,
    ResumeClient,
    SendClient,
    ToClient,
)
from cluster.mqtt.connection import MqttConnection, TickTime
from cluster.mqtt.link import CLOSED, MqttSettings
from cluster.mqtt.moving import StateCodec
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.plain_reading import PUBACK_BYTES, PUBACK_HEAD
from cluster.mqtt.reader import KnownTopics
from cluster.users.gate import Gate
from cluster.wire.frames import Bye, ClientFrame, Dropped, HoldWill, Move, Relocate, ServerFrame, Subscribe, Welcome
from cluster.wire.mqtt_state import LoginWill


class MovedConnection(NamedTuple):
    """What a connection needs, beside its protocol state, to continue at the connection point in `slot`."""

    slot: int
    login: MovedLogin
    session: bytes  # an encoded `CleanSession`; empty for a persistent session, and during the login


class MqttClients:
    """Creates the MQTT endpoints of a connection point, flushes them and runs their timers."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        out: Output,
        gate: Gate,
        payloads: PayloadReader,
        connections: Connections,
        turns: Turns,
        forwarded: ForwardedClients,
        sessions: MqttSessions,
        system_topics: SystemTopics,
        order: LoginOrder,
        uploads: Uploads,
    ) -> None:
        self.uploads = uploads
        self.order = order
        self.sessions = sessions
        self.clock = clock
        self.out = out
        self.gate = gate
        self.connections = connections
        self.turns = turns
        self.forwarded = forwarded
        self.system_topics = system_topics
        limits, own_limits = config.client_limits, mqtt_limits(config)
        self._settings = MqttSettings(
            packet_bytes=own_limits.packet_bytes,
            frame_bytes=limits.frame_bytes,
            publications_per_frame=limits.publications_per_frame,
            attributes=limits.attributes,
            string_bytes=limits.string_bytes,
            partial_packet_ms=own_limits.partial_packet_ms,
            where=config.mqtt.where,
            filter_suffix=config.mqtt.filter_suffix,
            keep_alive_s=config.mqtt.keep_alive_s_max or 0,
            separate_copies=tuple(config.mqtt.separate_copies),
            expiry_s_max=config.durable.expires_s_max,
            filters=config.filter_limits,
            subscriptions=limits.subscriptions,
            topic_aliases=config.mqtt.topic_aliases,
            in_flight_messages=config.mqtt.in_flight_messages,
        )
        self._topics = KnownTopics()
        self.payloads = payloads
        self.codec = StateCodec(self._settings, self._topics, payloads)
        self.arrivals: dict[MqttEndpoint, MovedConnection] = {}
        """The connections that have moved here, until they have their sessions (`arrivals.py`)."""
        self.clients: dict[int, MqttEndpoint] = {}
        """Endpoints by connection number."""
        self.pending: dict[int, MqttEndpoint] = {}
        """The endpoints that need a flush."""
        self.catching_up: dict[int, list[Callable[[], None]]] = {}
        """By connection number, the actions that wait for the answer to a CatchUpClient."""
        self.next_tick = TickTime()
        self._sweep = Sweep(self.clients)

    def endpoint(self, event: ClientConnected) -> MqttEndpoint:
        """Create the endpoint for a new socket."""
        number = event.connection
        protocol = MqttConnection(number, self._settings, self._topics, self.payloads, has_users=not self.gate.is_open)
        endpoint = self.clients[number] = MqttEndpoint(self, event, protocol)
        return endpoint

    def adopt(self, event: ClientConnected) -> None:
        """Continue a connection whose socket has been passed here."""
        protocol, arrival = self.codec.decode(event.state)
        protocol.hold(False)
        protocol.restart_timeouts(self.next_tick)
        self.arrive(event, protocol, arrival).connection.is_passable = arrival.slot == self.forwarded.membership.slot

    def arrive(self, event: ClientConnected, protocol: MqttConnection, arrival: MovedConnection) -> MqttEndpoint:
        """Give a connection a new endpoint and record, with which it waits for its session."""
        endpoint = MqttEndpoint(self, event, protocol)
        self.clients[event.connection] = self.connections.sockets[event.connection] = endpoint
        self.connections.add(endpoint.connection)
        self.arrivals[endpoint] = arrival
        self.uploads.received(endpoint, 0)  # it may have moved in the middle of a packet
        self.out.append(Again())
        return endpoint

    def caught_up(self, number: int) -> None:
        for action in self.catching_up.pop(number, ()):
            action()

    def flush(self) -> None:
        """Flush all pending endpoints, including those that become pending as a result."""
        while self.pending:
            pending, self.pending = self.pending, {}
            for number, endpoint in pending.items():
                if self.clients.get(number) is endpoint:
                    self._sweep.wake(number)
                    endpoint.flush()

    def tick(self, now_ms: int, elapsed_ms: int) -> None:
        """Run the timers of the next batch of MQTT endpoints."""
        self.next_tick.now_ms = now_ms
        self.next_tick = TickTime()
        for endpoint in self._sweep.batch(elapsed_ms):
            if endpoint.tick(now_ms):
                self._sweep.rest(endpoint.connection.number)

    def deadline_ms(self) -> Deadline:
        return self._sweep.deadline_ms(self.clock.now_ms, MqttEndpoint.deadline_ms)


class MqttEndpoint(SpoolingSender):
    """Connects one client's `MqttConnection` to its socket and to the connection point that has its session."""

    __slots__ = (
        "_has_moved", "_home", "_home_heard_ms", "_is_disconnected", "_is_paused", "_is_reading", "_link",
        "_number", "_owner", "_pings", "_protocol", "_read_ms", "_sent_goodbye", "awaits_admission", "connection",
    )  # fmt: skip

    def __init__(self, owner: MqttClients, event: ClientConnected, protocol: MqttConnection) -> None:
        self._owner = owner
        self._number = event.connection
        self._protocol = protocol
        self._link = protocol.link  # the protocol's buffers of packets, frames and log lines
        self.connection = owner.connections.new(
            event.connection, self, event.address, event.certificate_name, event.listener, event.certificate
        )
        """The client's connection record at this connection point.

        If the client is forwarded to another connection point, the record is closed, but it still holds the login.
        """
        self.connection.is_mqtt = self.connection.is_translated = True
        self.connection.is_pinned = event.is_pinned
        self._home: HomeChannel | None = None  # set while forwarding to the session's connection point (its home)
        self._home_heard_ms = 0
        self._read_ms = -1  # the `time_ms` of the latest `catch_up`
        self._is_paused = False  # the connection point wants no more frames for now
        self.awaits_admission = False
        self._pings: UnreadPings | None = None  # set while the client's bytes are held back, and shortly after
        self._is_reading = True  # whether the shell was last asked to read the socket
        self._is_disconnected = False  # the socket is closed, but received packets may remain
        self._has_moved = False  # the client was told to reconnect elsewhere
        self._sent_goodbye = False  # Goodbye was submitted, or is needless because the home has ended the connection

    def written_subscription(self, number: int) -> str | None:
        return self._protocol.written_subscription(number)

    # From the socket ----------------------------------------------------------------------------------------------

    def received(self, data: bytes) -> None:
        owner, connection = self._owner, self.connection
        owner.system_topics.bytes_received += len(data)
        if self._number in owner.uploads.spooled:
            self._protocol.heard(owner.next_tick)
            owner.uploads.divert(self._number, data)
            return
        now_us = owner.clock.time_us
        # A persistent subscriber's PUBACKs settle its queue directly, without being translated to frames.
        durable = unhindered_session(connection) if data[:2] == PUBACK_HEAD else None
        if durable is not None and (ended := self._protocol.take_pubacks(data, owner.next_tick)):
            owner.sessions.settle(durable, ended)
            if not (data := data[PUBACK_BYTES * len(ended) :]):
                return
        link = self._link
        if not link.version:  # these bytes belong to CONNECT, whose time becomes part of the connection's instance
            now_us = connection.login_us = connection.login_us or owner.order.assign(now_us)
        if self._protocol.received(data, now_us, owner.next_tick) or self._home is not None:
            owner.pending[self._number] = self
            owner.uploads.received(self, len(data))
        if self._pings is not None:
            self._pings.was_read(link.to_client, owner.clock.now_ms)
        if link.is_over:
            self.flush()  # end the session now, since the next read may be this client's new connection
        elif link.to_broker and {*map(type, link.to_broker)} == {Subscribe}:
            # Open the subscriptions after all of the round's packets are parsed, which causes fewer cache misses.
            owner.pending[self._number] = self
        elif link.to_broker and self._home is None:
            frames, link.to_broker = link.to_broker, []
            owner.turns.submit(self.connection, frames)

    def log_closed(self, reason: str) -> None:
        client_id = self.connection.client_id or self._link.client_id
        self._owner.connections.refusal_log.write_about(CLOSED, client_id, self.connection.address, reason)

    def disconnected(self) -> None:
        self._is_disconnected = True
        self._owner.uploads.socket_closed(self._number)
        self._owner.pending[self._number] = self

    def set_full(self, full: bool) -> None:
        self._protocol.hold(full)
        self._owner.pending[self._number] = self

    # Large packets ------------------------------------------------------------------------------------------------

    @property
    def announced_bytes(self) -> int:
        return 0 if self._is_disconnected else self._protocol.announced_bytes

    @property
    def missing_bytes(self) -> int:
        return max(self._protocol.missing_bytes - self._owner.uploads.spooled_bytes(self._number), 0)

    @property
    def is_ready(self) -> bool:
        return not self._is_paused and self._protocol.is_ready_for_packet

    @property
    def can_spool(self) -> bool:
        return self._protocol.login.is_in

    def unspooled(self, data: bytes) -> None:
        owner = self._owner
        self._protocol.received(data, owner.clock.time_us, owner.next_tick)
        if self._pings is not None:
            self._pings.was_read(self._link.to_client, owner.clock.now_ms)
        owner.pending[self._number] = self
        owner.uploads.received(self, len(data))

    def _admit_for_takeover(self) -> None:
        """Admit an upload with QoS 0, because its connection is about to be closed.

        With QoS 1 or 2 the client sends the packet again, and reading it for a whole fleet that reconnects would bypass
        the pool.
        """
        if self._protocol.is_in_unacknowledged_publish:
            self._owner.uploads.admit_now(self._number)

    def has_unhandled(self, size: int) -> bool:
        if self._home is not None:  # the pool here never counts the packet, and the home's covers only the window
            return self._protocol.overshoots_window(size)
        return bool(self.connection.backlog or self._link.to_broker)

    def set_awaiting(self, awaits_admission: bool) -> None:
        if awaits_admission != self.awaits_admission:
            self.awaits_admission = awaits_admission
            self._owner.connections.restart_deadlines(self.connection)
            self._owner.pending[self._number] = self

    def time_out(self, reason: str) -> None:
        self._link.end(reason)
        self._owner.pending[self._number] = self

    # From the connection point ------------------------------------------------------------------------------------

    def send(self, frame: ServerFrame) -> None:
        if self.connection.home is None:  # otherwise this is the Bye that names the home, and `close` follows
            self._translate(frame)

    def send_unacknowledged(self, payload: bytes, matches: bytes, numbers: bytes) -> bool:
        return not self._is_disconnected and self._send(self._protocol.encode_unacknowledged(payload, matches, numbers))

    def send_range(
        self, positions: range, origins: Iterable[tuple[str, int, int]], payload: bytes, numbers: bytes
    ) -> bool:
        durable = None if self._is_disconnected else unhindered_session(self.connection)
        if durable is None or (begun := self._protocol.encode_range(positions, origins, payload, numbers)) is None:
            return False
        data, sent = begun
        record_sent(durable, sent)
        return self._send(data)

    def puback(self, sequence: int) -> bytes:
        data = b"" if self._is_disconnected or self.connection.traces else self._protocol.puback(sequence)
        self._owner.system_topics.bytes_sent += len(data)
        return data

    def _send(self, data: bytes) -> bool:
        """Write to the socket. Return False if there is nothing to write, as when a fast path does not apply."""
        if not data:
            return False
        self._owner.system_topics.bytes_sent += len(data)
        # The NamedTuple constructor takes twice as long as tuple.__new__.
        self._owner.out.append(tuple.__new__(SendClient, (self._number, data)))
        return True

    def _relocate(self, slot: int, session: bytes = b"") -> None:
        """End this endpoint, and let the connection continue at a connection point, which may be this one."""
        owner, former, protocol = self._owner, self.connection, self._protocol
        if self._number in owner.uploads.spooled:  # the suspended protocol takes these bytes along
            owner.uploads.admit_now(self._number)
        self._write()  # a quiet connection has no frames that matter
        arrival = MovedConnection(slot, MovedLogin.of(former, protocol.login.hello_again()), session)
        owner.clients.pop(self._number, None)
        owner.uploads.remove(self._number)
        if self._home is None:  # the socket moves; otherwise it stays, and a forwarded client's session comes to it
            order = PassClient(self._number, slot, owner.codec.encode((protocol, arrival), protocol.payloads))
            owner.connections.sockets[self._number] = PassedEndpoint(owner.out, order)
            return
        self._home.close()
        origin = former.address, former.certificate_name, "mqtt", former.listener, former.is_pinned
        endpoint = owner.arrive(
            ClientConnected(self._number, *origin, certificate=former.certificate), protocol, arrival
        )
        endpoint.connection.is_passable = former.is_passable
        endpoint._is_reading, endpoint._is_disconnected = self._is_reading, self._is_disconnected
        if self._is_disconnected:
            del owner.connections.sockets[self._number]
            owner.uploads.remove(self._number)

    def _translate(self, frame: ServerFrame) -> None:
        if type(frame) is Relocate:
            self._protocol.handle_frame(frame)
            self._relocate(frame.slot, frame.session)
            return
        self._link.now_us = self._owner.clock.time_us
        if type(frame) is Welcome and not self._protocol.login.is_in:
            self._protocol.check_will(
                partial(self.connection.permission.published, payloads=self._owner.payloads, is_mqtt=True)
            )
        elif type(frame) is Move:
            self._has_moved = True
        elif type(frame) is Dropped and frame.reason not in ("closed", "incomplete"):
            client_id = self.connection.client_id or self._link.client_id
            self._owner.connections.loss_log.add_overflow(client_id, frame.notifications, self.connection.address)
        self._protocol.handle_frame(frame)
        self._owner.pending[self._number] = self

    def close(self) -> None:
        """Close the socket, or pass or forward it if the login has found the session at another connection point."""
        owner, home, hello = self._owner, self.connection.home, self._protocol.login.hello
        if home is None or hello is None or self._link.is_over:
            self._close_socket()
            return
        if self.connection.is_passable and not self._is_disconnected and owner.forwarded.membership.is_beside(home):
            self._relocate(home)
            return
        self._home = HomeChannel(owner.forwarded, self, home)
        self._home_heard_ms = owner.clock.now_ms
        self._home.send([hello], opens=True, will=self.will)
        self.set_paused(False)

    def catch_up(self, time_ms: int) -> None:
        if time_ms > self._read_ms:
            self._read_ms = time_ms
            self.after_reading(lambda: None)

    def after_reading(self, action: Callable[[], None]) -> None:
        self._admit_for_takeover()
        if self._is_disconnected:
            action()
        else:
            self._owner.catching_up.setdefault(self._number, []).append(action)
            self._owner.out.append(CatchUpClient(self._number))

    def set_paused(self, paused: bool) -> None:
        self._is_paused = paused
        self._owner.pending[self._number] = self

    def connection_ended(self) -> None:
        if self._is_disconnected and self.connection.home is None:  # otherwise its packets have yet to be forwarded
            self._owner.clients.pop(self._number, None)

    @property
    def will(self) -> LoginWill:
        return self._protocol.login.will

    @property
    def mqtt(self) -> MqttConnection:
        return self._protocol

    @property
    def is_ending(self) -> bool:
        return self._is_disconnected or self._link.is_over or self._protocol.is_leaving

    @property
    def discards_durable_session(self) -> bool:
        return not self._protocol.login.is_persistent

    @property
    def has_only_connect(self) -> bool:
        return self._protocol.has_only_connect

    @property
    def is_abandoned(self) -> bool:
        return (self._is_disconnected or self.connection.has_left) and self.has_only_connect

    @property
    def has_unsubmitted(self) -> bool:
        return self._protocol.waits_to_publish or bool(self._link.to_broker) or self._number in self._owner.catching_up

    def received_from_home(self, message: ToClient) -> None:
        """Handle the frames for this client from the connection point that stores its session."""
        self._home_heard_ms = self._owner.clock.now_ms
        for frame in decode_server_frames(message.data) if message.data else ():
            self._translate(frame)
        if message.ended:
            self.lose_home("the link to the connection point with this session was interrupted")
            self._sent_goodbye = True

    def move(self, addresses: list[str]) -> None:
        if not self.is_ending:
            self._link.to_broker.append(HoldWill())
        self._translate(Move(addresses))

    def lose_home(self, reason: str) -> None:
        if not self._link.is_over:
            self._link.log(CLOSED, reason)
            if not self._protocol.login.is_in:
                self._owner.connections.forwarding_failed()
            self._translate(Bye("unavailable", reason))

    # Flushing and timers ------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write the buffered packets, submit the buffered frames, and end the connection if it is finished."""
        owner, protocol = self._owner, self._protocol
        frames = self._write()
        is_drained = False  # the socket is closed, and none of its packets remains to be published
        if self._link.is_over and self.connection.session is None and self._home is None:
            owner.connections.refuse(self.connection, Bye("malformed", "an invalid CONNECT"), is_logged=True)
            return
        if self._link.is_over and not self._sent_goodbye:
            self._sent_goodbye = True
            frames.append(protocol.login.goodbye())
        elif self._is_disconnected and not protocol.waits_to_publish and self._number not in owner.uploads.spooled:
            is_drained = True
        if self._home is not None:
            if frames or is_drained:
                self._home.send(frames, ended=is_drained)
            if is_drained or self._sent_goodbye:
                self._close_socket()
        elif frames:
            owner.turns.submit(self.connection, frames)
            if self._is_disconnected:  # a further flush, without frames, ends the connection
                owner.pending[self._number] = self
        elif is_drained:
            owner.turns.disconnected(self.connection)
        if self._number in owner.catching_up:
            self._admit_for_takeover()
        if self.awaits_admission:  # the frames from the broker may have brought credit
            owner.uploads.request(self._number)
        is_reading = not (self._is_paused or self.awaits_admission or protocol.is_behind)
        if is_reading != self._is_reading and not self._is_disconnected:
            self._is_reading = is_reading
            owner.out.append(ResumeClient(self._number) if is_reading else PauseClient(self._number))

    def _write(self) -> list[ClientFrame]:
        """Write the buffered packets to the socket and lines to the log, and return the buffered frames."""
        link = self._link
        if link.to_log and (link.is_over or self._protocol.login.is_in):  # the login determines the client's name
            log, client_id = self._owner.connections.refusal_log, self.connection.client_id or link.client_id
            for outcome, reason in link.to_log:
                log.write_about(outcome, client_id, self.connection.address, reason)
                trace_event(self.connection, "warning", f"{outcome}: {reason}")
                if outcome == CLOSED:
                    self.connection.abort_reason = reason
            link.to_log.clear()
        frames, pieces = self._protocol.take()
        for piece in () if self._is_disconnected else pieces:
            self._send(piece)
        return frames

    def _close_socket(self) -> None:
        self._write()
        if not self._is_disconnected:
            self._is_disconnected = True
            self._owner.out.append(CloseClient(self._number, self._has_moved))
        if self._home is not None:
            self._home.close()
        self._owner.uploads.remove(self._number)
        self._owner.clients.pop(self._number, None)
        self._owner.connections.sockets.pop(self._number, None)

    def stalled(self, stalled_ms: int) -> None:
        self._protocol.stalled(stalled_ms)
        self._home_heard_ms += stalled_ms

    def tick(self, now_ms: int) -> bool:
        """Check the timeouts and the window, and send the `$SYS` metrics that are due.

        Returns whether the client is idle, in which case the caller may skip it for a while.
        """
        owner, protocol, link = self._owner, self._protocol, self._link
        is_read = self._is_reading and not self._is_disconnected
        protocol.tick(now_ms, is_read=is_read, unread_ms=owner.clock.unread_us // 1000)
        is_held_back = not self._is_reading or self._number in owner.connections.held_back
        if is_held_back and self.connection.full_ms is None:
            self._answer_unread_ping(now_ms)
        elif self._pings is not None and self._pings.is_over(now_ms):
            self._pings = None
        if self.awaits_admission and self._home is not None:
            self._home.report_unread()
        if link.wants_metrics:
            values = owner.system_topics.current()
            login = self.connection
            permission = owner.gate.permission(login.permission.user, login.guest, login.client_name)
            if values is not None and permission is not None:
                protocol.send_metrics(values, permission.admits)
        if self._home is not None and now_ms - self._home_heard_ms > owner.connections.silence_ms:
            self.lose_home(HOME_LOST)
        session, is_watched = self.connection.session, link.wants_metrics
        if session is not None and session.subscriptions.held:  # most devices only publish
            has_backlog = session.queue.queued > 0 and not session.queue.has_credit()
            is_prompt = session.lag is not None and session.queue.is_prompt  # the broker is the limit, not the window
            is_watched |= is_prompt or protocol.watch_window(now_ms, has_backlog=has_backlog)
        if link.is_over or link.to_client or (is_watched and link.to_log):
            owner.pending[self._number] = self
        is_watched |= is_held_back or self._pings is not None
        return not is_watched and self._home is None and protocol.has_no_deadline(now_ms + REST_MS)

    def deadline_ms(self) -> Deadline:
        is_held_back = not self._is_reading or self._number in self._owner.connections.held_back
        if is_held_back or self._pings is not None or self.awaits_admission:
            return SOON
        return min(
            self._protocol.deadline_ms(),
            self._owner.system_topics.deadline_ms() if self._link.wants_metrics else NO_DEADLINE,
            NO_DEADLINE if self._home is None else self._home_heard_ms + self._owner.connections.silence_ms + 1,
        )

    def _answer_unread_ping(self, now_ms: int) -> None:
        login = self._protocol.login
        if not login.is_in or login.is_outdated or login.connect is None or self._is_disconnected or self._link.is_over:
            return
        if self._pings is None and login.connect.keep_alive:
            self._pings = UnreadPings(login.connect.keep_alive, self._link.version, now_ms)
        if self._pings is not None and self._pings.held_back(now_ms):
            self._send(PINGRESP)
