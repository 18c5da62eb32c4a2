"""Forwards a client's frames to its home: the other connection point that stores the client's durable session.

MQTT cannot redirect a client, and with shared ports a connection point has no address of its own to redirect an SDK
client to. So the connection point that has the socket relays frames in both directions (`messages/forwarded.py`). The
home authenticates the client again, and treats it like any other client, under a negative connection number.
A plain socket is passed to a home on the same machine instead, and an MQTT client's session soon follows its socket.

Backpressure works as on a socket. The home acknowledges an SDK client's bytes only while it would read that client's
socket, and the forwarder stops reading at WINDOW_BYTES unacknowledged bytes. The forwarder also reports when the client
stops reading. An MQTT client needs neither, because the forwarder makes its frames and keeps them within its credit.

The forwarder also sends an SDK client's frequent pings. From the home, each would occupy three processes, and none
would arrive during a recovery, so that the client would reconnect. The home pings only at the heartbeat interval.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.sweep import PASS_MS, Sweep
from cluster.connection_point.endpoints.turns import Turns
from cluster.connection_point.endpoints.uploads import Uploads
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.endpoint import ClientEndpoint
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Connection
from cluster.helpers.deadlines import Deadline, next_multiple
from cluster.messages import CONNECTION_POINT, ClientCertificate, FromClient, Peer, ToClient
from cluster.mqtt.connection import MqttConnection
from cluster.view import View
from cluster.wire.codec import encode_frame
from cluster.wire.frames import ClientFrame, Ping, Relocate, ServerFrame
from cluster.wire.mqtt_state import LoginWill

WINDOW_BYTES = 512 << 10
"""Maximum bytes of one SDK client that its home has not acknowledged, apart from the last read of the socket."""
UNREAD_REPORT_MS = 500
HOME_LOST = "the connection point with this session does not respond"

_encode = msgspec.msgpack.Encoder().encode
_decode_client_frames = msgspec.msgpack.Decoder(list[ClientFrame]).decode
_decode_will = msgspec.msgpack.Decoder(LoginWill).decode
_decode_bodies = msgspec.msgpack.Decoder(list[bytes]).decode
decode_server_frames = msgspec.msgpack.Decoder(list[ServerFrame]).decode


class ForwardedSocket(Protocol):
    """The endpoint of a client whose socket is at this connection point, and whose session is at another."""

    connection: Connection

    @property
    def mqtt(self) -> MqttConnection | None: ...

    def received_from_home(self, message: ToClient) -> None: ...

    def after_reading(self, action: Callable[[], None]) -> None: ...

    def lose_home(self, reason: str) -> None:
        """Disconnect the client, because the connection point with its session is gone."""

    def move(self, addresses: list[str]) -> None:
        """Make the client reconnect, because this connection point is leaving."""


class ForwardedClients:
    """Relays clients between the connection point with their socket and the one with their session."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        channel: PeerChannel,
        connections: Connections,
        turns: Turns,
        wills: Wills,
        uploads: Uploads,
    ) -> None:
        self.clock = clock
        self.membership = membership
        self.channel = channel
        self._connections = connections
        self._turns = turns
        self._wills = wills
        self._uploads = uploads
        self._last_number = -1  # never used, because HomeFound confirms a move with this number
        self._checked: View | None = None  # the view that `_check_view` has last handled
        self._is_serving = False
        self._early: list[tuple[int, FromClient]] = []
        """Messages that arrived before this connection point was serving, each with its sender's slot."""
        self.endpoints: dict[tuple[int, int], ForwardedEndpoint] = {}
        """Clients forwarded to this connection point, by the sender's slot and its connection number."""
        self.messages = 0  # how many have been relayed from or to the MQTT clients among those
        self.homes: dict[int, HomeChannel] = {}
        """The links of the clients that this connection point forwards, by connection number."""
        self.timers: dict[int, Callable[[], None]] = {}
        """For each SDK client in `homes`, the function to call once per ping interval."""
        self._sweep = Sweep(self.timers, min(PASS_MS, connections.ping_ms))
        channel.on_restart.append(self._disconnect_all)

    def new_number(self) -> int:
        """Return a number for a connection that has no socket here."""
        self._last_number -= 1
        return self._last_number

    def serve(self) -> None:
        """Start accepting forwarded clients. Until the users are known, a login would be granted every permission."""
        self._is_serving = True
        early, self._early = self._early, []
        for sender, message in early:
            self._from_client(sender, message)

    def has_expiring_subscribers(self) -> bool:
        """Return whether `leave` would end the subscriptions of an MQTT client with a session expiry of 0."""
        protocols = (home.client.mqtt for home in self.homes.values())
        return any(
            one and one.login.is_in and one.login.goodbye().end_session and one.subscriptions() for one in protocols
        )

    def leave(self, addresses: list[str]) -> None:
        """Make all clients that this connection point forwards reconnect elsewhere."""
        for home in list(self.homes.values()):
            home.client.move(addresses)

    def tick(self, elapsed_ms: int) -> None:
        self._check_view()
        for timer in self._sweep.batch(elapsed_ms):
            timer()

    def deadline_ms(self) -> Deadline:
        ping_due_ms = next_multiple(self.clock.now_ms, self._connections.ping_ms)
        return self._sweep.deadline_ms(self.clock.now_ms, lambda _: ping_due_ms)

    def _check_view(self) -> None:
        """End the forwarded connections whose other connection point has been replaced or removed."""
        view = self.membership.view
        if view is self._checked or view is None:
            return
        self._checked = view
        for home in list(self.homes.values()):
            if home.is_replaced:
                home.client.lose_home(HOME_LOST)
        for slot in sorted({slot for slot, _ in self.endpoints} - self.membership.known_slots):
            self._disconnect_all(slot)

    def _disconnect_all(self, slot: int) -> None:
        self._early = [(sender, message) for sender, message in self._early if sender != slot]
        for key in [(sender, number) for sender, number in self.endpoints if sender == slot]:
            self._wills.hold(connection := self.endpoints.pop(key).connection)  # its device is probably alive
            self._turns.disconnected(connection)

    def incarnation(self, slot: int) -> int:
        """Return a connection point's process generation (incarnation), or 0 if it is not a cluster member."""
        member = None if self.membership.view is None else self.membership.view.member(Peer(CONNECTION_POINT, slot))
        return 0 if member is None else member.incarnation

    def received(self, sender: int, message: FromClient | ToClient) -> None:
        """Handle a message from another connection point about a forwarded client."""
        if isinstance(message, ToClient):
            home = self.homes.get(message.client)
            if message.is_barrier:
                echo = partial(self.channel.send, sender, FromClient(message.client, b"", is_barrier=True))
                if home is None:
                    echo()
                else:
                    home.client.after_reading(echo)
            elif message.is_awaited:
                self._uploads.admit_now(message.client)
            elif home is not None and home.slot == sender:
                home.client.received_from_home(message)
        elif self._is_serving:
            self._from_client(sender, message)
        else:
            self._early.append((sender, message))

    def _from_client(self, sender: int, message: FromClient) -> None:
        key = sender, message.client
        if message.identity is not None:  # only a client's first message has it
            kind = ForwardedSdkEndpoint if message.is_sdk else ForwardedEndpoint
            self.endpoints[key] = kind(self, self._connections, self.new_number(), key, message.identity)
            self.endpoints[key].connection.login_us = message.login_us
            self._connections.accept(self.endpoints[key].connection)
        endpoint = self.endpoints.get(key)
        if endpoint is None:
            return  # the connection has already ended here
        if message.is_barrier:
            endpoint.barriers -= 1
        elif message.is_unread:
            self._connections.restart_deadlines(endpoint.connection)
            if self._uploads.is_awaited(endpoint.connection):
                self.channel.send(sender, ToClient(message.client, b"", is_awaited=True))
        elif message.is_full is None:  # it has frames, and is no report on the write buffer
            self.messages += endpoint.IS_MQTT
            endpoint.connection.has_busy_forwarder = message.is_busy
            endpoint.submit(message, self._turns)
        else:
            self._connections.full(endpoint.connection.number, message.is_full)
        if message.ended:
            self.endpoints.pop(key, None)
            self._turns.disconnected(endpoint.connection)


class ForwardedEndpoint(ClientEndpoint):
    """The endpoint, at the connection point that stores the session, of an MQTT client connected elsewhere."""

    IS_MQTT = True

    def __init__(
        self,
        owner: ForwardedClients,
        connections: Connections,
        number: int,
        key: tuple[int, int],
        identity: tuple[str, str, str, ClientCertificate | None],
    ) -> None:
        self._owner = owner
        self._key = key
        self._forwarder, self._remote_number = key  # the forwarder's slot, and the connection's number there
        self.connection = connections.new(number, self, *identity)
        self.connection.is_mqtt, self.connection.forwarded_by = self.IS_MQTT, self._forwarder
        # A barrier is a message that the forwarder echoes. The echo proves that all earlier frames have arrived.
        self.barriers = 0  # those not yet echoed
        self._barrier_ms = -1  # the `time_ms` of the latest barrier; -1 before the first
        self._will = LoginWill()
        self._is_starting = False
        """Whether only the Hello has been forwarded. Packets sent before CONNACK come with the next frames."""

    @property
    def will(self) -> LoginWill:
        return self._will

    @property
    def has_unsubmitted(self) -> bool:
        return self._is_starting or self.barriers > 0

    def catch_up(self, time_ms: int) -> None:
        if time_ms > self._barrier_ms:
            self.barriers, self._barrier_ms = self.barriers + 1, time_ms
            self._owner.channel.send(self._forwarder, ToClient(self._remote_number, b"", is_barrier=True))

    def submit(self, message: FromClient, turns: Turns) -> None:
        self._is_starting = message.identity is not None
        if message.will:
            self._will = _decode_will(message.will)
        turns.submit(self.connection, _decode_client_frames(message.data))

    def send(self, frame: ServerFrame) -> None:
        if self.connection.home is not None:
            # This is the Bye of a login whose session has moved on. The forwarder looks for the session again.
            frame = Relocate(self._forwarder)
        self._relay(_encode([frame]))
        if type(frame) is Relocate:
            self._owner.endpoints.pop(self._key, None)

    def close(self) -> None:
        self._relay(b"", ended=True)
        self._owner.endpoints.pop(self._key, None)

    def _relay(self, data: bytes, *, ended: bool = False, taken: int = 0) -> None:
        if self._owner.endpoints.get(self._key) is self:
            self._owner.messages += self.IS_MQTT
            self._owner.channel.send(self._forwarder, ToClient(self._remote_number, data, ended, taken))


class ForwardedSdkEndpoint(ForwardedEndpoint):
    """The endpoint, at the connection point that stores the session, of an SDK client connected elsewhere."""

    IS_MQTT = False
    is_pinged_often = True
    _unacknowledged = 0  # bytes received from the forwarder since the last acknowledgement

    def submit(self, message: FromClient, turns: Turns) -> None:
        self._unacknowledged += len(message.data)
        turns.submit(self.connection, _decode_bodies(message.data))
        self.set_paused(self.connection.paused)  # acknowledges the bytes, unless the client is paused

    def send(self, frame: ServerFrame) -> None:
        if type(frame) is Ping:
            self.is_pinged_often = False  # the forwarder takes over after the first Ping
        self._relay(encode_frame(frame))

    def set_paused(self, paused: bool) -> None:
        if not paused and self._unacknowledged >= WINDOW_BYTES // 4:
            self._relay(b"", taken=self._unacknowledged)
            self._unacknowledged = 0


class HomeChannel:
    """The link from the connection point with a client's socket to the one that stores the client's session."""

    def __init__(self, owner: ForwardedClients, client: ForwardedSocket, slot: int) -> None:
        self._owner = owner
        self.client = client
        """The client's endpoint. `close` deletes this attribute, because the endpoint also refers to the link."""
        self._connection = client.connection
        self.slot = slot
        self._incarnation = owner.incarnation(slot)
        self._reported_ms = 0  # the time of the latest `report_unread`
        owner.homes[client.connection.number] = self

    @property
    def is_replaced(self) -> bool:
        """Whether the process that had the session when forwarding began is no longer a cluster member."""
        return self._incarnation != self._owner.incarnation(self.slot)

    def send(
        self,
        frames: Sequence[ClientFrame | bytes],
        *,
        opens: bool = False,
        ended: bool = False,
        will: LoginWill | None = None,
    ) -> int:
        """Forward an MQTT client's frames or an SDK client's encoded frames, and return the size of the message."""
        connection, data = self._connection, _encode(frames)
        origin = connection.address, connection.certificate_name, connection.listener, connection.certificate
        identity = origin if opens else None
        login_us = connection.login_us if opens else 0
        is_sdk, is_busy = not connection.is_mqtt, self._owner.clock.is_busy
        encoded = b"" if will is None else _encode(will)
        message = FromClient(
            connection.number, data, ended, identity, is_sdk, login_us=login_us, is_busy=is_busy, will=encoded
        )
        self._owner.channel.send(self.slot, message)
        return len(data)

    def set_full(self, full: bool) -> None:
        """Report that the write buffer of the client's socket has filled up or drained."""
        self._owner.channel.send(self.slot, FromClient(self._connection.number, b"", is_full=full))

    def report_unread(self) -> None:
        """Report that the client's bytes are held back here. Call this regularly for as long as that lasts."""
        if (now_ms := self._owner.clock.now_ms) - self._reported_ms >= UNREAD_REPORT_MS:
            self._reported_ms = now_ms
            self._owner.channel.send(self.slot, FromClient(self._connection.number, b"", is_unread=True))

    def close(self) -> None:
        self._owner.timers.pop(self._connection.number, None)
        if self._owner.homes.pop(self._connection.number, None) is not None:
            del self.client
