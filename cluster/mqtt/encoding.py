"""Encodes packets as bytes."""

import struct
from typing import assert_never

from cluster.mqtt.fields import write_binary, write_string, write_two, write_variable
from cluster.mqtt.packets import (
    BRIDGE_BIT,
    NO_PROPERTIES,
    AuthPacket,
    BrokenStream,
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PacketType,
    PingreqPacket,
    PingrespPacket,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubackPacket,
    SubscribePacket,
    UnsubackPacket,
    UnsubscribePacket,
    Will,
)
from cluster.mqtt.properties import write_properties
from cluster.mqtt.reasons import RETURN_CODES, Reason, ViolationError

_short_head = struct.Struct(">BBH").pack
"""Packs a packet's first byte, a one-byte Remaining Length, and a topic length or packet identifier."""


def encode(packet: Packet, version: int) -> bytes:
    """Encode a packet for a protocol version. Raises ViolationError for a string longer than 65,535 bytes.

    Before MQTT 5, unsupported fields are omitted. AUTH, and a CONNACK whose reason has no return code, yield no bytes.
    """
    if isinstance(packet, PublishPacket):
        return encode_publish_head(packet, version) + packet.payload
    if isinstance(packet, PubackPacket):
        return _framed(0x40, write_two(packet.packet_id) + _outcome(packet, PacketType.PUBACK, version))
    if isinstance(packet, PubrecPacket):
        return _framed(0x50, write_two(packet.packet_id) + _outcome(packet, PacketType.PUBREC, version))
    if isinstance(packet, PubrelPacket):
        return _framed(0x62, write_two(packet.packet_id) + _outcome(packet, PacketType.PUBREL, version))
    if isinstance(packet, PubcompPacket):
        return _framed(0x70, write_two(packet.packet_id) + _outcome(packet, PacketType.PUBCOMP, version))
    if isinstance(packet, PingreqPacket):
        return b"\xc0\0"
    if isinstance(packet, PingrespPacket):
        return b"\xd0\0"
    if isinstance(packet, SubackPacket):
        # Before MQTT 5, SUBACK has a single failure code, 0x80. The granted QoS levels are below it.
        reasons = (
            packet.reasons if version == 5 else [min(reason, Reason.UNSPECIFIED_ERROR) for reason in packet.reasons]
        )
        return _framed(0x90, _numbered(packet, PacketType.SUBACK, version) + bytes(reasons))
    if isinstance(packet, UnsubackPacket):
        reasons = packet.reasons if version == 5 else ()
        return _framed(0xB0, _numbered(packet, PacketType.UNSUBACK, version) + bytes(reasons))
    if isinstance(packet, ConnackPacket):
        return _connack(packet, version)
    if isinstance(packet, DisconnectPacket):
        return _framed(0xE0, _outcome(packet, PacketType.DISCONNECT, version))
    if isinstance(packet, AuthPacket):
        return _framed(0xF0, _outcome(packet, PacketType.AUTH, version)) if version == 5 else b""
    if isinstance(packet, ConnectPacket):
        return _connect(packet)
    if isinstance(packet, SubscribePacket):
        body = [_numbered(packet, PacketType.SUBSCRIBE, version)]
        for one in packet.requests:
            options = one.no_local << 2 | one.retain_as_published << 3 | one.retain_handling << 4
            body.append(write_string(one.topic_filter) + bytes((one.qos | (options if version == 5 else 0),)))
        return _framed(0x82, b"".join(body))
    if isinstance(packet, UnsubscribePacket):
        filters = b"".join(map(write_string, packet.topic_filters))
        return _framed(0xA2, _numbered(packet, PacketType.UNSUBSCRIBE, version) + filters)
    assert_never(packet)


def encode_publish_head(packet: PublishPacket, version: int) -> bytes:
    """Encode all of a PUBLISH that precedes its payload."""
    topic = packet.topic.encode()
    if len(topic) > 65_535:
        raise ViolationError(Reason.PACKET_TOO_LARGE, f"a topic of {len(topic)} bytes; MQTT carries 65535")
    qos = packet.qos
    body = topic + write_two(packet.packet_id) if qos else topic
    if version == 5:
        body += b"\0" if packet.properties is NO_PROPERTIES else write_properties(packet.properties, PacketType.PUBLISH)
    first = 0x30 | packet.duplicate << 3 | qos << 1 | packet.retain  # the packet type, then its flags
    size = 2 + len(body) + len(packet.payload)
    if size < 128:  # the Remaining Length fits in one byte
        return _short_head(first, size, len(topic)) + body
    return bytes((first,)) + write_variable(size) + write_two(len(topic)) + body


def encode_plain_puback(packet_id: int) -> bytes:
    """Encode a successful PUBACK, which is the same in all versions."""
    return _short_head(0x40, 2, packet_id)


def encode_refusal(broken: BrokenStream, version: int, *, connected: bool) -> bytes:
    """Return the bytes to send after a protocol violation, before closing the connection.

    Args:
        version: 0 if unknown.
        connected: CONNACK has already been sent.
    """
    if broken.silent or (not connected and version != 5 and broken.reason == Reason.MALFORMED_PACKET):
        return b""
    if connected:
        return encode(DisconnectPacket(broken.reason), version) if version == 5 else b""
    return encode(ConnackPacket(False, broken.reason), version or 5)


def _framed(first: int, body: bytes) -> bytes:
    """Prepend the fixed header. `first` has the PacketType in its upper four bits, and the flags in its lower four."""
    return bytes((first,)) + write_variable(len(body)) + body


def _numbered(
    packet: SubscribePacket | SubackPacket | UnsubscribePacket | UnsubackPacket, kind: PacketType, version: int
) -> bytes:
    written = write_two(packet.packet_id)
    return written + write_properties(packet.properties, kind) if version == 5 else written


def _outcome(
    packet: PubackPacket | PubrecPacket | PubrelPacket | PubcompPacket | DisconnectPacket | AuthPacket,
    kind: PacketType,
    version: int,
) -> bytes:
    """Encode a reason code and properties in the shortest form that the standard allows."""
    if version < 5:
        return b""
    if packet.properties == NO_PROPERTIES and kind != PacketType.AUTH:
        return bytes((packet.reason,)) if packet.reason else b""
    return bytes((packet.reason,)) + write_properties(packet.properties, kind)


def _connack(packet: ConnackPacket, version: int) -> bytes:
    if version == 5:
        return _framed(
            0x20,
            bytes((packet.session_present, packet.reason)) + write_properties(packet.properties, PacketType.CONNACK),
        )
    code = RETURN_CODES.get(packet.reason)
    flags = packet.session_present and version > 3  # the byte is reserved in MQTT 3.1
    return b"" if code is None else bytes((0x20, 2, flags, code))


def _connect(packet: ConnectPacket) -> bytes:
    version, will = packet.version, packet.will
    flags = packet.clean_start << 1 | (packet.username is not None) << 7 | (packet.password is not None) << 6
    if will is not None:
        flags |= 0x04 | will.qos << 3 | will.retain << 5
    level = version | BRIDGE_BIT if packet.is_bridge else version
    body = [write_string("MQIsdp" if version == 3 else "MQTT"), bytes((level, flags)), write_two(packet.keep_alive)]
    if version == 5:
        body.append(write_properties(packet.properties, PacketType.CONNECT))
    body.append(write_string(packet.client_id))
    if will is not None:
        body.append(_will(will, version))
    if packet.username is not None:
        body.append(write_string(packet.username))
    if packet.password is not None:
        body.append(write_binary(packet.password))
    return _framed(0x10, b"".join(body))


def _will(will: Will, version: int) -> bytes:
    properties = write_properties(will.properties, PacketType.WILL) if version == 5 else b""
    return properties + write_string(will.topic) + write_binary(will.payload)
