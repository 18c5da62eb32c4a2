"""What the parts of one client's translation share: what goes to either side, and what both have agreed on."""

from __future__ import annotations

import msgspec

from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import NO_PROPERTIES, DisconnectPacket, Packet, PingreqPacket, PingrespPacket, Properties
from cluster.mqtt.reasons import Reason
from cluster.wire.frames import ClientFrame

RECEIVE_MAXIMUM = 20
"""Publications of QoS 1 and 2 that a client may have underway."""
TOPIC_ALIASES = 10
"""How many topics a client may give a number."""
PACKET_BYTES = 2_000_000
"""How long a packet may be, where frames may be long enough."""


class MqttSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What a connection point lets its MQTT clients do; most of it as in `client_limits`.

    where: the first topic level that announces a filter on the content; "" for none.
    kept_s: how long a session may be kept without a connection.
    keep_alive_s: the longest keep-alive of a client of MQTT 5; 0 for any.
    separate_copies: patterns of client ids; see `Link`.
    """

    frame_bytes: int = 1 << 20
    publications_per_frame: int = 8192
    attributes: int = 256
    string_bytes: int = 65_536
    partial_packet_ms: int = 30_000
    where: str = "where"
    expiry_s_max: int = 30 * 86_400
    keep_alive_s: int = 0
    separate_copies: tuple[str, ...] = ()
    filters: FilterLimits = DEFAULT_LIMITS

    @property
    def publication_bytes(self) -> int:
        """How long a publication may be, packed, so that its frame is not too long."""
        return self.frame_bytes - 2048

    @property
    def packet_bytes(self) -> int:
        """How long a packet may be. A payload that is no UTF-8 takes a third more in a publication."""
        return max(min(PACKET_BYTES, self.publication_bytes * 3 // 4), 1024)


class MqttLink:
    """One client's link.

    version:   of MQTT. client_id: under which others know the client.
    now_us:    microseconds since 1970.
    to_broker: frames for the connection point; to_client: bytes for the client. Whoever carries them takes them out.
    is_over:   the translation has ended the connection; nothing more is read or written.
    limit:     the longest packet that the client takes; 0 for any.
    explains:  the client wants to know in words what was wrong.
    wants_figures: it may have a subscription below $SYS.
    separate_copies: it gets a PUBLISH for each matching subscription that has an identifier.
    """

    def __init__(self) -> None:
        self.version = 0
        self.client_id = ""
        self.now_us = 0
        self.to_broker: list[ClientFrame] = []
        self.to_client: list[bytes] = []
        self.is_over = False
        self.limit = 0
        self.explains = True
        self.wants_metrics = self.separate_copies = False
        self._requests = 0

    def write(self, packet: Packet) -> bool:
        """Have a packet written; return False if the client can't take one of this length.

        A reason string that makes it too long is left out [3.4.2-2, 3.9.2-1].
        """
        data = encode(packet, self.version or 5)
        if self.limit and len(data) > self.limit and not isinstance(packet, PingreqPacket | PingrespPacket):
            properties = msgspec.structs.replace(packet.properties, reason_string=None)
            data = encode(msgspec.structs.replace(packet, properties=properties), self.version or 5)
        if self.limit and len(data) > self.limit:
            return False
        self.to_client.append(data)
        return True

    def new_request(self) -> int:
        """Return the number of a new request to the connection point."""
        self._requests += 1
        return self._requests

    def explained(self, text: str) -> Properties:
        """Return the properties that say in words what was wrong."""
        if self.version < 5 or not self.explains or not text:
            return NO_PROPERTIES
        return Properties(reason_string=text[:1000])

    def end(self, reason: Reason, text: str = "") -> None:
        """End the connection, and tell a client of MQTT 5 why."""
        if not self.is_over:
            if self.version == 5:
                self.write(DisconnectPacket(reason, self.explained(text)))
            self.is_over = True
