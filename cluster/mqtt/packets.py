"""The fifteen packet types of MQTT 3.1.1 and 5, as immutable values.

`version` is 3 (MQTT 3.1), 4 (3.1.1) or 5. Before version 5, `properties` is always NO_PROPERTIES, and `reason` is
SUCCESS in packets that cannot carry one.
"""

from enum import IntEnum

import msgspec

from cluster.mqtt.reasons import Reason

FILTERS_MAX = 20_000
"""How many topic filters of a SUBSCRIBE are decoded, unless a client may have more subscriptions. They take 25 ms."""
BRIDGE_BIT = 0x80
"""Added to the protocol level in a bridge's CONNECT. This is Mosquitto's `try_private` extension."""


class PacketType(IntEnum):
    """The upper four bits of a packet's first byte. WILL is not a packet; it identifies a will's property block."""

    WILL = 0
    CONNECT = 1
    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBSCRIBE = 8
    SUBACK = 9
    UNSUBSCRIBE = 10
    UNSUBACK = 11
    PINGREQ = 12
    PINGRESP = 13
    DISCONNECT = 14
    AUTH = 15


class Properties(msgspec.Struct, frozen=True, kw_only=True):
    """MQTT 5 properties, named as in the standard. None means that the property is absent."""

    payload_format_indicator: int | None = None
    message_expiry_interval: int | None = None
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    subscription_identifier: tuple[int, ...] = ()
    session_expiry_interval: int | None = None
    assigned_client_identifier: str | None = None
    server_keep_alive: int | None = None
    authentication_method: str | None = None
    authentication_data: bytes | None = None
    request_problem_information: int | None = None
    will_delay_interval: int | None = None
    request_response_information: int | None = None
    response_information: str | None = None
    server_reference: str | None = None
    reason_string: str | None = None
    receive_maximum: int | None = None
    topic_alias_maximum: int | None = None
    topic_alias: int | None = None
    maximum_qos: int | None = None
    retain_available: int | None = None
    user_property: tuple[tuple[str, str], ...] = ()
    maximum_packet_size: int | None = None
    wildcard_subscription_available: int | None = None
    subscription_identifier_available: int | None = None
    shared_subscription_available: int | None = None


NO_PROPERTIES = Properties()


class Will(msgspec.Struct, frozen=True):
    """The message that the broker publishes if a client disconnects unexpectedly."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: Properties = NO_PROPERTIES


class ConnectPacket(msgspec.Struct, frozen=True, kw_only=True):
    """A client's login. clean_start is called Clean Session in 3.1.1; keep_alive is in seconds, 0 for none."""

    version: int
    client_id: str
    clean_start: bool = True
    keep_alive: int = 0
    username: str | None = None
    password: bytes | None = None
    will: Will | None = None
    properties: Properties = NO_PROPERTIES
    is_bridge: bool = False
    """Whether the protocol level has its top bit set, with which a Mosquitto bridge identifies itself."""


class ConnackPacket(msgspec.Struct, frozen=True):
    session_present: bool = False
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class PublishPacket(msgspec.Struct, frozen=True, gc=False):
    """An application message. `packet_id` is 0 for QoS 0, otherwise 1 to 65535."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    duplicate: bool = False
    packet_id: int = 0
    properties: Properties = NO_PROPERTIES


class _ExchangePacket(msgspec.Struct, frozen=True):
    """The fields of the four packets that follow a PUBLISH."""

    packet_id: int
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class PubackPacket(_ExchangePacket, frozen=True):
    """Acknowledges a QoS 1 PUBLISH."""


class PubrecPacket(_ExchangePacket, frozen=True):
    """Acknowledges a QoS 2 PUBLISH."""


class PubrelPacket(_ExchangePacket, frozen=True):
    """Confirms that a QoS 2 PUBLISH will not be retransmitted."""


class PubcompPacket(_ExchangePacket, frozen=True):
    """Completes a QoS 2 exchange and frees its packet identifier."""


class TopicRequest(msgspec.Struct, frozen=True, gc=False):
    """One topic filter of a SUBSCRIBE, with its options. Before MQTT 5 the only option is `qos`."""

    topic_filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0
    """Whether to send retained messages: 0 always, 1 only for a new subscription, 2 never."""


class SubscribePacket(msgspec.Struct, frozen=True):
    packet_id: int
    requests: tuple[TopicRequest, ...]
    properties: Properties = NO_PROPERTIES
    excess: int = 0
    """How many further topic filters were not decoded, and are refused."""


class SubackPacket(msgspec.Struct, frozen=True):
    """The reply to SUBSCRIBE, with the granted QoS or an error code for each topic filter."""

    packet_id: int
    reasons: tuple[Reason, ...]
    properties: Properties = NO_PROPERTIES


class UnsubscribePacket(msgspec.Struct, frozen=True):
    packet_id: int
    topic_filters: tuple[str, ...]
    properties: Properties = NO_PROPERTIES


class UnsubackPacket(msgspec.Struct, frozen=True):
    """The reply to UNSUBSCRIBE. It has no reason codes before MQTT 5."""

    packet_id: int
    reasons: tuple[Reason, ...] = ()
    properties: Properties = NO_PROPERTIES


class PingreqPacket(msgspec.Struct, frozen=True):
    """A client's keep-alive ping."""


class PingrespPacket(msgspec.Struct, frozen=True):
    """The reply to PINGREQ."""


class DisconnectPacket(msgspec.Struct, frozen=True):
    """Ends a connection. Before MQTT 5, only clients send it and it has no reason code."""

    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class AuthPacket(msgspec.Struct, frozen=True):
    """One step of MQTT 5 enhanced authentication."""

    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class BrokenStream(msgspec.Struct, frozen=True):
    """Marks a protocol violation in the stream. Nothing after it can be read, so the connection must be closed."""

    reason: Reason
    text: str
    silent: bool = False
    """Whether to close the connection without a reply, because the client's first packet was not CONNECT."""


Packet = (
    ConnectPacket
    | ConnackPacket
    | PublishPacket
    | PubackPacket
    | PubrecPacket
    | PubrelPacket
    | PubcompPacket
    | SubscribePacket
    | SubackPacket
    | UnsubscribePacket
    | UnsubackPacket
    | PingreqPacket
    | PingrespPacket
    | DisconnectPacket
    | AuthPacket
)
