"""The usual packet of a device -> a publication, in one step.

A *plain* PUBLISH has QoS 0 or 1, a topic that came before, no properties, and a short payload of text. If a read holds
one and nothing else, it is packed here, to the same bytes that `reader.py` and `publishing.py` would make in twice the
time. Every other read is left to those, which also find what is wrong with it.
"""

from __future__ import annotations

import msgspec

from cluster.mqtt.link import MqttSettings
from cluster.mqtt.packets import PublishPacket
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reader import KnownTopics
from cluster.wire.content import CONTENT, PLAIN_HEADS

PLAIN_PACKET_BYTES = 2048
"""The longest payload that takes the direct path, on which a client does not wait for its turn."""

_HEADS = {0x30 | qos << 1: head for head, (qos, retain) in PLAIN_HEADS.items() if qos < 2 and not retain}
"""First byte of a plain PUBLISH -> how its content begins."""
_QOS_1 = 0x32

_encode = msgspec.msgpack.Encoder().encode


class PlainReader:
    """Packs plain PUBLISH packets. _packet_bytes: up to this length, the content of a packet fits one attribute."""

    __slots__ = ("_packet_bytes", "_payloads", "_publication_bytes", "_topics")

    def __init__(self, settings: MqttSettings, topics: KnownTopics, payloads: PayloadReader) -> None:
        self._topics = topics.names
        self._payloads = payloads
        self._publication_bytes = settings.publication_bytes
        longest = min(PLAIN_PACKET_BYTES, settings.packet_bytes, settings.string_bytes // 4)
        self._packet_bytes = longest if settings.attributes > 1 else 0

    def read(self, data: bytes, version: int) -> tuple[PublishPacket, bytes] | None:
        """Return the publication and its packet identifier, 0 with QoS 0; None if `data` is no plain PUBLISH."""
        try:
            head, size, at = _HEADS[data[0]], data[1], 2
            if size > 127:
                size, at = size - 128 + (data[2] << 7), 3
            if not at + size == len(data) <= self._packet_bytes or data[at]:
                return None
            begin = at + 2 + data[at + 1]
            topic, packet_id = self._topics[data[at + 2 : begin]], 0
            if data[0] == _QOS_1:
                packet_id = data[begin] << 8 | data[begin + 1]
                begin += 2
                if not packet_id:
                    return None
            if version == 5:
                if data[begin]:
                    return None
                begin += 1
            payload = data[begin:]
            content = head + payload.decode()
        except (LookupError, UnicodeDecodeError):
            return None
        if not payload or topic[0] == "$":
            return None
        packed = _encode({CONTENT: content, **self._payloads.attributes(topic, payload, 1)})
        if len(packed) > self._publication_bytes:
            return None
        return PublishPacket(topic, payload, 1 if packet_id else 0, False, False, packet_id), packed
