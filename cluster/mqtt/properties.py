"""Reads and writes the 27 MQTT 5 properties, driven by one table of identifiers, types, packets and limits.

An unknown property makes a packet malformed (2.2.2.2). A repeated or out-of-range property is a protocol error.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from cluster.mqtt import fields
from cluster.mqtt.packets import NO_PROPERTIES, PacketType, Properties
from cluster.mqtt.reasons import Reason, ViolationError, malformed, protocol_error

REPEATED_MAX = 10_000
"""Maximum user properties in a packet. A packet of 1 MB could have 140,000, which take 0.7 s to check."""


class FieldType(NamedTuple):
    """The functions that read and write one data type."""

    read: Callable[[bytes, int, int], tuple[Any, int]]
    write: Callable[[Any], bytes]


BYTE = FieldType(fields.read_byte, fields.write_byte)
TWO = FieldType(fields.read_two, fields.write_two)
FOUR = FieldType(fields.read_four, fields.write_four)
VARIABLE = FieldType(fields.read_variable, fields.write_variable)
BINARY = FieldType(fields.read_binary, fields.write_binary)
STRING = FieldType(fields.read_string, fields.write_string)
PAIR = FieldType(fields.read_pair, fields.write_pair)

_WILL, _CONNECT, _CONNACK, _PUBLISH = PacketType.WILL, PacketType.CONNECT, PacketType.CONNACK, PacketType.PUBLISH
_SUBSCRIBE, _DISCONNECT, _AUTH = PacketType.SUBSCRIBE, PacketType.DISCONNECT, PacketType.AUTH
_ANSWERS = (
    PacketType.PUBACK,
    PacketType.PUBREC,
    PacketType.PUBREL,
    PacketType.PUBCOMP,
    PacketType.SUBACK,
    PacketType.UNSUBACK,
)
_ALL = (_WILL, _CONNECT, _CONNACK, _PUBLISH, _SUBSCRIBE, PacketType.UNSUBSCRIBE, _DISCONNECT, _AUTH, *_ANSWERS)


class Property(NamedTuple):
    """The definition of one property. `low` and `high` restrict the range of a numeric value."""

    number: int
    name: str
    type: FieldType
    packets: tuple[PacketType, ...]
    low: int = 0
    high: int | None = None


TABLE = (
    Property(0x01, "payload_format_indicator", BYTE, (_PUBLISH, _WILL), high=1),
    Property(0x02, "message_expiry_interval", FOUR, (_PUBLISH, _WILL)),
    Property(0x03, "content_type", STRING, (_PUBLISH, _WILL)),
    Property(0x08, "response_topic", STRING, (_PUBLISH, _WILL)),
    Property(0x09, "correlation_data", BINARY, (_PUBLISH, _WILL)),
    Property(0x0B, "subscription_identifier", VARIABLE, (_PUBLISH, _SUBSCRIBE), low=1),
    Property(0x11, "session_expiry_interval", FOUR, (_CONNECT, _CONNACK, _DISCONNECT)),
    Property(0x12, "assigned_client_identifier", STRING, (_CONNACK,)),
    Property(0x13, "server_keep_alive", TWO, (_CONNACK,)),
    Property(0x15, "authentication_method", STRING, (_CONNECT, _CONNACK, _AUTH)),
    Property(0x16, "authentication_data", BINARY, (_CONNECT, _CONNACK, _AUTH)),
    Property(0x17, "request_problem_information", BYTE, (_CONNECT,), high=1),
    Property(0x18, "will_delay_interval", FOUR, (_WILL,)),
    Property(0x19, "request_response_information", BYTE, (_CONNECT,), high=1),
    Property(0x1A, "response_information", STRING, (_CONNACK,)),
    Property(0x1C, "server_reference", STRING, (_CONNACK, _DISCONNECT)),
    Property(0x1F, "reason_string", STRING, (_CONNACK, _DISCONNECT, _AUTH, *_ANSWERS)),
    Property(0x21, "receive_maximum", TWO, (_CONNECT, _CONNACK), low=1),
    Property(0x22, "topic_alias_maximum", TWO, (_CONNECT, _CONNACK)),
    Property(0x23, "topic_alias", TWO, (_PUBLISH,)),
    Property(0x24, "maximum_qos", BYTE, (_CONNACK,), high=1),
    Property(0x25, "retain_available", BYTE, (_CONNACK,), high=1),
    Property(0x26, "user_property", PAIR, _ALL),
    Property(0x27, "maximum_packet_size", FOUR, (_CONNECT, _CONNACK), low=1),
    Property(0x28, "wildcard_subscription_available", BYTE, (_CONNACK,), high=1),
    Property(0x29, "subscription_identifier_available", BYTE, (_CONNACK,), high=1),
    Property(0x2A, "shared_subscription_available", BYTE, (_CONNACK,), high=1),
)

_ASKING = (_SUBSCRIBE, PacketType.UNSUBSCRIBE)
_REPEATED = {"user_property", "subscription_identifier"}
"""The properties that may occur more than once. Their values are tuples."""
_BY_NUMBER = {row.number: row for row in TABLE}
_OF_PACKET = {packet: tuple(row for row in TABLE if packet in row.packets) for packet in PacketType}


def read_properties(data: bytes, at: int, stop: int, packet: PacketType) -> tuple[Properties, int]:
    """Read a length-prefixed property block. Return the properties and the offset of the next field."""
    size, at = fields.read_variable(data, at, stop)
    if size == 0:
        return NO_PROPERTIES, at
    end = at + size
    if end > stop:
        raise malformed("the properties end beyond their packet")
    found: dict[str, Any] = {}
    while at < end:
        number, at = fields.read_variable(data, at, end)
        row = _BY_NUMBER.get(number)
        if row is None:
            raise malformed(f"there is no property {number}")
        value, at = row.type.read(data, at, end)
        if packet not in row.packets:
            text = f"the property {row.name} does not belong to {packet.name}"
            # The standard calls this malformed. We follow Mosquitto, which does so only for SUBSCRIBE and UNSUBSCRIBE.
            raise malformed(text) if packet in _ASKING else protocol_error(text)
        if type(value) is int and (value < row.low or (row.high is not None and value > row.high)):
            raise protocol_error(f"{row.name} is {value}")
        if row.name in _REPEATED:
            found.setdefault(row.name, []).append(value)
            if len(found[row.name]) > REPEATED_MAX:
                raise ViolationError(Reason.QUOTA_EXCEEDED, f"{row.name} comes more than {REPEATED_MAX:,} times")
        elif row.name in found:
            raise protocol_error(f"{row.name} comes twice")
        else:
            found[row.name] = value
    response = found.get("response_topic")
    if response is not None and (not response or "+" in response or "#" in response):
        raise protocol_error("the response topic is empty or holds a wildcard")  # [3.3.2-14]
    for name in _REPEATED & found.keys():
        found[name] = tuple(found[name])
    return Properties(**found), at


def write_properties(properties: Properties, packet: PacketType) -> bytes:
    """Encode a length-prefixed property block, omitting properties that the packet type does not allow."""
    if properties is NO_PROPERTIES:
        return b"\0"
    written = []
    for row in _OF_PACKET[packet]:
        value = getattr(properties, row.name)
        if row.name in _REPEATED:
            written += [bytes((row.number,)) + row.type.write(one) for one in value]
        elif value is not None:
            written.append(bytes((row.number,)) + row.type.write(value))
    body = b"".join(written)
    return fields.write_variable(len(body)) + body


def check_alias(alias: int, maximum: int) -> None:
    """Raise ViolationError for a topic alias that is 0 or above the announced maximum [3.3.2-8, -9]."""
    if not 0 < alias <= maximum:
        raise ViolationError(Reason.TOPIC_ALIAS_INVALID, f"topic alias {alias}, the highest allowed is {maximum}")
