"""Publishes each incoming QoS 2 message of a persistent session exactly once, across connections.

Before a message is published, its packet identifier is stored with the publication's instance and sequence. If the
client retransmits it on a later connection, the first copy may have been lost in a crash. So the message is published
again with the same instance and sequence, and the cluster deduplicates it.

A duplicate of a retained message would still replace a newer value. So the acknowledgement of a retained message is
stored too, and later retransmissions get a reply without being published. The connection point does the same for all
messages of a connection that has ended.

PUBCOMP is sent only after the packet identifier is deleted from disk, since the client may then reuse it.
"""

from collections.abc import Mapping
from zlib import crc32

import msgspec

from cluster.helpers.empty import NO_DICT, NO_SET
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import PubcompPacket, PublishPacket
from cluster.wire.frames import KeepIdentifiers
from cluster.wire.mqtt_state import ReceivedMessage

STORED = 4096
"""Maximum stored QoS 2 packet identifiers that await PUBREL; the oldest is evicted. MQTT 3.1.1 sets no limit."""


class Receipts:
    """The stored packet identifiers of incoming QoS 2 messages. `instance` identifies the current connection."""

    __slots__ = ("_instance", "_link", "_received", "_releasing", "_retained")

    def __init__(self, link: MqttLink, instance: int, received: Mapping[int, ReceivedMessage]) -> None:
        self._link = link
        self._instance = instance
        self._received = dict(received) or NO_DICT
        self._releasing: dict[int, int] = NO_DICT
        """For each pending deletion request, the packet identifier whose PUBCOMP waits for it."""
        self._retained: set[int] = NO_SET
        """Packet identifiers of retained messages whose acknowledgement is still to be stored."""

    @property
    def awaits_broker(self) -> bool:
        return bool(self._releasing)

    def find(self, packet: PublishPacket) -> ReceivedMessage | None:
        """Return the record of a retransmitted message, or None if the message is new.

        The checksum is compared because a restarted device may reuse an identifier for a different message.
        """
        earlier = self._received.get(packet.packet_id)
        return earlier if earlier is not None and earlier.checksum == _checksum(packet) else None

    def add(self, packet: PublishPacket, sequence: int, readings: int) -> None:
        """Store a new QoS 2 message's packet identifier. Further publications are delayed until it is on disk."""
        if len(self._received) >= STORED:
            self.remove(next(iter(self._received)))
        received = ReceivedMessage(self._instance, sequence, _checksum(packet), readings=readings)
        self._received = self._received or {}
        self._received[packet.packet_id] = received
        self._link.to_broker.append(KeepIdentifiers(0, received={packet.packet_id: received}))

    def await_acknowledgement(self, packet: PublishPacket) -> None:
        """If a QoS 2 message is retained, remember to write its acknowledgement to disk when that arrives."""
        if packet.retain:
            self._retained = self._retained or set()
            self._retained.add(packet.packet_id)

    def acknowledged(self, packet_id: int) -> None:
        """Persist that a retained QoS 2 message was acknowledged, so that a retransmission is not published again."""
        if packet_id in self._retained:
            self._retained.remove(packet_id)
            received = msgspec.structs.replace(self._received[packet_id], is_acknowledged=True)
            self._received[packet_id] = received
            self._link.to_broker.append(KeepIdentifiers(0, received={packet_id: received}))

    def remove(self, packet_id: int, request: int = 0) -> None:
        """Delete a stored packet identifier. A non-zero `request` is confirmed once the deletion is on disk."""
        self._received.pop(packet_id, None)
        self._retained.discard(packet_id)
        self._link.to_broker.append(KeepIdentifiers(request, received={packet_id: None}))

    def release(self, packet_id: int) -> None:
        """Handle a PUBREL. A repeated PUBREL, or one for an unknown identifier, causes no disk write."""
        if packet_id in self._received:
            request = self._link.new_request()
            self._releasing = self._releasing or {}
            self._releasing[request] = packet_id
            self.remove(packet_id, request)
        elif packet_id not in self._releasing.values():
            self._link.write(PubcompPacket(packet_id))

    def stored(self, request: int) -> None:
        """Send the PUBCOMP, if any, that was waiting for this request to delete its packet identifier from disk."""
        if request in self._releasing:
            self._link.write(PubcompPacket(self._releasing.pop(request)))


def _checksum(packet: PublishPacket) -> int:
    return crc32(packet.payload, crc32(packet.topic.encode()))
