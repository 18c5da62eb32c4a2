"""QoS 2 from the client of a kept session: each message is published once, whichever connection brings it.

Before a message is passed on, its packet identifier is stored with the instance and sequence of its publication.
If it comes again on a later connection, nobody knows how far the first copy has got: a crash may have lost it. So it is
published again under the same instance and sequence, and the cluster leaves out the double, as it does for the SDK.
A retained double would still replace a newer value of its topic. So the acknowledgement of a retained message is stored
too, and from then on a repetition is only answered.

PUBCOMP is written when the packet identifier is gone from the disk, since the client may use it again after that.
"""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

import msgspec

from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import PubcompPacket, PublishPacket
from cluster.wire.frames import KeepIdentifiers
from cluster.wire.mqtt_state import ReceivedMessage

STORED = 4096
"""Packet identifiers without PUBREL; beyond them the oldest is forgotten. MQTT 3.1.1 sets no limit."""


class Receipts:
    """The stored packet identifiers. instance: of the present connection.

    _releasing: by request, the packet identifier whose PUBCOMP waits for it.
    _retained:  packet identifiers of retained messages whose acknowledgement is to be stored.
    """

    def __init__(self, link: MqttLink, instance: int, received: Mapping[int, ReceivedMessage]) -> None:
        self._link = link
        self._instance = instance
        self._received = dict(received)
        self._releasing: dict[int, int] = {}
        self._retained: set[int] = set()

    def find(self, packet: PublishPacket) -> ReceivedMessage | None:
        """Return how a message was published before; None if it is new.

        A device that has restarted may have lost its half of the session, and use the identifier for another message.
        """
        earlier = self._received.get(packet.packet_id)
        return earlier if earlier is not None and earlier.checksum == _checksum(packet) else None

    def add(self, packet: PublishPacket, sequence: int) -> None:
        """Have a new message's identifier stored; the connection point takes no Publish until it is on disk."""
        if len(self._received) >= STORED:
            self.remove(next(iter(self._received)))
        received = self._received[packet.packet_id] = ReceivedMessage(self._instance, sequence, _checksum(packet))
        self._link.to_broker.append(KeepIdentifiers(0, received={packet.packet_id: received}))

    def await_acknowledgement(self, packet: PublishPacket) -> None:
        """Take note that a message with a stored identifier is passed on, for the first time or again."""
        if packet.retain:
            self._retained.add(packet.packet_id)

    def acknowledged(self, packet_id: int) -> None:
        """Have the acknowledgement of a message stored, if the message is retained."""
        if packet_id in self._retained:
            self._retained.remove(packet_id)
            received = msgspec.structs.replace(self._received[packet_id], is_acknowledged=True)
            self._received[packet_id] = received
            self._link.to_broker.append(KeepIdentifiers(0, received={packet_id: received}))

    def remove(self, packet_id: int, request: int = 0) -> None:
        """Forget a packet identifier. request: as in KeepIdentifiers."""
        self._received.pop(packet_id, None)
        self._retained.discard(packet_id)
        self._link.to_broker.append(KeepIdentifiers(request, received={packet_id: None}))

    def release(self, packet_id: int) -> None:
        """Take a PUBREL. One that is repeated, or for an unknown identifier, causes no write to the disk."""
        if packet_id in self._received:
            request = self._link.new_request()
            self._releasing[request] = packet_id
            self.remove(packet_id, request)
        elif packet_id not in self._releasing.values():
            self._link.write(PubcompPacket(packet_id))

    def stored(self, request: int) -> None:
        """Write the PUBCOMP that has waited for this request, if one has."""
        if request in self._releasing:
            self._link.write(PubcompPacket(self._releasing.pop(request)))


def _checksum(packet: PublishPacket) -> int:
    return crc32(packet.payload, crc32(packet.topic.encode()))
