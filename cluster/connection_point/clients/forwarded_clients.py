"""Forwards an MQTT client's frames to its home: the other connection point that stores its durable session.

MQTT cannot redirect a client, so the connection point that has the socket relays frames in both directions
(`messages/forwarded.py`). The home treats the client like any other, under a negative connection number.
"""

from __future__ import annotations

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.endpoint import ClientEndpoint
from cluster.connection_point.clients.turns import Turns
from cluster.connection_point.records import Connection
from cluster.connection_point.state.membership import Membership
from cluster.messages import CONNECTION_POINT, FromClient, Peer, ToClient
from cluster.wire.frames import ClientFrame, ServerFrame

_encode = msgspec.msgpack.Encoder().encode
_decode_client_frames = msgspec.msgpack.Decoder(list[ClientFrame]).decode
_decode_server_frames = msgspec.msgpack.Decoder(list[ServerFrame]).decode


class ForwardedClients:
    """Relays MQTT clients between the connection point with their socket and the one with their session."""

    def __init__(self, membership: Membership, channel: PeerChannel, connections: Connections, turns: Turns) -> None:
        self._membership = membership
        self.channel = channel
        self._connections = connections
        self._turns = turns
        self._last_number = 0
        self.endpoints: dict[tuple[int, int], ForwardedEndpoint] = {}
        """Clients forwarded to this connection point, by the sender's slot and its connection number."""
        channel.on_restart.append(self._disconnect_all)

    def _disconnect_all(self, slot: int) -> None:
        for key in [key for key in self.endpoints if key[0] == slot]:
            self._turns.disconnected(self.endpoints.pop(key).connection)

    def incarnation(self, slot: int) -> int:
        """Return a connection point's process generation (incarnation), or 0 if it is not a cluster member."""
        member = None if self._membership.view is None else self._membership.view.member(Peer(CONNECTION_POINT, slot))
        return 0 if member is None else member.incarnation

    def received(self, sender: int, message: FromClient) -> None:
        """Handle frames that another connection point has forwarded for one of its clients."""
        key = sender, message.client
        if message.identity is not None:
            self._last_number -= 1
            self.endpoints[key] = ForwardedEndpoint(self, self._connections, self._last_number, key, message.identity)
            self._connections.accept(self.endpoints[key].connection)
        endpoint = self.endpoints.get(key)
        if endpoint is None:
            return  # the connection has already ended here
        endpoint.is_starting = message.identity is not None
        self._turns.submit(endpoint.connection, _decode_client_frames(message.data))
        if message.ended:
            self.endpoints.pop(key, None)
            self._turns.disconnected(endpoint.connection)


class ForwardedEndpoint(ClientEndpoint):
    """The endpoint, at the connection point that stores the session, of an MQTT client connected elsewhere."""

    def __init__(
        self,
        owner: ForwardedClients,
        connections: Connections,
        number: int,
        key: tuple[int, int],
        identity: tuple[str, str, str],
    ) -> None:
        self._owner = owner
        self._key = key
        self.connection = connections.new(number, self, *identity)
        self.connection.is_mqtt = True
        self.is_starting = True
        """Whether only the client's login frame (Hello) has been forwarded so far.

        Any packets that the client sent before CONNACK come with the next frames.
        """

    @property
    def has_unsubmitted(self) -> bool:
        return self.is_starting

    def send(self, frame: ServerFrame) -> None:
        self._relay([frame], ended=False)

    def close(self) -> None:
        self._relay([], ended=True)
        self._owner.endpoints.pop(self._key, None)

    def _relay(self, frames: list[ServerFrame], *, ended: bool) -> None:
        if self._owner.endpoints.get(self._key) is self:
            slot, number = self._key
            self._owner.channel.send(slot, ToClient(number, _encode(frames), ended))


class HomeChannel:
    """The link from the connection point with an MQTT client's socket to the one that stores its session."""

    def __init__(self, owner: ForwardedClients, connection: Connection, slot: int, now_ms: int) -> None:
        self._owner = owner
        self._connection = connection
        self._slot = slot
        self._incarnation = owner.incarnation(slot)
        self._heard_ms = now_ms

    def send(self, frames: list[ClientFrame], *, opens: bool = False, ended: bool = False) -> None:
        """Forward the client's frames to the connection point that stores its session."""
        connection = self._connection
        identity = (connection.address, connection.certificate_name, connection.listener) if opens else None
        self._owner.channel.send(self._slot, FromClient(connection.number, _encode(frames), ended, identity))

    def receive(self, message: ToClient, now_ms: int) -> list[ServerFrame]:
        """Return the frames in a message from the connection point that stores the client's session."""
        self._heard_ms = now_ms
        return _decode_server_frames(message.data)

    def is_lost(self, now_ms: int, timeout_ms: int) -> bool:
        """Return whether the session's connection point has died, or has been silent for longer than the timeout."""
        self._heard_ms = self._heard_ms or now_ms  # the clock is 0 before the first Tick
        return self._incarnation != self._owner.incarnation(self._slot) or now_ms - self._heard_ms > timeout_ms
