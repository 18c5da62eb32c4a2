"""The PUBLISH packets on their way to one client: packet identifiers, acknowledgements, topic aliases.

An exchange is a PUBLISH of QoS 1 with its PUBACK, or one of QoS 2 with PUBREC, PUBREL and PUBCOMP. A notification is
reported to the connection point as taken when all its packets are written and their exchanges are complete.

A kept session stores how far each exchange has got. The connection point offers the unsettled notifications again on
the next connection, and each exchange goes on from there under its packet identifier [4.4.0-1]. For QoS 2, PUBLISH and
PUBREL are written only after that step is on disk. Otherwise the message could come as a new one after a crash.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable, Mapping
from zlib import crc32

import msgspec

from cluster.mqtt.encoding import encode, encode_publish
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import PacketType, PublishPacket, PubrelPacket
from cluster.mqtt.reasons import Reason, ViolationError, protocol_error
from cluster.wire.frames import Consumed, KeepIdentifiers, Settle
from cluster.wire.mqtt_state import SentMessage

IN_FLIGHT_MAX = 100
"""Exchanges that may be underway with a client that names no Receive Maximum."""
IDENTIFIERS = 65_535
STORED = 4096
"""Packet identifiers of a kept session beyond which those of complete exchanges are not stored."""
CHANGES_PER_FRAME = 64
ALIAS_BYTES = 1 << 20
"""Memory for the topics that have an alias at one client, some 8,000 usual ones; others are always written out."""

_ALIAS_OVERHEAD_BYTES = 100
_COMPLETE = 0
_FIRST_ANSWER = {1: PacketType.PUBACK, 2: PacketType.PUBREC}


class _OpenNotification(msgspec.Struct):
    """A notification that is not settled. position: in a kept session; 0 if the session does not have it any more.

    unfinished: how many of its packets wait or are underway. packet_ids: of its complete exchanges that are stored.
    """

    position: int
    unfinished: int = 1
    packet_ids: list[int] = []


class Exchanges:
    """One client's outgoing publications.

    underway_max: how many exchanges may be underway. aliases_max: how many topics may get a number.
    is_kept:      the session outlives the connection. is_held: nothing is reported, as the client does not read.
    _sent:        by packet identifier, all that are in use. _underway: those whose exchange runs on this connection.
    _earlier:     position -> copy -> packet identifier, from earlier connections, until the notification comes again.
    _waiting:     packets for which there is no room in _underway, with copy and notification.
    _done:        positions of notifications that are taken and not reported; _freed: their packet identifiers.
    _unstored:    changes of _sent that the connection point has not been told.
    _blocked:     by request, in order, the packets that are written when it is done; under 0 until it has a number.
    """

    def __init__(self, link: MqttLink) -> None:
        self._link = link
        self.in_flight_max = IN_FLIGHT_MAX
        self.aliases_max = 0
        self.is_persistent = self.is_held = False
        self._aliases: dict[str, int] = {}
        self._alias_bytes = 0
        self._sent: dict[int, SentMessage] = {}
        self._in_flight: dict[int, _OpenNotification] = {}
        self._earlier: dict[int, dict[int, int]] = {}
        self._waiting: deque[tuple[PublishPacket, int, _OpenNotification]] = deque()
        self._done: list[int] = []
        self._freed: list[int] = []
        self._unstored: dict[int, SentMessage | None] = {}
        self._blocked: dict[int, list[bytes]] = {}
        self._consumed = self._last_id = 0

    def resume(self, sent: Mapping[int, SentMessage], gone: list[int]) -> None:
        """Take up the exchanges of earlier connections. gone: positions of notifications that will not come again."""
        self._sent.update(sent)
        for packet_id, one in sent.items():
            self._earlier.setdefault(one.position, {})[one.copy] = packet_id
        for position in gone:
            self._end_earlier(self._earlier.pop(position), _OpenNotification(0))

    # Sending ------------------------------------------------------------------------------------------------------

    def send(self, position: int, packets: Mapping[str, PublishPacket]) -> None:
        """Send the packets of a notification, which may be none. packets: by a name that is the same each time."""
        notification = _OpenNotification(position)
        earlier = self._earlier.pop(position, {})
        for name, packet in packets.items():
            if not packet.qos and not earlier:
                self.write(packet)
                continue
            copy = crc32(name.encode())
            if copy in earlier:
                sent = self._sent[earlier[copy]]
                if sent.due in (_COMPLETE, PacketType.PUBCOMP):
                    continue
                qos = 1 if sent.due == PacketType.PUBACK else 2
                packet = msgspec.structs.replace(packet, qos=qos, duplicate=True, packet_id=earlier.pop(copy))
            if packet.qos:
                notification.unfinished += 1
                self._waiting.append((packet, copy, notification))
            else:
                self.write(packet)
        self._end_earlier(earlier, notification)
        self._send_waiting()

    @property
    def takes_plain(self) -> bool:
        """Whether `send_plain` will do: topics get no aliases, and no exchange of an earlier connection is left."""
        return not self.aliases_max and not self._earlier

    def send_plain(self, positions: Iterable[int], packets: bytes) -> None:
        """Send notifications that have one packet each, of QoS 0."""
        self._write_in_order(packets)
        self._done += positions

    def _end_earlier(self, earlier: Mapping[int, int], notification: _OpenNotification) -> None:
        """End exchanges whose PUBLISH is not sent again. The client may hold an identifier of QoS 2 until PUBREL."""
        for packet_id in earlier.values():
            if self._sent[packet_id].due in (PacketType.PUBREC, PacketType.PUBCOMP):
                notification.unfinished += 1
                self._in_flight[packet_id] = notification
                self._release(packet_id)
            else:
                notification.packet_ids.append(packet_id)
        self._count_down(notification)

    def _send_waiting(self) -> None:
        while self._waiting and len(self._in_flight) < self.in_flight_max and len(self._sent) < IDENTIFIERS:
            packet, copy, notification = self._waiting.popleft()
            packet_id = packet.packet_id or self._new_identifier()
            self._in_flight[packet_id] = notification
            self._record(packet_id, SentMessage(notification.position, copy, _FIRST_ANSWER[packet.qos]))
            if not self.write(msgspec.structs.replace(packet, packet_id=packet_id)):
                self._complete(packet_id)

    def _new_identifier(self) -> int:
        self._last_id = self._last_id % IDENTIFIERS + 1
        while self._last_id in self._sent:
            self._last_id = self._last_id % IDENTIFIERS + 1
        return self._last_id

    def write(self, packet: PublishPacket) -> bool:
        """Write a PUBLISH; return False for one that the client can't take, which is left out [3.1.2-25]."""
        link = self._link
        alias = self._aliases.get(packet.topic)
        known = alias is not None
        if alias is None and len(self._aliases) < self.aliases_max and self._alias_bytes < ALIAS_BYTES:
            alias = len(self._aliases) + 1
        if alias is not None:
            properties = msgspec.structs.replace(packet.properties, topic_alias=alias)
            packet = msgspec.structs.replace(packet, topic="" if known else packet.topic, properties=properties)
        try:
            data = encode_publish(packet, link.version)
        except ViolationError:
            return False  # with its echo, the topic has become too long
        if link.limit and len(data) > link.limit:
            return False
        if alias is not None and not known:
            self._aliases[packet.topic] = alias
            self._alias_bytes += len(packet.topic.encode()) + _ALIAS_OVERHEAD_BYTES
        self._write_in_order(data)
        return True

    def _write_in_order(self, data: bytes) -> None:
        """Write a packet behind those that wait for the disk."""
        (next(reversed(self._blocked.values())) if self._blocked else self._link.to_client).append(data)

    # The client's answers -----------------------------------------------------------------------------------------

    def answered(self, came: PacketType, packet_id: int, reason: Reason) -> None:
        """Take a PUBACK, PUBREC or PUBCOMP. Raises ViolationError where another one is due."""
        goes_on = came == PacketType.PUBREC and reason < Reason.UNSPECIFIED_ERROR
        if packet_id not in self._in_flight:
            # An exchange of an earlier connection goes on when its notification comes again, not before.
            if goes_on and packet_id not in self._sent:
                self._link.write(PubrelPacket(packet_id))
            return
        due = self._sent[packet_id].due
        if due != came and not (due == PacketType.PUBCOMP and came == PacketType.PUBREC):
            raise protocol_error(f"{came.name} where {PacketType(due).name} is due")
        if goes_on:
            self._release(packet_id)
        else:
            self._complete(packet_id)
            self._send_waiting()

    def _release(self, packet_id: int) -> None:
        if self._sent[packet_id].due != PacketType.PUBCOMP:
            self._record(packet_id, msgspec.structs.replace(self._sent[packet_id], due=PacketType.PUBCOMP))
        self._write_in_order(encode(PubrelPacket(packet_id), self._link.version))

    def _complete(self, packet_id: int) -> None:
        notification = self._in_flight.pop(packet_id)
        if self.is_persistent and len(self._sent) <= STORED:
            # Until the notification is settled it may come again, and this copy must be left out then.
            self._record(packet_id, msgspec.structs.replace(self._sent[packet_id], due=_COMPLETE))
            notification.packet_ids.append(packet_id)
        else:
            self._record(packet_id, None)
        self._count_down(notification)

    def _count_down(self, notification: _OpenNotification) -> None:
        notification.unfinished -= 1
        if not notification.unfinished:
            self._done.append(notification.position)
            self._freed += notification.packet_ids

    # The connection point -----------------------------------------------------------------------------------------

    def _record(self, packet_id: int, sent: SentMessage | None) -> None:
        """Record how far an exchange has got; None frees its packet identifier."""
        if sent is None:
            del self._sent[packet_id]
        else:
            self._sent[packet_id] = sent
        if self.is_persistent:
            self._unstored[packet_id] = sent
            if sent is not None and sent.due in (PacketType.PUBREC, PacketType.PUBCOMP):
                self._blocked.setdefault(0, [])

    def flush(self) -> None:
        """Report what the client has taken since the last call, and then have the packet identifiers stored."""
        if self._done and not self.is_held:
            self._settle()
        if self._unstored:
            changes, self._unstored = list(self._unstored.items()), {}
            for first in range(0, len(changes), CHANGES_PER_FRAME):
                request = 0
                if first + CHANGES_PER_FRAME >= len(changes) and 0 in self._blocked:
                    request = self._link.new_request()
                    self._blocked[request] = self._blocked.pop(0)
                self._link.to_broker.append(KeepIdentifiers(request, dict(changes[first : first + CHANGES_PER_FRAME])))

    def _settle(self) -> None:
        done, self._done = list(filter(None, self._done)), []
        if self.is_persistent and done:
            self._link.to_broker.append(Settle(struct.pack(f"<{len(done)}Q", *done), b""))
        elif done:
            self._consumed += len(done)
            self._link.to_broker.append(Consumed(self._consumed))
        while self._freed:
            self._record(self._freed.pop(), None)

    def stored(self, request: int) -> None:
        """Write the packets that have waited for this request, if any have."""
        self._link.to_client += self._blocked.pop(request, ())
