"""The fifteen packets of MQTT 3.1.1 and 5, as values.

`version` is 3 (MQTT 3.1), 4 (3.1.1) or 5. Before 5 there are no properties and hardly any reasons: there `properties`
is always NO_PROPERTIES, and a reason is SUCCESS where the packet can't carry one.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from cluster.mqtt.reasons import Reason


class PacketType(IntEnum):
    """The upper four bits of a packet's first byte; WILL stands for the properties of a will, which is no packet."""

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
    """The properties of a packet of MQTT 5, under the standard's names; None is an absent one."""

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
    """What is published for a client that goes without a word."""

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


class ConnackPacket(msgspec.Struct, frozen=True):
    """The server's answer to a login."""

    session_present: bool = False
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class PublishPacket(msgspec.Struct, frozen=True, gc=False):
    """A publication. packet_id is 0 for QoS 0, else 1 to 65535."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    duplicate: bool = False
    packet_id: int = 0
    properties: Properties = NO_PROPERTIES


class PubackPacket(msgspec.Struct, frozen=True):
    """QoS 1: the publication has arrived."""

    packet_id: int
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class PubrecPacket(msgspec.Struct, frozen=True):
    """QoS 2, first answer: the publication has arrived."""

    packet_id: int
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class PubrelPacket(msgspec.Struct, frozen=True):
    """QoS 2: the sender has forgotten the publication."""

    packet_id: int
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class PubcompPacket(msgspec.Struct, frozen=True):
    """QoS 2, last answer: the packet identifier is free again."""

    packet_id: int
    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class TopicRequest(msgspec.Struct, frozen=True, gc=False):
    """One topic filter of a SUBSCRIBE; before MQTT 5 it has `qos` alone.

    retain_handling: 0 sends retained messages, 1 sends them if the subscription is new, 2 sends none.
    """

    topic_filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0


class SubscribePacket(msgspec.Struct, frozen=True):
    """Topic filters to subscribe to, at least one."""

    packet_id: int
    requests: tuple[TopicRequest, ...]
    properties: Properties = NO_PROPERTIES


class SubackPacket(msgspec.Struct, frozen=True):
    """The answer to a SUBSCRIBE: for each filter the granted QoS (0 to 2), or why not."""

    packet_id: int
    reasons: tuple[Reason, ...]
    properties: Properties = NO_PROPERTIES


class UnsubscribePacket(msgspec.Struct, frozen=True):
    """Topic filters to end, at least one."""

    packet_id: int
    topic_filters: tuple[str, ...]
    properties: Properties = NO_PROPERTIES


class UnsubackPacket(msgspec.Struct, frozen=True):
    """The answer to an UNSUBSCRIBE; before MQTT 5 without reasons."""

    packet_id: int
    reasons: tuple[Reason, ...] = ()
    properties: Properties = NO_PROPERTIES


class PingreqPacket(msgspec.Struct, frozen=True):
    """A client's sign of life."""


class PingrespPacket(msgspec.Struct, frozen=True):
    """The answer to it."""


class DisconnectPacket(msgspec.Struct, frozen=True):
    """The end of a connection; before MQTT 5 only clients send it, without a reason."""

    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class AuthPacket(msgspec.Struct, frozen=True):
    """A step of an extended authentication; MQTT 5 alone."""

    reason: Reason = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class BrokenStream(msgspec.Struct, frozen=True):
    """The peer broke the protocol: nothing behind it can be read, the connection must end. `text` says what was wrong.

    silent: there is nobody to tell, as what came is no login.
    """

    reason: Reason
    text: str
    silent: bool = False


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
