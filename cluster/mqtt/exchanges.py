"""Tracks the PUBLISH packets sent to one client: their packet identifiers and acknowledgements.

An exchange is a QoS 1 PUBLISH with its PUBACK, or a QoS 2 PUBLISH with its PUBREC, PUBREL and PUBCOMP. A notification
is reported to the connection point as consumed when all its packets are written and their exchanges are complete.

    state          recorded in                   event                           next state
    ------------   ---------------------------   -----------------------------   --------------------------------
    queued         `_queued`                     the Receive Maximum allows it   PUBACK due, or PUBREC due (QoS 2)
    PUBACK due     `_sent` and `_in_flight`      PUBACK                          complete
    PUBREC due     `_sent` and `_in_flight`      PUBREC                          PUBCOMP due; complete if refused
    PUBCOMP due    `_sent` and `_in_flight`      PUBCOMP                         complete
    complete       `_sent`, if persistent        its notification is reported    none: the identifier is free
    interrupted    `_sent` and `_resumed_ids`    its notification is resent      queued, PUBCOMP due or complete

`send` handles every case. Two fast paths for QoS 1 start at "PUBACK due": `send_plain_qos_1` for one encoded packet,
and `begin_range` for a persistent session's packets that the caller writes and stores itself. While such exchanges
begin and end in order, they are recorded only in `_range`. Any other use of packet identifiers lists them first.

A persistent session stores the state of each exchange. After a reconnect the connection point redelivers the unsettled
notifications, and each exchange resumes under its packet identifier [4.4.0-1]. For QoS 2, PUBLISH and PUBREL are sent
only once that step is on disk. Otherwise a crash could deliver the message again as a new one.

A clean session has no other record of its sent messages, so it keeps those of its shared subscriptions here, for the
case that it leaves their groups (`connection_point/hand_back/`).

A *copy* is one of several PUBLISH packets for the same notification, identified by the CRC-32 of its name. A *plain*
packet comes from the fast encoder (`plain_delivery.py`). `helpers/empty.py` explains the idiom `x = x or {}`.
"""

import struct
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple
from zlib import crc32

import msgspec
import numpy as np

from cluster.helpers import fast_paths
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.helpers.empty import NO_DEQUE, NO_DICT, NO_LIST, NO_SET
from cluster.messages.hand_back import SharedMessage
from cluster.mqtt.encoding import encode, encode_publish_head
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import PacketType, PublishPacket, PubrelPacket
from cluster.mqtt.plain_reading import PUBACK_BYTES, puback_ids
from cluster.mqtt.reasons import Reason, ViolationError, protocol_error
from cluster.mqtt.topic_aliases import TopicAliases
from cluster.wire.frames import Consumed, KeepIdentifiers, Settle
from cluster.wire.mqtt_state import IDENTIFIERS, RESERVED_IDS_MAX, SentMessage, SentRange
from cluster.wire.pieces import LARGE_BYTES

WINDOW_FULL_MS, WINDOW_QUIET_MS = 5000, 600_000
"""A subscriber's window is logged once it has been full for WINDOW_FULL_MS, and at most every WINDOW_QUIET_MS."""
CHANGES_PER_FRAME = 64

_COMPLETE = 0  # the `SentMessage.due` of an exchange that expects no further packet
_UNREQUESTED = 0  # the key in `_awaiting_disk` for a disk write that `flush` has yet to request
_PUBACK = PacketType.PUBACK  # looking up an enum member is slow
_PUBACKS = (np.arange(1, IDENTIFIERS + 1) | 0x4002 << 16).astype(">u4").tobytes()
"""The PUBACK for each packet identifier, in order."""
_QOS_2_ANSWERS = PacketType.PUBREC, PacketType.PUBCOMP
_FIRST_ANSWER = {1: PacketType.PUBACK, 2: PacketType.PUBREC}


type SharedMatch = tuple[int, SharedMessage]
"""The number of a shared subscription, and a message that it has matched."""


class _OpenNotification(msgspec.Struct, gc=False):
    """A notification whose delivery to the MQTT client is not yet complete."""

    position: int
    """The notification's position in a persistent session, or 1 in a clean one; 0 if the session no longer has it."""
    unfinished: int = 1
    """How many of the notification's PUBLISH packets are waiting to be sent or acknowledged.

    While `send` adds packets, the initial 1 keeps the notification open. `_finish_resumed` then subtracts it.
    """
    packet_ids: tuple[int, ...] = ()
    """The packet identifiers of its completed deliveries, which stay reserved until the whole notification is done."""
    shared: dict[int, SharedMatch] | None = None
    """The copies that could still pass to another member of their group. A split message can have several."""

    def shared_as(self, copy: int) -> SharedMatch | None:
        return None if self.shared is None else self.shared.get(copy)

    def bind(self, copy: int) -> None:
        """Keep a copy's message with this client for good."""
        if self.shared and (bound := self.shared.get(copy)) is not None:
            self.shared = {other: one for other, one in self.shared.items() if one is not bound}


class WindowUse(NamedTuple):
    """What the connection point needs to separate the client's part of a round trip from the broker's."""

    reached_maximum: int = 0  # the Receive Maximum, if messages wait for it
    unwritten: int = 0  # the packets that wait for the disk
    answers: int = 1  # how many packets of the client complete an exchange


class Exchanges:
    """Sends PUBLISH packets to one client, and tracks their QoS 1 and 2 handshakes (exchanges)."""

    __slots__ = (
        "_awaiting_disk", "_consumed", "_delivered", "_ids_to_free", "_in_flight", "_last_id", "_link", "_queued",
        "_range", "_resumed_ids", "_sent", "_unstored", "_window_log_ms", "_withheld", "aliases", "continued",
        "in_flight_max", "is_persistent", "is_socket_full", "unsent_from",
    )  # fmt: skip

    def __init__(self, link: MqttLink) -> None:
        self._link = link
        self.in_flight_max = IDENTIFIERS  # until CONNECT sets it
        self._window_log_ms = 0  # when to log the window if it is still full; 0 if it is not full
        self.aliases: TopicAliases | None = None  # None if the client accepts none
        self.is_persistent = False
        self.is_socket_full = False  # if so, completed deliveries are not reported
        self._sent: dict[int, SentMessage] = NO_DICT
        """The state of every packet identifier in use."""
        self._in_flight: dict[int, _OpenNotification] = NO_DICT
        """The notification behind each unfinished QoS 1 or 2 delivery on this connection, by packet identifier."""
        self._range: SentRange | None = None
        """The latest exchanges, if they are in neither `_sent` nor `_in_flight`. Never empty."""
        self._resumed_ids: dict[int, dict[int, int]] = NO_DICT
        """The packet identifiers that earlier connections used for each notification, by position and copy."""
        self._queued: deque[tuple[PublishPacket, int, _OpenNotification, int]] = NO_DEQUE
        """PUBLISH packets that are held back because the client's Receive Maximum is reached.

        Each entry is (packet, id of this copy of the notification, notification, time of queueing in µs).
        """
        self._withheld: list[SharedMatch] = NO_LIST
        """A clean session's messages that came after its UNSUBSCRIBE or DISCONNECT, until it leaves."""
        self._delivered: list[int] = NO_LIST
        """The session positions of fully delivered notifications, not yet reported to the connection point."""
        self._ids_to_free: list[int] = NO_LIST  # the packet identifiers to free when `_delivered` is reported
        self._unstored: dict[int, SentMessage | None] = NO_DICT
        """Changes to the packet identifiers' state that have not yet been sent to the connection point for storage."""
        self._awaiting_disk: dict[int, list[bytes]] = NO_DICT
        """Outgoing packets that wait for a disk write, by the number of the write request."""
        self._consumed = 0  # the total of a clean session's notifications that were reported as delivered
        self._last_id = 0
        self.continued: set[int] = NO_SET
        """The positions whose exchanges have outlasted a move of the session. Their redelivery is skipped."""
        self.unsent_from = 0
        """The first position that was still unsent when the session last moved, or 0.

        If the former home crashes during the move, it flags these as redelivered, which would skip those with QoS 0.
        """

    @property
    def awaits_broker(self) -> bool:
        return bool(self._awaiting_disk)

    @property
    def _open(self) -> int:
        """The number of unfinished exchanges."""
        return len(self._in_flight) + (0 if self._range is None else len(self._range.copies))

    @property
    def unsent(self) -> int:
        return len(self._queued) + sum(self._sent[one].due == PacketType.PUBREC for one in self._in_flight)

    def window_use(self) -> WindowUse:
        oldest = next(iter(self._in_flight), None)
        is_qos_2 = oldest is not None and self._sent[oldest].due != _PUBACK
        unwritten = sum(map(len, self._awaiting_disk.values()))
        return WindowUse(self.in_flight_max if self._queued else 0, unwritten, 1 + is_qos_2)

    def watch_window(self, now_ms: int, configured: int, *, has_backlog: bool) -> bool:
        """Return whether unacknowledged messages hold further ones back, and log that if it lasts.

        Args:
            configured: The broker's limit, which the client's Receive Maximum may have lowered.
            has_backlog: The session has notifications for which this connection has no credit.
        """
        is_full = bool((has_backlog or self._queued) and self._open) and not self.is_socket_full
        if not is_full:
            if self._window_log_ms <= now_ms + WINDOW_FULL_MS:  # otherwise it keeps the log quiet
                self._window_log_ms = 0
        elif not self._window_log_ms:
            self._window_log_ms = now_ms + WINDOW_FULL_MS
        elif now_ms >= self._window_log_ms:
            self._window_log_ms = now_ms + WINDOW_QUIET_MS
            limit = "mqtt.in_flight_messages" if self.in_flight_max == configured else "its Receive Maximum"
            waiting = f"messages wait until it acknowledges some of the {self._open:,} in flight"
            self._link.log(
                "window full", f"{waiting}; the limits are {limit} ({self.in_flight_max:,}) and flow.flight_bytes"
            )
        return is_full

    def deadline_ms(self) -> Deadline:
        return self._window_log_ms if self._window_log_ms and self._open else NO_DEADLINE

    def relocated(self) -> None:
        """Continue the open exchanges with another connection point, which has not sent their notifications."""
        self._list_range()
        unfinished = [*self._in_flight.values(), *(notification for _, _, notification, _ in self._queued)]
        if self.is_persistent:
            self.continued = {*self._delivered, *(one.position for one in unfinished)} or NO_SET
            return
        self._consumed, self._delivered = 0, NO_LIST
        for one in unfinished:
            one.position = 0

    def resume(self, sent: Mapping[int, SentMessage], gone: list[int]) -> None:
        """Restore the unfinished QoS 1 and 2 handshakes after a reconnect.

        `gone` has the queue positions of the notifications that will not be redelivered.
        """
        if sent:
            self._sent, self._resumed_ids = self._sent | dict(sent), self._resumed_ids or {}
        for packet_id, one in sent.items():
            self._resumed_ids.setdefault(one.position, {})[one.copy] = packet_id
        for position in gone:
            self._finish_resumed(self._resumed_ids.pop(position), _OpenNotification(0))

    # Sending ------------------------------------------------------------------------------------------------------

    def send(
        self, position: int, packets: Mapping[str, PublishPacket], shared: Mapping[str, SharedMatch] = NO_DICT
    ) -> None:
        """Send the PUBLISH packets of one notification. There may be none.

        Each packet's key in `packets` identifies it if the notification is redelivered. `shared` has the same keys,
        for the packets of shared subscriptions.
        """
        self._list_range()
        notification = _OpenNotification(position)
        if shared:
            notification.shared = {crc32(name.encode()): one for name, one in shared.items()}
        earlier = self._resumed_ids.pop(position, {})
        for name, packet in packets.items():
            if not packet.qos and not earlier:
                self.write(packet)
                continue
            copy = crc32(name.encode())
            if copy in earlier:
                sent = self._sent[earlier[copy]]
                if sent.due in (_COMPLETE, PacketType.PUBCOMP):  # the client has this packet already
                    continue
                qos = 1 if sent.due == PacketType.PUBACK else 2
                packet = msgspec.structs.replace(packet, qos=qos, duplicate=True, packet_id=earlier.pop(copy))
            if packet.qos:
                notification.unfinished += 1
                self._queued = self._queued or deque()
                self._queued.append((packet, copy, notification, self._link.now_us))
            else:
                self.write(packet)
        self._finish_resumed(earlier, notification)
        self._send_queued()

    def resumes(self, position: int) -> bool:
        """Return whether any PUBLISH of a notification was already sent on an earlier connection."""
        return position in self._resumed_ids

    def has_begun(self, position: int, name: str) -> bool:
        """Return whether the packet with the key `name` (see `send`) was already sent on an earlier connection."""
        return crc32(name.encode()) in self._resumed_ids.get(position, ())

    @property
    def takes_plain(self) -> bool:
        """Whether the fast encoder may be used: there are no topic aliases and no handshakes left to resume."""
        return fast_paths.ENABLED and self.aliases is None and not self._resumed_ids

    def send_plain(self, positions: Iterable[int], packets: bytes) -> None:
        """Send already encoded QoS 0 packets, one for each notification."""
        self._write_in_order(packets)
        self._delivered = self._delivered or []
        self._delivered += positions

    @property
    def has_capacity(self) -> bool:
        """Whether a new QoS 1 message can be written at once, within the client's Receive Maximum."""
        return not self._queued and self._open < self.in_flight_max and len(self._sent) + self._open < IDENTIFIERS

    def send_plain_qos_1(
        self, position: int, head: bytes, tail: bytes, copy: int, shared: SharedMatch | None = None
    ) -> None:
        """Send a notification's only packet, which lacks only its identifier. `has_capacity` must be true."""
        self._list_range()
        packet_id = self._new_identifier(position)
        self._add_in_flight(packet_id, _OpenNotification(position, 1, (), shared and {copy: shared}))
        self._record(packet_id, SentMessage(position, copy, _PUBACK))
        self._write_in_order(head + packet_id.to_bytes(2) + tail)

    def begin_range(self, sent: SentRange) -> bool:
        """Begin QoS 1 exchanges that the caller writes and stores itself, unless they would overtake or do not fit."""
        if self._awaiting_disk or self._unstored or self._queued or not self.takes_plain:
            return False
        if self._open + len(sent.copies) > self.in_flight_max:
            return False
        if self._range is not None and not self._range.is_followed_by(sent):
            self._list_range()
        if self._sent and not self._sent.keys().isdisjoint(sent.packet_ids):
            return False
        self._range = sent if self._range is None else self._range.joined(sent)
        return True

    def take_pubacks(self, data: bytes) -> range | dict[int, int]:
        """Handle PUBACKs that each complete a notification. Stops before the first one that `answered` must handle.

        Returns the positions to settle: as a range if they begin `_range`, and otherwise by packet identifier.
        """
        positions: dict[int, int] = {}
        if self._queued or self._unstored or self.is_socket_full:
            return positions
        if (sent_range := self._range) is not None:
            first, (count, rest) = sent_range.first, divmod(len(data), PUBACK_BYTES)
            is_next = _PUBACKS.startswith(data, PUBACK_BYTES * ((first - 1) % IDENTIFIERS))
            ended = range(first, first + count)
            if is_next and not rest and count <= len(sent_range.copies) and self.continued.isdisjoint(ended):
                self._range = sent_range.without(count)
                return ended
        packet_ids = puback_ids(data)
        if sent_range is not None and any(map(sent_range.packet_ids.__contains__, packet_ids)):
            self._list_range()
        in_flight, sent = self._in_flight, self._sent
        for packet_id in packet_ids:
            one = in_flight.get(packet_id)
            if one is None or one.unfinished > 1 or one.packet_ids or sent[packet_id].due != _PUBACK:
                break
            if not one.position or one.position in self.continued:
                break
            del in_flight[packet_id], sent[packet_id]
            positions[packet_id] = one.position
        self._in_flight, self._sent = in_flight or NO_DICT, sent or NO_DICT
        return positions

    def _list_range(self) -> None:
        if self._range is not None:
            listed, self._range = self._range.listed(), None
            self._sent, self._in_flight = self._sent or {}, self._in_flight or {}
            self._sent |= listed
            self._in_flight |= {packet_id: _OpenNotification(one.position) for packet_id, one in listed.items()}

    def _add_in_flight(self, packet_id: int, notification: _OpenNotification) -> None:
        self._in_flight = self._in_flight or {}
        self._in_flight[packet_id] = notification

    def _finish_resumed(self, earlier: Mapping[int, int], notification: _OpenNotification) -> None:
        """Finish the QoS handshakes that an earlier connection left open, without resending their PUBLISH.

        A QoS 2 handshake still needs a PUBREL.
        """
        for packet_id in earlier.values():
            if self._sent[packet_id].due in _QOS_2_ANSWERS:
                notification.unfinished += 1
                self._add_in_flight(packet_id, notification)
                self._send_pubrel(packet_id)
            else:
                notification.packet_ids += (packet_id,)
        self._count_down(notification)

    def _send_queued(self) -> None:
        while self._queued and len(self._in_flight) < self.in_flight_max and len(self._sent) < IDENTIFIERS:
            packet, copy, notification, since_us = self._queued.popleft()
            expires_s = packet.properties.message_expiry_interval
            if expires_s is not None and (waited_s := (self._link.now_us - since_us) // 1_000_000) > 0:
                if waited_s >= expires_s and not packet.packet_id:  # a started delivery is completed [3.3.2-5]
                    self._count_down(notification)
                    continue
                left = msgspec.structs.replace(packet.properties, message_expiry_interval=max(expires_s - waited_s, 0))
                packet = msgspec.structs.replace(packet, properties=left)
            if packet.qos == 2:
                notification.bind(copy)  # [4.8.2-5]
            packet_id = packet.packet_id or self._new_identifier(notification.position)
            self._add_in_flight(packet_id, notification)
            self._record(packet_id, SentMessage(notification.position, copy, _FIRST_ANSWER[packet.qos]))
            if not self.write(msgspec.structs.replace(packet, packet_id=packet_id)):
                self._complete(packet_id)
        self._queued = self._queued or NO_DEQUE

    def _new_identifier(self, position: int) -> int:
        """Return a free packet identifier. In a persistent session, the search starts from the queue position.

        A message thus usually keeps its identifier even if a crash has lost the record of it.
        """
        self._last_id = (position - 1 if self.is_persistent else self._last_id) % IDENTIFIERS + 1
        while self._last_id in self._sent:
            self._last_id = self._last_id % IDENTIFIERS + 1
        return self._last_id

    def write(self, packet: PublishPacket) -> bool:
        """Write a PUBLISH. Return False if it is skipped because it is too large for the client [3.1.2-25]."""
        link, topic = self._link, packet.topic
        if self.aliases is not None:
            packet = self.aliases.apply(packet)
        try:
            head = encode_publish_head(packet, link.version)
        except ViolationError:
            link.log("message not delivered", f"topic {topic[:100]!r} is too long with its where/FILTER/ prefix")
            return False
        if link.limit and (size := len(head) + len(packet.payload)) > link.limit:
            text = f"topic {topic[:100]!r}: {size} bytes exceed the client's Maximum Packet Size of {link.limit}"
            link.log("message not delivered", text)
            return False
        if self.aliases is not None:
            self.aliases.sent(packet)
        if len(packet.payload) < LARGE_BYTES:
            self._write_in_order(head + packet.payload)
        else:  # other clients share the payload
            self._write_in_order(head)
            self._write_in_order(packet.payload)
        return True

    def _write_in_order(self, data: bytes) -> None:
        """Write a packet or a piece of one, after any packets that wait for a disk write."""
        output = next(reversed(self._awaiting_disk.values())) if self._awaiting_disk else self._link.to_client
        output.append(data)

    # Leaving a shared group -------------------------------------------------------------------------------------------

    def withhold(self, message: SharedMatch) -> None:
        """Keep a message that is not sent because the client is leaving its group."""
        if not self.is_persistent:  # whose queue still has the message when the connection point learns of that
            self._withheld = self._withheld or []
            self._withheld.append(message)

    def withdraw_queued(self, is_leaving: Callable[[int], bool]) -> None:
        """Remove the unsent packets of the shared subscriptions for whose numbers `is_leaving` is true."""
        queued, self._queued = self._queued, deque()
        for entry in queued:
            packet, copy, notification, _ = entry
            one = notification.shared_as(copy) if notification.shared else None  # most have no shared match
            if one is None or packet.packet_id or not is_leaving(one[0]):  # only a retransmission has an identifier
                self._queued.append(entry)
            else:
                self._count_down(notification)
        self._queued = self._queued or NO_DEQUE

    def shared_messages(self, numbers: Container[int]) -> tuple[list[SharedMatch], list[SharedMatch]]:
        """Return what could pass from these subscriptions of a clean session to other members: (sent, unsent)."""
        sent = dict.fromkeys(one.shared_as(self._sent[packet_id].copy) for packet_id, one in self._in_flight.items())
        queued = [one.shared_as(copy) for _, copy, one, _ in self._queued if one.shared]
        unsent = dict.fromkeys([*queued, *self._withheld])
        return (
            [one for one in sent if one is not None and one[0] in numbers],
            [one for one in unsent if one is not None and one[0] in numbers and one not in sent],
        )

    def give_up_shared(self, numbers: Container[int]) -> None:
        """Drop the `shared_messages`. The exchanges of the sent ones go on, because the client may acknowledge them."""
        self.withdraw_queued(numbers.__contains__)
        self._withheld = [one for one in self._withheld if one[0] not in numbers] or NO_LIST
        for notification in self._in_flight.values():
            if notification.shared:
                notification.shared = {copy: one for copy, one in notification.shared.items() if one[0] not in numbers}

    # Acknowledgements from the client -----------------------------------------------------------------------------

    def answered(self, kind: PacketType, packet_id: int, reason: Reason) -> None:
        """Handle a PUBACK, PUBREC or PUBCOMP. Raises ViolationError if the exchange expects a different packet."""
        self._list_range()
        needs_pubrel = kind == PacketType.PUBREC and reason < Reason.UNSPECIFIED_ERROR
        if packet_id not in self._in_flight:
            # An exchange from an earlier connection resumes only when its notification is redelivered.
            if needs_pubrel and packet_id not in self._sent:
                self._link.write(PubrelPacket(packet_id))
            return
        due = self._sent[packet_id].due
        if due != kind and not (due == PacketType.PUBCOMP and kind == PacketType.PUBREC):  # PUBREC may repeat
            raise protocol_error(f"{kind.name} where {PacketType(due).name} is due")
        if needs_pubrel:
            self._send_pubrel(packet_id)
        else:
            self._complete(packet_id)
            self._send_queued()

    def _send_pubrel(self, packet_id: int) -> None:
        if self._sent[packet_id].due != PacketType.PUBCOMP:
            self._record(packet_id, msgspec.structs.replace(self._sent[packet_id], due=PacketType.PUBCOMP))
        self._write_in_order(encode(PubrelPacket(packet_id), self._link.version))

    def _complete(self, packet_id: int) -> None:
        notification = self._in_flight.pop(packet_id)
        self._in_flight = self._in_flight or NO_DICT
        if self.is_persistent and len(self._sent) <= RESERVED_IDS_MAX:
            # The notification can be redelivered until it is settled, and this copy must be skipped then.
            sent = self._sent[packet_id]
            self._record(packet_id, SentMessage(sent.position, sent.copy, _COMPLETE))
            notification.packet_ids += (packet_id,)
        else:
            self._record(packet_id, None)
        self._count_down(notification)

    def _count_down(self, notification: _OpenNotification) -> None:
        notification.unfinished -= 1
        if not notification.unfinished:
            self._delivered, self._ids_to_free = self._delivered or [], self._ids_to_free or []
            self._delivered.append(notification.position)
            self._ids_to_free += notification.packet_ids

    # The connection point -----------------------------------------------------------------------------------------

    def _record(self, packet_id: int, sent: SentMessage | None) -> None:
        """Record the state of an outgoing QoS 1 or 2 handshake. None frees its packet identifier."""
        if sent is None:
            del self._sent[packet_id]
            self._sent = self._sent or NO_DICT
        else:
            self._sent = self._sent or {}
            self._sent[packet_id] = sent
        if self.is_persistent:
            self._unstored = self._unstored or {}
            self._unstored[packet_id] = sent
            if sent is not None and sent.due in _QOS_2_ANSWERS:
                self._awaiting_disk = self._awaiting_disk or {}
                self._awaiting_disk.setdefault(_UNREQUESTED, [])

    def flush(self) -> None:
        """Report completed deliveries to the connection point, then ask it to store changed packet identifiers."""
        if self._delivered and not self.is_socket_full:
            self._report_delivered()
        if self._unstored:
            changes, self._unstored = list(self._unstored.items()), NO_DICT
            for first in range(0, len(changes), CHANGES_PER_FRAME):
                request = 0  # asks for no reply; only the last frame needs one, and only if packets wait for it
                if first + CHANGES_PER_FRAME >= len(changes) and _UNREQUESTED in self._awaiting_disk:
                    request = self._link.new_request()
                    self._awaiting_disk[request] = self._awaiting_disk.pop(_UNREQUESTED)
                self._link.to_broker.append(KeepIdentifiers(request, dict(changes[first : first + CHANGES_PER_FRAME])))

    def _report_delivered(self) -> None:
        done, self._delivered = list(filter(None, self._delivered)), NO_LIST  # position 0 is not reported
        if self.is_persistent and done:
            self._link.to_broker.append(Settle(struct.pack(f"<{len(done)}Q", *done), b""))
        elif done:
            self._consumed += len(done)
            frames = self._link.to_broker
            if frames and type(frames[-1]) is Consumed:
                frames.pop()  # the count is cumulative
            frames.append(Consumed(self._consumed))
        while self._ids_to_free:
            self._record(self._ids_to_free.pop(), None)
        self._ids_to_free = NO_LIST

    def stored(self, request: int) -> None:
        """Write any packets that were waiting for this storage request."""
        self._link.to_client += self._awaiting_disk.pop(request, ())
