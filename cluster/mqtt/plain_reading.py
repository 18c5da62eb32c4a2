"""A fast decoder for a socket read that contains exactly one typical PUBLISH, or only successful PUBACKs.

A PUBLISH is *plain* if it has QoS 0 or 1, a previously seen topic, no properties and a short, non-empty payload with
one reading, and is no status message of a device (`payloads/device_messages.py`). The result is the same as from
`reader.py` and `publishing.py`, in half the time. They handle all other reads, including malformed ones.
"""

import struct

import msgspec

from cluster.mqtt.link import MqttSettings
from cluster.mqtt.packets import PublishPacket
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reader import KnownTopics
from cluster.payloads.decoded import Value
from cluster.wire.content import CONTENT, PLAIN_HEADS, payload_attributes

PLAIN_PACKET_BYTES = 2048
"""Maximum size of a PUBLISH that the fast decoder handles."""
MANY_PUBACKS = 8
"""A subscriber that acknowledges this many messages at once may be limited by its window."""
PUBACK_HEAD = b"\x40\2"
"""The start of a PUBACK without a reason code. Only its packet identifier follows."""
PUBACK_BYTES = 4
READING_HEADS = b"\x30", b"\x32", b"\x31", b"\x33"
"""The first byte of a PUBLISH with QoS 0 and with QoS 1, without and with the retain flag."""

type PlainPublish = tuple[PublishPacket, dict[str, Value], bytes]
"""A packet, its attributes and its encoded publication."""

_HEADS = {0x30 | qos << 1 | retain: (head, qos, retain) for head, (qos, retain) in PLAIN_HEADS.items() if qos < 2}
"""For each first byte of a PUBLISH that the fast decoder accepts: (prefix of the stored payload, QoS, retain flag)."""

_encode = msgspec.msgpack.Encoder().encode


def puback_ids(data: bytes) -> tuple[int, ...]:
    """Return the packet identifiers if `data` consists of whole PUBACKs without a reason code, and otherwise none."""
    count, rest = divmod(len(data), PUBACK_BYTES)
    if rest or data[::4] != b"\x40" * count or data[1::4] != b"\x02" * count:
        return ()
    packet_ids = struct.unpack(f">{2 * count}H", data)[1::2]
    return packet_ids if all(packet_ids) else ()


class PlainReader:
    """The fast path for a typical PUBLISH, which decodes it and encodes the broker's publication in one step."""

    __slots__ = ("_packet_bytes", "_payloads", "_publication_bytes", "_topics")

    def __init__(self, settings: MqttSettings, topics: KnownTopics, payloads: PayloadReader) -> None:
        self._topics = topics.names
        self._payloads = payloads
        self._publication_bytes = settings.publication_bytes
        longest = min(PLAIN_PACKET_BYTES, settings.packet_bytes, settings.string_bytes // 4)
        self._packet_bytes = longest if settings.attributes > 1 else 0  # 0 disables the fast path

    def read(self, data: bytes, version: int) -> PlainPublish | None:
        """Return None unless `data` is exactly one plain PUBLISH."""
        try:
            head, qos, retain = _HEADS[data[0]]
            size, topic_at = data[1], 2
            if size > 127:  # the Remaining Length has a second byte
                size, topic_at = size - 128 + (data[2] << 7), 3
            # The topic starts with its length in two bytes. The high byte must be 0.
            if not topic_at + size == len(data) <= self._packet_bytes or data[topic_at]:
                return None
            begin = topic_at + 2 + data[topic_at + 1]
            topic, packet_id = self._topics[data[topic_at + 2 : begin]], 0
            if qos:
                packet_id = data[begin] << 8 | data[begin + 1]
                begin += 2
                if not packet_id:
                    return None
            if version == 5:
                if data[begin]:  # the length of the properties
                    return None
                begin += 1
        except LookupError:  # another first byte, an unknown topic, or a truncated packet
            return None
        payload, meaning = data[begin:], self._payloads.meaning(topic)
        if not payload or topic[0] == "$" or (meaning.side and meaning.about(payload)):
            return None
        if (attributes := self._payloads.single(topic, payload, meaning, 1, None)) is None:
            return None
        try:
            content = head + payload.decode()
        except UnicodeDecodeError:
            content = payload_attributes(payload, qos, retain, 4 * self._packet_bytes)[CONTENT]
        packed = _encode({CONTENT: content, **attributes})
        if len(packed) > self._publication_bytes:
            return None
        return PublishPacket(topic, payload, qos, retain, False, packet_id), attributes, packed
