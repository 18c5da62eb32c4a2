"""Splits a connection's byte stream into packets.

PUBLISH, by far the most frequent packet, is decoded here in one loop, with a cache of validated topics. `decoding.py`
decodes all other packets. An oversized packet or an invalid first byte is refused before the rest arrives.

A protocol violation does not raise an exception. Instead, the last item returned is a BrokenStream.
"""

from cluster.helpers.empty import NO_DICT
from cluster.mqtt.decoding import decode, protocol_of
from cluster.mqtt.fields import text_of
from cluster.mqtt.packets import (
    BRIDGE_BIT,
    FILTERS_MAX,
    NO_PROPERTIES,
    BrokenStream,
    Packet,
    PacketType,
    Properties,
    PublishPacket,
)
from cluster.mqtt.properties import check_alias, read_properties
from cluster.mqtt.reasons import Reason, ViolationError, malformed, protocol_error

_TO_SERVER = frozenset((0x10, 0x40, 0x50, 0x62, 0x70, 0x82, 0xA2, 0xC0, 0xE0, 0xF0))
_TO_CLIENT = frozenset((0x20, 0x40, 0x50, 0x62, 0x70, 0x90, 0xB0, 0xD0, 0xE0, 0xF0))
"""The valid first bytes (type and fixed flags) of packets other than PUBLISH, for each direction [2.1.3-1]."""
_WITH_FIXED_FLAGS = {first >> 4: first for first in _TO_SERVER | _TO_CLIENT}
"""The valid first byte for each packet type other than PUBLISH."""
_CONNECT = 0x10
_TLS_HANDSHAKE = 0x16
_AUTH = 0xF0

_PUBLISH_FLAGS: dict[int, tuple[int, bool, bool]] = {
    0x30 | duplicate << 3 | qos << 1 | retain: (qos, bool(retain), bool(duplicate))
    for duplicate in (0, 1)
    for qos in (0, 1, 2)
    for retain in (0, 1)
    if qos or not duplicate  # [3.3.1-2]
}
"""(qos, retain, duplicate) for each valid first byte of a PUBLISH."""

_KNOWN_BYTES = 40 << 20
"""Enough for 200,000 topics of 25 bytes. With more topics, the cache is cleared before a topic recurs."""
_ENTRY_BYTES = 150  # the estimated overhead of one cached topic
_KNOWN_TOPIC_BYTES = 256


class KnownTopics:
    """A cache of validated topic names, keyed by their bytes, that all connections of a process can share.

    It holds names of up to 256 bytes, and is cleared when it takes _KNOWN_BYTES.
    """

    def __init__(self) -> None:
        self.names: dict[bytes, str] = {}
        self._bytes = 0

    def check(self, name: bytes) -> str:
        """Decode and cache a topic name. Raises ViolationError if it is invalid [3.3.2-2, 4.7.3-1]."""
        text = text_of(name)
        if "+" in text or "#" in text:
            raise malformed("a publication's topic holds a wildcard")
        if text and len(name) <= _KNOWN_TOPIC_BYTES:
            if self._bytes >= _KNOWN_BYTES:
                self.names.clear()
                self._bytes = 0
            self._bytes += 0 if name in self.names else _ENTRY_BYTES + 2 * len(name)
            self.names[name] = text
        return text


class PacketReader:
    """Splits one connection's bytes into packets, buffering at most one incomplete packet.

    Args:
        packet_bytes: Maximum size of a packet, including its header.
        connect_bytes: Maximum size of CONNECT, which arrives before authentication.
        topic_aliases: The Topic Alias Maximum that this side has announced.
        version: A client passes its version. A server passes 0, and learns the version from CONNECT.
        subscriptions: How many subscriptions the client may have.
    """

    __slots__ = (
        "_aliases", "_allowed", "_broken", "_filters_max", "_needed", "_partial", "_topics", "connect_bytes",
        "packet_bytes", "topic_aliases", "version",
    )  # fmt: skip

    def __init__(
        self,
        packet_bytes: int,
        connect_bytes: int = 1 << 18,
        *,
        topic_aliases: int = 0,
        topics: KnownTopics | None = None,
        version: int = 0,
        subscriptions: int = 0,
    ) -> None:
        self._filters_max = max(subscriptions, FILTERS_MAX)
        self.packet_bytes = packet_bytes
        self.connect_bytes = connect_bytes
        self.topic_aliases = topic_aliases
        self.version = version
        self._allowed = _TO_CLIENT if version else _TO_SERVER
        self._topics = topics if topics is not None else KnownTopics()
        self._aliases: dict[int, str] = NO_DICT
        self._partial = bytearray()  # the incomplete packet; always shorter than _needed
        self._needed = 0  # the size that `_partial` must reach before it is parsed again
        self._broken = False

    @property
    def pending(self) -> int:
        """The number of buffered bytes of an incomplete packet."""
        return len(self._partial)

    @property
    def announced(self) -> int:
        """The size of the incomplete packet, or 0 if there is none. Within its header, the least size it can have."""
        return self._needed if self._partial else 0

    @property
    def partial_qos(self) -> int | None:
        """The QoS of the incomplete packet, or None unless that is a PUBLISH."""
        flags = _PUBLISH_FLAGS.get(self._partial[0]) if self._partial else None
        return None if flags is None else flags[0]

    def feed(self, data: bytes) -> list[Packet | BrokenStream]:
        """Add bytes from the socket, and return the complete packets.

        After a protocol violation the last item is a BrokenStream, and all further input is ignored.
        """
        if self._broken:
            return []
        rest = self._partial
        if rest:
            rest += data
            if len(rest) < self._needed:
                return []
            data = bytes(rest)
            rest.clear()
        packets: list[Packet | BrokenStream] = []
        at = 0
        try:
            while at < len(data):
                if self.version == 0:
                    after = self._read_connect(data, packets)
                else:
                    after = self._read_publications(data, at, packets)
                    if after == at:
                        after = self._read_other(data, at, packets)
                if after == at:
                    break
                at = after
        except ViolationError as violation:
            silent = self.version == 0 and data[0] != _CONNECT
            packets.append(BrokenStream(violation.reason, violation.text, silent))
            self._broken = True
            return packets
        if at < len(data):
            rest += memoryview(data)[at:]
        return packets

    def _read_publications(self, data: bytes, at: int, packets: list[Packet | BrokenStream]) -> int:
        """Append the consecutive complete PUBLISH packets at offset `at`, and return the offset after them."""
        names = self._topics.names
        with_properties = self.version == 5
        limit = self.packet_bytes
        last = len(data) - 1
        append = packets.append
        while at < last:
            flags = _PUBLISH_FLAGS.get(data[at])
            if flags is None:
                break
            size = data[at + 1]
            begin = at + 2
            if size > 127:  # the Remaining Length has several bytes
                size, begin = self._remaining_length(data, at)
                if begin == 0:  # the length is incomplete
                    break
            stop = begin + size
            if stop - at > limit:
                raise _too_large(stop - at, limit)
            if stop > last + 1:
                self._needed = stop - at
                break
            if size < 2:
                raise malformed("a PUBLISH ends within its topic")
            field_at = begin + 2 + (data[begin] << 8 | data[begin + 1])
            if field_at > stop:
                raise malformed("a PUBLISH ends within its topic")
            name = data[begin + 2 : field_at]
            topic = names.get(name)
            if topic is None:
                topic = self._topics.check(name)
            qos, retain, duplicate = flags
            packet_id = 0
            if qos:
                if field_at + 2 > stop:
                    raise malformed("a PUBLISH ends within its packet identifier")
                packet_id = data[field_at] << 8 | data[field_at + 1]
                if packet_id == 0:
                    raise protocol_error("a PUBLISH has the packet identifier 0")
                field_at += 2
            properties = NO_PROPERTIES
            if with_properties:
                if field_at < stop and data[field_at] == 0:
                    field_at += 1
                else:
                    properties, field_at = read_properties(data, field_at, stop, PacketType.PUBLISH)
                    topic = self._resolve_topic(properties, topic)
            if not topic:
                raise protocol_error("a PUBLISH has neither a topic nor an alias for one")
            append(PublishPacket(topic, data[field_at:stop], qos, retain, duplicate, packet_id, properties))
            at = stop
        return at

    def _resolve_topic(self, properties: Properties, topic: str) -> str:
        """Validate a PUBLISH's properties, and return its topic with any alias resolved."""
        if properties.subscription_identifier and self._allowed == _TO_SERVER:
            raise protocol_error("a client's PUBLISH has a subscription identifier")  # [3.3.4-6]
        alias = properties.topic_alias
        if alias is None:
            return topic
        check_alias(alias, self.topic_aliases)
        if topic:
            self._aliases = self._aliases or {}
            self._aliases[alias] = topic
            return topic
        known = self._aliases.get(alias)
        if known is None:
            raise protocol_error(f"the topic alias {alias} was not introduced")
        return known

    def _read_connect(self, data: bytes, packets: list[Packet | BrokenStream]) -> int:
        """Append the client's initial CONNECT. Return the offset after it, or 0 if it is incomplete."""
        if data[0] == _TLS_HANDSHAKE:
            raise protocol_error("the client uses TLS, and this port does not")
        if data[0] != _CONNECT:
            raise protocol_error("the first packet is no CONNECT: wrong port? This one is for MQTT")  # [3.1.0-1]
        begin, stop = self._body_bounds(data, 0, self.connect_bytes)
        if stop == 0:
            return 0
        body = data[begin:stop]
        _, level, _ = protocol_of(body)
        self.version = min(max(level & ~BRIDGE_BIT, 3), 5)  # also needed to encode a refusal
        packet = decode(_CONNECT, body, self.version)
        packets.append(packet)
        return stop

    def _read_other(self, data: bytes, at: int, packets: list[Packet | BrokenStream]) -> int:
        """Append the non-PUBLISH packet at offset `at`. Return the offset after it, or `at` if it is incomplete."""
        first = data[at]
        if self.version == 3:  # MQTT 3.1 sets DUP on a retransmitted SUBSCRIBE or PUBREL, and reserves no flags
            first = _WITH_FIXED_FLAGS.get(first >> 4, first)
        if first not in self._allowed and first not in _PUBLISH_FLAGS:
            raise self._unexpected(first)
        if first == _CONNECT:
            raise protocol_error("a second CONNECT")  # [3.1.0-2]
        if first == _AUTH and self.version < 5:
            raise protocol_error("AUTH does not exist before MQTT 5")
        begin, stop = self._body_bounds(data, at, self.packet_bytes)
        if stop == 0:
            return at
        packets.append(decode(first, data[begin:stop], self.version, self._filters_max))
        return stop

    def _unexpected(self, first: int) -> ViolationError:
        """Return the error for a first byte that is invalid in this direction."""
        kind = first >> 4
        if kind == PacketType.PUBLISH:
            return malformed("a PUBLISH has QoS 3, or is a duplicate of QoS 0")
        if kind and first not in _TO_SERVER | _TO_CLIENT:
            return malformed(f"{PacketType(kind).name} has flags that are reserved")
        return protocol_error(f"{PacketType(kind).name if kind else 'a packet of type 0'} must not come from this side")

    def _body_bounds(self, data: bytes, at: int, limit: int) -> tuple[int, int]:
        """Return the start and end offsets of a packet's body, or (0, 0) if the packet is incomplete."""
        size, begin = self._remaining_length(data, at)
        if begin == 0:
            return 0, 0
        stop = begin + size
        if stop - at > limit:
            raise _too_large(stop - at, limit)
        if stop > len(data):
            self._needed = stop - at
            return 0, 0
        return begin, stop

    def _remaining_length(self, data: bytes, at: int) -> tuple[int, int]:
        """Return a packet's remaining length and the offset of its body, or (0, 0) if the length is incomplete."""
        size = 0
        for place in range(4):
            where = at + 1 + place
            if where >= len(data):
                self._needed = where - at + 1
                return 0, 0
            byte = data[where]
            size |= (byte & 0x7F) << 7 * place
            if byte < 0x80:
                return size, where + 1
        raise malformed("a packet's length has more than four bytes")


def _too_large(size: int, limit: int) -> ViolationError:
    return ViolationError(Reason.PACKET_TOO_LARGE, f"a packet of {size} bytes was announced, the limit is {limit}")
