"""Decodes every packet type except PUBLISH.

Decoding is strict: a violation of the standard raises ViolationError with the reason code that the standard names.
Numbers in brackets refer to MQTT 5.0; 3.1.1 has the same rules.
"""

from cluster.mqtt import fields
from cluster.mqtt.packets import (
    BRIDGE_BIT,
    FILTERS_MAX,
    NO_PROPERTIES,
    AuthPacket,
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PacketType,
    PingreqPacket,
    PingrespPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PubrecPacket,
    PubrelPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    UnsubackPacket,
    UnsubscribePacket,
    Will,
)
from cluster.mqtt.properties import read_properties
from cluster.mqtt.reasons import RETURN_CODES, Reason, ViolationError, malformed, protocol_error

_LEVELS = {(b"MQIsdp", 3): 3, (b"MQTT", 4): 4, (b"MQTT", 5): 5}
"""The version for each protocol name and level in CONNECT."""

_ANSWERS: dict[int, type[PubackPacket | PubrecPacket | PubrelPacket | PubcompPacket]] = {
    PacketType.PUBACK: PubackPacket,
    PacketType.PUBREC: PubrecPacket,
    PacketType.PUBREL: PubrelPacket,
    PacketType.PUBCOMP: PubcompPacket,
}

# The flags of CONNECT (3.1.2.3).
_RESERVED, _CLEAN_START, _WILL, _WILL_QOS, _WILL_RETAIN = 0x01, 0x02, 0x04, 0x18, 0x20
_PASSWORD, _USERNAME = 0x40, 0x80

_PUBLISH_REASONS = frozenset((0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99))
REASONS: dict[int, frozenset[int]] = {
    PacketType.CONNACK: frozenset((0, *range(0x80, 0x8B), 0x8C, 0x90, 0x95, 0x97, *range(0x99, 0x9E), 0x9F)),
    PacketType.PUBACK: _PUBLISH_REASONS,
    PacketType.PUBREC: _PUBLISH_REASONS,
    PacketType.PUBREL: frozenset((0x00, 0x92)),
    PacketType.PUBCOMP: frozenset((0x00, 0x92)),
    PacketType.SUBACK: frozenset((0, 1, 2, 0x80, 0x83, 0x87, 0x8F, 0x91, 0x97, 0x9E, 0xA1, 0xA2)),
    PacketType.UNSUBACK: frozenset((0x00, 0x11, 0x80, 0x83, 0x87, 0x8F, 0x91)),
    PacketType.DISCONNECT: frozenset(
        (0x00, 0x04, *range(0x80, 0x84), 0x87, 0x89, 0x8B, *range(0x8D, 0x91), *range(0x93, 0xA3))
    ),
    PacketType.AUTH: frozenset((0x00, 0x18, 0x19)),
}
"""The reason codes allowed in each packet type."""


def decode(first: int, body: bytes, version: int, filters_max: int = FILTERS_MAX) -> Packet:
    """Decode a packet other than PUBLISH. Raises ViolationError with the reason code for the peer.

    Args:
        first: The packet's first byte, whose flags are already validated.
        version: The connection's version; ignored for CONNECT, which declares it.
        filters_max: The topic filters of a SUBSCRIBE beyond this number are only counted.
    """
    kind = first >> 4
    if kind in _ANSWERS:
        packet_id, at = _packet_id(body, 0)
        reason, properties = _outcome(body, at, version, PacketType(kind))
        return _ANSWERS[kind](packet_id, reason, properties)
    if kind == PacketType.PINGREQ or kind == PacketType.PINGRESP:
        _check_end(body, 0)
        return PingreqPacket() if kind == PacketType.PINGREQ else PingrespPacket()
    if kind == PacketType.CONNECT:
        return _connect(body)
    if kind == PacketType.SUBSCRIBE:
        return _subscribe(body, version, filters_max)
    if kind == PacketType.UNSUBSCRIBE:
        return _unsubscribe(body, version)
    if kind == PacketType.SUBACK or kind == PacketType.UNSUBACK:
        return _granted(body, version, PacketType(kind))
    if kind == PacketType.CONNACK:
        return _connack(body, version)
    reason, properties = _outcome(body, 0, version, PacketType(kind))
    return DisconnectPacket(reason, properties) if kind == PacketType.DISCONNECT else AuthPacket(reason, properties)


def protocol_of(body: bytes) -> tuple[bytes, int, int]:
    """Return the protocol name and level of a CONNECT, and the offset of the next field."""
    name, at = fields.read_binary(body, 0, len(body))
    if name not in (b"MQTT", b"MQIsdp"):
        raise malformed("the protocol's name is not MQTT")  # [3.1.2-1]
    level, at = fields.read_byte(body, at, len(body))
    return name, level, at


def _connect(body: bytes) -> ConnectPacket:
    stop = len(body)
    name, level, at = protocol_of(body)
    version = _LEVELS.get((name, level & ~BRIDGE_BIT))
    if version is None:
        raise ViolationError(
            Reason.UNSUPPORTED_PROTOCOL_VERSION, f"protocol level {level}; supported are MQTT 3.1, 3.1.1 and 5"
        )
    flags, at = fields.read_byte(body, at, stop)
    if flags & _RESERVED and version > 3:
        raise malformed("a flag of CONNECT is set that is reserved")  # [3.1.2-3]
    if flags & (_WILL_QOS | _WILL_RETAIN) and not flags & _WILL:
        raise malformed("CONNECT has a QoS or retain flag for a will, and no will")  # [3.1.2-11, -13]
    if flags & _WILL_QOS == _WILL_QOS:
        raise malformed("the will has QoS 3")  # [3.1.2-12]
    if version < 5 and flags & _PASSWORD and not flags & _USERNAME:
        raise malformed("CONNECT has a password and no user name")  # 3.1.1 [3.1.2-22]
    keep_alive, at = fields.read_two(body, at, stop)
    properties = NO_PROPERTIES
    if version == 5:
        properties, at = read_properties(body, at, stop, PacketType.CONNECT)
        if properties.authentication_data is not None and properties.authentication_method is None:
            raise protocol_error("authentication data without a method")
    identifier, at = fields.read_binary(body, at, stop)
    try:
        client_id = fields.text_of(identifier)
    except ViolationError as error:
        if version < 5:
            raise
        raise ViolationError(Reason.CLIENT_IDENTIFIER_NOT_VALID, f"client identifier: {error.text}") from None
    # MQTT 3.1 always needs an identifier, and 3.1.1 needs one unless the session is clean.
    if not client_id and version < 5 and (version == 3 or not flags & _CLEAN_START):
        text = "a client without an identifier has no session to keep"
        raise ViolationError(Reason.CLIENT_IDENTIFIER_NOT_VALID, text)  # 3.1.1 [3.1.3-8]
    will = None
    if flags & _WILL:
        will, at = _will(body, at, flags, version)
    username = password = None
    # MQTT 3.1 allows a client to set these flags and omit the fields.
    if flags & _USERNAME and (version > 3 or at < stop):
        username, at = fields.read_string(body, at, stop)
    if flags & _PASSWORD and (version > 3 or at < stop):
        password, at = fields.read_binary(body, at, stop)
    _check_end(body, at)
    return ConnectPacket(
        version=version,
        client_id=client_id,
        clean_start=bool(flags & _CLEAN_START),
        keep_alive=keep_alive,
        username=username,
        password=password,
        will=will,
        properties=properties,
        is_bridge=bool(level & BRIDGE_BIT),
    )


def _will(body: bytes, at: int, flags: int, version: int) -> tuple[Will, int]:
    stop = len(body)
    properties = NO_PROPERTIES
    if version == 5:
        properties, at = read_properties(body, at, stop, PacketType.WILL)
    topic, at = fields.read_string(body, at, stop)
    if not topic or "+" in topic or "#" in topic:
        raise malformed("the will's topic is empty or holds a wildcard")
    payload, at = fields.read_binary(body, at, stop)
    return Will(topic, payload, (flags & _WILL_QOS) >> 3, bool(flags & _WILL_RETAIN), properties), at


def _subscribe(body: bytes, version: int, filters_max: int) -> SubscribePacket:
    packet_id, at = _packet_id(body, 0)
    stop = len(body)
    properties = NO_PROPERTIES
    if version == 5:
        properties, at = read_properties(body, at, stop, PacketType.SUBSCRIBE)
        if len(properties.subscription_identifier) > 1:
            raise protocol_error("SUBSCRIBE has more than one subscription identifier")
    requests: list[TopicRequest] = []
    known: dict[int, tuple[int, bool, bool, int]] = {}  # the decoded form of each options byte seen so far
    while at < stop and len(requests) < filters_max:  # the fields are read inline, which is faster
        begin = at + 2
        if begin > stop or (at := begin + (body[at] << 8 | body[at + 1])) >= stop:
            raise malformed("a packet ends within a field")
        topic_filter = fields.text_of(body[begin:at])
        if not topic_filter:
            raise malformed("a topic filter is empty")  # [4.7.3-1]
        options = body[at]
        at += 1
        if options not in known:
            if options & (0xC0 if version == 5 else 0xFC):
                raise malformed("a subscription has an option that is reserved")  # [3.8.3-5]
            if options & 0x03 == 0x03 or options & 0x30 == 0x30:
                raise protocol_error("a subscription has QoS 3, or retain handling 3")
            known[options] = options & 3, bool(options & 0x04), bool(options & 0x08), options >> 4 & 3
        qos, no_local, as_published, handling = known[options]
        if no_local and topic_filter.startswith("$share/"):
            raise protocol_error("a shared subscription can't leave out the client's own publications")  # [3.8.3-4]
        requests.append(TopicRequest(topic_filter, qos, no_local, as_published, handling))
    if not requests:
        raise protocol_error("SUBSCRIBE has no topic filter")  # [3.8.3-2]
    excess = 0
    while at + 2 < stop:
        at += 3 + 256 * body[at] + body[at + 1]  # skip the two-byte length, the topic filter and its options
        excess += 1
    if at != stop:
        raise malformed("a packet ends within a field")
    return SubscribePacket(packet_id, tuple(requests), properties, excess)


def _unsubscribe(body: bytes, version: int) -> UnsubscribePacket:
    packet_id, at = _packet_id(body, 0)
    stop = len(body)
    properties = NO_PROPERTIES
    if version == 5:
        properties, at = read_properties(body, at, stop, PacketType.UNSUBSCRIBE)
    topic_filters = []
    while at < stop:
        topic_filter, at = fields.read_string(body, at, stop)
        if not topic_filter:
            raise malformed("a topic filter is empty")
        topic_filters.append(topic_filter)
    if not topic_filters:
        raise protocol_error("UNSUBSCRIBE has no topic filter")  # [3.10.3-2]
    return UnsubscribePacket(packet_id, tuple(topic_filters), properties)


def _connack(body: bytes, version: int) -> ConnackPacket:
    stop = len(body)
    flags, at = fields.read_byte(body, 0, stop)
    if flags > 1:
        raise malformed("a flag of CONNACK is set that is reserved")  # [3.2.2-1]
    code, at = fields.read_byte(body, at, stop)
    if version == 5:
        reason = _reason(code, PacketType.CONNACK)
        properties, at = read_properties(body, at, stop, PacketType.CONNACK)
        _check_end(body, at)
        return ConnackPacket(bool(flags), reason, properties)
    _check_end(body, at)
    meant = next((reason for reason, value in RETURN_CODES.items() if value == code), None)
    if meant is None:
        raise protocol_error(f"CONNACK has the return code {code}")
    return ConnackPacket(bool(flags), meant)


def _granted(body: bytes, version: int, kind: PacketType) -> SubackPacket | UnsubackPacket:
    packet_id, at = _packet_id(body, 0)
    properties = NO_PROPERTIES
    if version == 5:
        properties, at = read_properties(body, at, len(body), kind)
    reasons = tuple(_reason(code, kind) for code in body[at:])
    if kind == PacketType.SUBACK:
        return SubackPacket(packet_id, reasons, properties)
    return UnsubackPacket(packet_id, reasons, properties)


def _outcome(body: bytes, at: int, version: int, kind: PacketType) -> tuple[Reason, Properties]:
    """Read the reason code and properties at the end of a packet. Both may be omitted on success."""
    stop = len(body)
    if at == stop:
        return Reason.SUCCESS, NO_PROPERTIES
    if version < 5:
        raise malformed("a packet is longer than its fields")
    code, at = fields.read_byte(body, at, stop)
    reason = _reason(code, kind)
    if at == stop and kind != PacketType.AUTH:
        return reason, NO_PROPERTIES
    properties, at = read_properties(body, at, stop, kind)
    _check_end(body, at)
    return reason, properties


def _reason(code: int, kind: PacketType) -> Reason:
    if code not in REASONS[kind]:
        raise protocol_error(f"{kind.name} has the reason {code:#04x}")
    return Reason(code)


def _packet_id(body: bytes, at: int) -> tuple[int, int]:
    packet_id, at = fields.read_two(body, at, len(body))
    if packet_id == 0:
        raise protocol_error("a packet has the identifier 0")  # [2.2.1-3]
    return packet_id, at


def _check_end(body: bytes, at: int) -> None:
    if at != len(body):
        raise malformed("a packet is longer than its fields")
