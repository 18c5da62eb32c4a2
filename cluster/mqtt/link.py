"""The state that the parts of one MQTT connection share: output buffers and negotiated settings."""

from typing import Literal

import msgspec

from cluster.helpers.empty import NO_LIST
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import NO_PROPERTIES, DisconnectPacket, Packet, PingreqPacket, PingrespPacket, Properties
from cluster.mqtt.reasons import Reason
from cluster.wire.frames import ClientFrame

RECEIVE_MAXIMUM = 20
"""The Receive Maximum that CONNACK announces.

It is not enforced, because MQTT.js and other clients ignore it, and the publish window already bounds a client's
unacknowledged messages.
"""
TOPIC_ALIASES = 10
"""The number of topic aliases that a client may define even if CONNACK has offered fewer."""
ENCODING_BYTES = 8192
"""The bytes allowed for overhead when an MQTT message is encoded as a publication.

The overhead is the names of the attributes that carry the payload and its properties.
"""

CLOSED = "connection closed"
"""The outcome in the log when the broker ends a connection."""


class MqttSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and options for MQTT clients. Most come from the configuration's `client_limits`."""

    packet_bytes: int = 3_000_000
    """Maximum size of a packet from a client."""
    frame_bytes: int = 1 << 20
    """Maximum size of a batch of publications. A single publication may be larger."""
    publications_per_frame: int = 8192
    attributes: int = 256  # the maximum per publication
    string_bytes: int = 65_536  # the maximum size of one string attribute
    partial_packet_ms: int = 60_000
    """How long a client may send nothing in the middle of a packet."""
    filter_suffix: bool | Literal["both"] = "both"
    """Whether `?` in a topic filter can start a content filter. With "both", it is also part of the topic."""
    where: str = "where"
    """The keyword that starts a topic filter with a content filter, as in `where/FILTER/TOPICS`; "" disables it."""
    expiry_s_max: int = 30 * 86_400
    """Maximum session expiry interval."""
    keep_alive_s: int = 0
    """Maximum keep-alive for MQTT 5 clients; 0 for no limit."""
    separate_copies: tuple[str, ...] = ()
    """Patterns of client ids that get a separate PUBLISH for each matching subscription with an identifier."""
    filters: FilterLimits = DEFAULT_LIMITS
    subscriptions: int = 0
    """How many subscriptions a client may have, which the connection point enforces."""
    topic_aliases: int = 0
    """The Topic Alias Maximum that CONNACK announces."""
    in_flight_messages: int = 1000
    """Maximum unacknowledged QoS 1 and 2 messages sent to a client."""

    @property
    def publication_bytes(self) -> int:
        """Maximum size of an encoded publication. A binary payload grows by a third, since it is stored as base64."""
        return self.packet_bytes * 4 // 3 + ENCODING_BYTES


class MqttLink:
    """The output buffers and negotiated settings of one MQTT connection."""

    __slots__ = (
        "_requests", "client_id", "explains", "is_bridge", "is_over", "limit", "now_us", "separate_copies", "to_broker",
        "to_client", "to_log", "version", "wants_metrics",
    )  # fmt: skip

    def __init__(self) -> None:
        self.version = 0  # 3, 4 or 5 as in `packets.py`; 0 before CONNECT
        self.client_id = ""
        self.now_us = 0
        """The current time in microseconds since 1970."""
        self.to_broker: list[ClientFrame] = []
        self.to_client: list[bytes] = []
        self.is_over = False
        """The connection has ended at the MQTT level; no more packets are read or written."""
        self.limit = 0
        """The client's Maximum Packet Size; 0 for no limit."""
        self.explains = True
        """The client accepts reason strings (Request Problem Information)."""
        self.wants_metrics = False  # whether the client subscribes to `$SYS` topics
        self.separate_copies = False  # whether the client id matches `MqttSettings.separate_copies`
        self.is_bridge = False
        """The client is another broker, which needs No Local and Retain As Published on all subscriptions."""
        self.to_log: list[tuple[str, str]] = NO_LIST
        """Lines for the operator's log, as (what happened, reason)."""
        self._requests = 0

    def write(self, packet: Packet) -> bool:
        """Buffer a packet for the client. Return False if it exceeds the client's Maximum Packet Size.

        The reason string is dropped if that makes the packet fit [3.4.2-2, 3.9.2-1].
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
        """Allocate a number for a request to the connection point."""
        self._requests += 1
        return self._requests

    def explained(self, text: str) -> Properties:
        """Return properties with `text` as the reason string, if the client accepts one."""
        if self.version < 5 or not self.explains or not text:
            return NO_PROPERTIES
        return Properties(reason_string=text[:1000])

    def log(self, outcome: str, reason: str) -> None:
        """Buffer a line for the operator's log, since a client before MQTT 5 cannot be sent a reason."""
        self.to_log = self.to_log or []
        self.to_log.append((outcome, reason))

    def end(self, text: str) -> None:
        """End the connection of a client that should return, and log why."""
        if not self.is_over:
            self.log(CLOSED, text)
            self.is_over = True

    def disconnect(self, reason: Reason, text: str = "") -> None:
        """End the connection for a lasting reason that is already logged, with a DISCONNECT in MQTT 5.

        libmosquitto never reconnects after that packet, whatever its reason code.
        """
        if not self.is_over:
            if self.version == 5:
                self.write(DisconnectPacket(reason, self.explained(text)))
            self.is_over = True
