"""What one client publishes: PUBLISH -> Publish, and the acknowledgements back.

A publication's topic and payload become attributes, and both travel on as they came (`cluster/wire/content.py`). PUBACK
and PUBREC mean what `ack="matched"` means: each subscriber has it in its queue. They are sent in the order of the
publications. A client that may not send more for now waits: its packets do, and in the end its socket.

A retained publication is valid until the next one with its topic, the replacing key: whoever subscribes gets it, at any
connection point.
"""

from __future__ import annotations

import struct
from hashlib import sha256

import msgspec

from cluster.mqtt.encoding import encode_plain_puback
from cluster.mqtt.link import RECEIVE_MAXIMUM, Link, Settings
from cluster.mqtt.packets import (
    NO_PROPERTIES,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    Will,
)
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.plain_reading import DIRECT_BYTES
from cluster.mqtt.reasons import Reason, ViolationError
from cluster.mqtt.receipts import Receipts
from cluster.wire.content import Content, content_attributes, payload_attributes
from cluster.wire.frames import (
    ACKNOWLEDGE_MATCHED,
    ACKNOWLEDGE_NONE,
    KEY_BYTES,
    OVERLOADED,
    UNTIL_UNPUBLISHED,
    Acknowledged,
    ClientFrame,
    Publish,
    PublishAgain,
    Unpublish,
)
from cluster.wire.mqtt_state import DetachedPublication, ReceivedMessage

_encode = msgspec.msgpack.Encoder().encode

DIGEST_PREFIX = "topic:"
"""Begins the replacing key of a topic that is too long to be one."""

_ACCEPTED = Reason.SUCCESS, ""
_BROKERS_OWN = ("$SYS/", "$share/")
_REFUSED = Reason.NOT_AUTHORIZED, ""
"""What begins like this is the broker's own, and the answer to a client that publishes there."""


def retained_key(topic: str) -> str:
    """Return the replacing key of what is retained at a topic: the topic, or a digest of one that is too long."""
    encoded = topic.encode()
    return topic if len(encoded) <= KEY_BYTES else f"{DIGEST_PREFIX}{sha256(encoded).hexdigest()}"


class _Unanswered(msgspec.Struct, gc=False):
    """A publication that is not acknowledged.

    clearing: the request that must be done as well before the client gets its answer; 0 for none.
    sequence: 0 if it was not passed on: it waits only for the answers before its own.
    refused:  its topic is the broker's own.
    """

    sequence: int
    size: int
    packet_id: int
    qos: int
    clearing: int = 0
    refused: bool = False


class Publishing:
    """One client's publications.

    _window_upto:    the last sequence that the connection point takes for now; _window_bytes: of what is unanswered.
    _unanswered:     in their order. _outcomes: of those that are acknowledged and still have to wait, by sequence.
    _unlisted_upto, _unlisted_bytes: the last sequence and the size of unacknowledged publications of QoS 0 that took
                     the direct path. They get no answer, so they are not in _unanswered.
    _clearing:       requests underway that end a retained publication.
    _to_be_released: packet identifiers of QoS 2 for which PUBREL has not come, and whether PUBREC was sent.
    receipts:        the same over all connections of a kept session; None for another session.
    _repeating:      request and packet identifier of a message of an earlier connection; later packets wait for it.
    _batch:          publications that go into one frame, as they are acknowledged alike and valid for as long.
    _packed:         the publication that waits for credit. _will: the one that is published at a sudden end.
    """

    def __init__(self, link: Link, settings: Settings, payloads: PayloadReader) -> None:
        self._link = link
        self._settings = settings
        self._payloads = payloads
        self._next = 1
        self._window_upto = self._window_bytes = 0
        self._acknowledged = 0
        self._unanswered: list[_Unanswered] = []
        self._outcomes: dict[int, tuple[Reason, str]] = {}
        self._clearing: set[int] = set()
        self._underway_bytes = 0
        self._unlisted_upto = self._unlisted_bytes = 0
        self._to_be_released: dict[int, bool] = {}
        self.receipts: Receipts | None = None
        self._repeating: tuple[int, int] | None = None
        self._numbered = 0
        self._batch: list[bytes] = []
        self._batch_keys: list[str] = []
        self._batch_kind = (ACKNOWLEDGE_NONE, 0)
        self._batch_bytes = 0
        self._packed: tuple[PublishPacket, bytes] | None = None
        self._will: tuple[PublishPacket, bytes] | None = None

    def allow(self, upto: int, window: int, window_bytes: int) -> None:
        """Take what the connection point says may be sent."""
        self._window_upto = max(self._window_upto, upto + window)
        self._window_bytes = window_bytes

    def publish(self, packet: PublishPacket) -> bool:
        """Publish; return False if that has to wait, and nothing was done. Raises ViolationError."""
        if self._repeating is not None:
            return False
        if packet.qos == 2 and packet.packet_id in self._to_be_released:
            if self._to_be_released[packet.packet_id]:
                self._link.write(PubrecPacket(packet.packet_id))
            return True
        if packet.topic.startswith(_BROKERS_OWN):
            self._count(packet)
            self._unanswered.append(_Unanswered(0, 0, packet.packet_id, packet.qos, refused=True))
            self._answer()
            return True
        if self._packed is None or self._packed[0] is not packet:
            if packet.qos and self._link.version == 5 and self._numbered >= RECEIVE_MAXIMUM:
                text = f"{RECEIVE_MAXIMUM} publications may be underway"
                raise ViolationError(Reason.RECEIVE_MAXIMUM_EXCEEDED, text)
            self._packed = packet, self._pack(packet)
        data = self._packed[1]
        receipts = self.receipts if packet.qos == 2 else None
        if receipts is not None and (earlier := receipts.find(packet)) is not None:
            self._repeat(packet, data, earlier, receipts)
            return True
        if not self._has_credit(len(data)):
            if self._link.direct is not None:
                self._link.direct.ask_for_credit()
            return False
        self._packed = None
        if receipts is not None:
            receipts.add(packet, self._next)
            receipts.await_acknowledgement(packet)
        clearing = 0
        valid_ms, key = _validity(packet)
        if packet.retain and not packet.payload:
            self.flush()
            clearing = self._link.new_request()
            self._clearing.add(clearing)
            self._link.to_broker.append(Unpublish(clearing, None, 0, key))
        kind = (ACKNOWLEDGE_MATCHED if packet.qos else ACKNOWLEDGE_NONE), valid_ms
        if (
            kind != self._batch_kind
            or len(self._batch) >= self._settings.publications_per_frame
            or self._batch_bytes + len(data) > self._settings.publication_bytes
        ):
            self.flush()
        self._batch_kind = kind
        self._batch.append(data)
        self._batch_bytes += len(data)
        if valid_ms:
            self._batch_keys.append(key)
        self._unanswered.append(_Unanswered(self._next, len(data), packet.packet_id, packet.qos, clearing))
        self._next += 1
        self._underway_bytes += len(data)
        self._count(packet)
        return True

    def _repeat(self, packet: PublishPacket, data: bytes, earlier: ReceivedMessage, receipts: Receipts) -> None:
        """Publish a QoS 2 message of an earlier connection again; only answer it if it is known to have arrived."""
        self._count(packet)
        if earlier.is_acknowledged:
            self._unanswered.append(_Unanswered(0, 0, packet.packet_id, packet.qos))
            self._answer()
            return
        self.flush()
        self._repeating = self._link.new_request(), packet.packet_id
        again = DetachedPublication(earlier.instance, earlier.sequence, data, *_validity(packet))
        self._link.to_broker.append(PublishAgain(self._repeating[0], again))
        receipts.await_acknowledgement(packet)

    def publish_directly(self, packet: PublishPacket) -> bool:
        """Publish an ordinary reading by the direct path; return False if nothing was done, and it needs `publish`."""
        if packet.qos == 2 or not 0 < len(packet.payload) <= DIRECT_BYTES or packet.topic[0] == "$":
            return False
        try:
            data = self._pack(packet)
        except ViolationError:
            return False
        return self.publish_packed(data, packet.packet_id, _validity(packet) if packet.retain else None)

    def publish_packed(self, data: bytes, packet_id: int, validity: tuple[int, str] | None = None) -> bool:
        """Like `publish_directly`, for a packed publication. packet_id: 0 with QoS 0. validity: of a retained one."""
        link, sequence, size = self._link, self._next, len(data)
        if link.direct is None or link.to_broker or self._numbered >= RECEIVE_MAXIMUM or self._repeating is not None:
            return False
        if not self._has_credit(size) or not link.direct.publish(sequence, data, packet_id > 0, validity, link.now_us):
            return False
        self._next = sequence + 1
        self._underway_bytes += size
        if packet_id:
            self._unanswered.append(_Unanswered(sequence, size, packet_id, 1))
            self._numbered += 1
        else:
            self._unlisted_upto = sequence
            self._unlisted_bytes += size
        return True

    def _has_credit(self, size: int) -> bool:
        """Return whether a publication of this size may be sent."""
        underway = self._underway_bytes
        return self._next <= self._window_upto and (not underway or underway + size <= self._window_bytes)

    def _count(self, packet: PublishPacket) -> None:
        """Take note of a packet identifier that is in use."""
        if packet.qos:
            self._numbered += 1
        if packet.qos == 2:
            self._to_be_released[packet.packet_id] = False

    def _pack(self, packet: PublishPacket) -> bytes:
        """Return the publication: its content, and the attributes as far as there is room."""
        settings = self._settings
        if packet.properties is NO_PROPERTIES:
            carried = payload_attributes(packet.payload, packet.qos, packet.retain, settings.string_bytes)
        else:
            carried = content_attributes(_content(packet), settings.string_bytes)
        if len(carried) < settings.attributes:
            data = _encode(carried | self._payloads.attributes(packet.topic, packet.payload, len(carried)))
            if len(data) <= settings.publication_bytes:
                return data
            data = _encode({**carried, "topic": packet.topic})
            if len(data) <= settings.publication_bytes:
                return data
        raise ViolationError(Reason.PACKET_TOO_LARGE, f"a payload of {len(packet.payload)} bytes with its properties")

    def flush(self) -> None:
        """Hand over what was gathered for one frame."""
        if not self._batch:
            return
        batch, keys = self._batch, self._batch_keys
        lengths = struct.pack(f"<{len(batch)}I", *map(len, batch))
        acknowledge, valid_ms = self._batch_kind
        first = self._next - len(batch)
        self._link.to_broker.append(Publish(first, acknowledge, lengths, b"".join(batch), valid_ms, 0, keys))
        self._batch, self._batch_keys, self._batch_bytes = [], [], 0

    # Acknowledgements ---------------------------------------------------------------------------------------------

    def acknowledged(self, frame: Acknowledged) -> None:
        """Take the connection point's acknowledgements."""
        self.allow(frame.upto, frame.window, frame.window_bytes)
        self._acknowledged = max(self._acknowledged, frame.upto)
        for sequence, text in frame.rejected:
            if not text.startswith(OVERLOADED):
                refused = text.startswith("permission")
                self._outcomes[sequence] = Reason.NOT_AUTHORIZED if refused else Reason.UNSPECIFIED_ERROR, text
        for sequence, text in frame.not_kept:
            self._outcomes.setdefault(sequence, (Reason.QUOTA_EXCEEDED, f"delivered, and not retained: {text}"))
        if frame.upto >= self._unlisted_upto:
            self._underway_bytes -= self._unlisted_bytes
            self._unlisted_bytes = 0
        self._answer()
        if self._outcomes:  # those of unlisted publications are told to nobody
            listed = {one.sequence for one in self._unanswered}
            self._outcomes = {sequence: told for sequence, told in self._outcomes.items() if sequence in listed}

    def done(self, request: int, refusal: str = "") -> None:
        """Take the end of a request, which may be another part's. refusal: why the client may not do that, or ""."""
        if self._repeating is not None and request == self._repeating[0]:
            self._write_pubrec(self._repeating[1], Reason.NOT_AUTHORIZED if refusal else Reason.SUCCESS, refusal)
            self._repeating = None
        elif request in self._clearing:
            self._cleared(request, refusal)
        elif self.receipts is not None:
            self.receipts.stored(request)

    def _cleared(self, request: int, refusal: str) -> None:
        self._clearing.remove(request)
        if refusal:
            outcome = Reason.NOT_AUTHORIZED, f"delivered, and what was retained stays: {refusal}"
            self._outcomes.update({one.sequence: outcome for one in self._unanswered if one.clearing == request})
        self._answer()

    def _answer(self) -> None:
        answered = 0
        for one in self._unanswered:
            if one.sequence > self._acknowledged or one.clearing in self._clearing:
                break
            answered += 1
            self._underway_bytes -= one.size
            reason, text = _REFUSED if one.refused else self._outcomes.pop(one.sequence, _ACCEPTED)
            if one.qos == 1:
                self._numbered -= 1
                if reason:
                    self._link.write(PubackPacket(one.packet_id, reason, self._link.explained(text)))
                else:
                    self._link.to_client.append(encode_plain_puback(one.packet_id))
            elif one.qos == 2:
                self._write_pubrec(one.packet_id, reason, text)
        del self._unanswered[:answered]

    def _write_pubrec(self, packet_id: int, reason: Reason, text: str) -> None:
        self._link.write(PubrecPacket(packet_id, reason, self._link.explained(text)))
        if packet_id not in self._to_be_released:
            return  # the client has sent PUBREL without waiting for this
        if self.receipts is not None and reason == Reason.SUCCESS:
            self.receipts.acknowledged(packet_id)
        if reason < Reason.UNSPECIFIED_ERROR or self._link.version < 5:
            self._to_be_released[packet_id] = True
            return
        del self._to_be_released[packet_id]
        self._numbered -= 1
        if self.receipts is not None:
            self.receipts.remove(packet_id)

    def release(self, packet_id: int) -> None:
        """Take a PUBREL: the client will not send this publication again."""
        self._numbered -= self._to_be_released.pop(packet_id, None) is not None
        if self.receipts is None:
            self._link.write(PubcompPacket(packet_id))
        else:
            self.receipts.release(packet_id)

    # The will -----------------------------------------------------------------------------------------------------

    def keep_will(self, will: Will | None) -> None:
        """Keep what is published if the client goes without a word, which needs no credit. Raises ViolationError if
        it is too long, or for a topic of the broker's own."""
        if will is not None:
            if will.topic.startswith(_BROKERS_OWN):
                raise ViolationError(Reason.TOPIC_NAME_INVALID, f"nobody publishes at {will.topic[:100]}")
            packet = PublishPacket(will.topic, will.payload, will.qos, will.retain, properties=will.properties)
            self._will = packet, self._pack(packet)

    def drop_will(self) -> None:
        """Forget the will, as the client says goodbye."""
        self._will = None

    def detach_will(self, instance: int) -> DetachedPublication | None:
        """Return the will, if there is one, for the connection point to publish later. instance: of the connection."""
        if self._will is None:
            return None
        (packet, data), self._will = self._will, None
        # Under an instance of its own: a later sequence would make a repeated QoS 2 message look like a double.
        return DetachedPublication(instance ^ 1 << 63, 1, data, *_validity(packet))

    def take_will(self, instance: int) -> list[ClientFrame]:
        """Return what publishes the will now, if there is one, as the last publication of this connection."""
        if self._will is None:
            return []
        (packet, data), self._will = self._will, None
        return [PublishAgain(0, DetachedPublication(instance, self._next, data, *_validity(packet)))]


def _content(packet: PublishPacket) -> Content:
    """Return what subscribers get unaltered."""
    properties = packet.properties
    indicator = properties.payload_format_indicator
    return Content(
        payload=packet.payload,
        qos=packet.qos,
        retain=packet.retain,
        is_text=None if indicator is None else bool(indicator),
        expires_s=properties.message_expiry_interval,
        content_type=properties.content_type,
        response_topic=properties.response_topic,
        correlation_data=properties.correlation_data,
        user_property=properties.user_property,
    )


def _validity(packet: PublishPacket) -> tuple[int, str]:
    """Return for how long a publication is valid, in milliseconds, and its replacing key."""
    if not packet.retain:
        return 0, ""
    key = retained_key(packet.topic)
    properties: Properties = packet.properties
    expires_s = properties.message_expiry_interval
    if not packet.payload:
        return 0, key
    return (UNTIL_UNPUBLISHED if expires_s is None else max(1000 * expires_s, 1)), key
