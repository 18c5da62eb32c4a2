"""Converts one client's PUBLISH packets to Publish frames, and returns the acknowledgements.

The topic and payload become attributes, and the original payload travels with them (`cluster/wire/content.py`). PUBACK
and PUBREC are sent in order and mean the same as `ack="matched"`: the message is in every subscriber's queue. When a
client runs out of credit its packets wait, and eventually its socket is paused.

A retained message is stored under its topic as the key, so the next one on that topic replaces it.

A split message (`cluster/wire/split.py`) takes one sequence number for each reading, and is acknowledged with the last.
"""

import re
import struct
from collections.abc import Callable, Iterator
from hashlib import sha256

import msgspec

from cluster.errors import NotPermittedError
from cluster.helpers.empty import NO_DICT, NO_SET
from cluster.language.mixed import MIXED
from cluster.mqtt.encoding import encode_plain_puback
from cluster.mqtt.link import MqttLink, MqttSettings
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
from cluster.mqtt.plain_reading import PlainPublish, PlainReader
from cluster.mqtt.reasons import Reason, ViolationError
from cluster.mqtt.receipts import Receipts
from cluster.mqtt.topics import is_reserved
from cluster.payloads.decoded import Value
from cluster.wire.content import About, Content, content_attributes, payload_attributes, take_content
from cluster.wire.frames import (
    ACKNOWLEDGE_MATCHED,
    ACKNOWLEDGE_NONE,
    KEY_BYTES,
    OVERLOADED,
    UNTIL_UNPUBLISHED,
    Acknowledged,
    ClientFrame,
    KeepIdentifiers,
    Publish,
    PublishAgain,
    Unpublish,
)
from cluster.wire.mqtt_state import WILL_BIT, DetachedPublication, ReceivedMessage
from cluster.wire.split import is_split, reading_count, split_message

_encode = msgspec.msgpack.Encoder().encode
_pack_length = struct.Struct("<I").pack

DIGEST_PREFIX = "topic:"
"""Prefix of the hashed key under which a message is retained when its topic is too long to be the key."""

MERGED_MAX = 512
"""Maximum number of messages in one frame. Other clients wait while a role checks them, which takes about 8 ms."""

_NO_KEYS: list[str] = []
_ACCEPTED = Reason.SUCCESS, ""
_RESERVED = "topics under $SYS/ and $share/ are reserved for the broker"
_REFUSED = Reason.NOT_AUTHORIZED, ""
"""The reply to a client that publishes to a reserved topic."""

_ASSIGNED_ID = re.compile(r"mqtt-[0-9a-f]{13,16}")  # as in `login.py`; a MAC address is shorter
_TIME = re.compile(rb"(?<![\w.-])\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d)?)?(\.\d+)?(Z|\b)")
_WORD_START = rb"(?:(?<![A-Za-z])|(?<=[a-z])(?=[A-Z]))"  # as in `boot_count` and `bdSeq`, but not in `account`
_LABEL = rb"(?i:seq|sequence|count|boot|uptime|time|timestamp|ts(?! ))(?:_m?s)?"  # "ts 1" may be a sensor
_LABELLED = re.compile(rb'(%b%b"?[ :=]{1,3})("[^"]{0,20}\d:\d\d[^"]{0,20}"|"?\d+(\.\d+)?\b)' % (_WORD_START, _LABEL))
_SPARKPLUG_WILL = re.compile(r"(spBv1\.0/STATE|/NDEATH)/.")


def digest_of_will(user: str, client_id: str, publication: bytes) -> bytes:
    """Return a digest of what stays the same in a device's encoded wills. The user is "" in a broker without users."""
    attributes, name = msgspec.msgpack.decode(publication), client_id.rpartition("/")[2]
    topic, will = attributes["topic"], take_content(attributes) or Content()
    texts = [will.payload, *("=".join(pair).encode() for pair in will.user_property)]
    # Any other number may be a device's, even if it looks like a Unix time. So may a date, if it is the client id.
    texts = [one if name.encode() in one else _LABELLED.sub(b"\\1\0", _TIME.sub(b"\0", one)) for one in texts]
    rest = msgspec.structs.replace(will, about=None, payload=b"", user_property=())  # a restart can change `about`
    lasting = texts, rest, bool(_ASSIGNED_ID.fullmatch(name))
    return sha256(_encode((user, topic, None if _SPARKPLUG_WILL.search(topic) else lasting))).digest()[:16]


def retained_key(topic: str) -> str:
    """Return the key under which a retained message replaces the previous one: its topic, or a hash of a long topic."""
    encoded = topic.encode()
    return topic if len(encoded) <= KEY_BYTES else f"{DIGEST_PREFIX}{sha256(encoded).hexdigest()}"


class _Unanswered(msgspec.Struct, gc=False):
    """A QoS 1 or 2 message whose PUBACK or PUBREC has not been sent yet."""

    sequence: int
    """The publication's sequence number, or 0 if nothing was published.

    With 0, the reply only has to wait for the replies to earlier messages.
    """
    packet_id: int
    qos: int
    unpublish: int = 0
    """The number of a request to delete a retained message, which must complete before the reply; 0 for none."""
    refusal: tuple[Reason, str] | None = None
    """The reply to a message that is refused without being published."""
    has_deleted: bool = False
    """Whether the message has deleted a retained message. The reply is then a success, even if it is not delivered."""
    warning: str = ""
    """The reason string of a successful reply."""


class _Retransmission(msgspec.Struct, gc=False):
    request: int
    packet_id: int


class MqttPublishing:
    """Converts one client's incoming PUBLISH packets to publications, and acknowledges them."""

    __slots__ = (
        "_acknowledged", "_awaiting_credit", "_awaiting_pubrel", "_empty_retained", "_errors", "_in_flight_bytes",
        "_link", "_next_sequence", "_payloads", "_repeating", "_settings", "_single_id", "_single_topic", "_sizes",
        "_topics", "_unanswered", "_unpublishing", "_will", "_window_bytes", "_window_upto", "receipts",
    )  # fmt: skip

    def __init__(self, link: MqttLink, settings: MqttSettings, payloads: PayloadReader) -> None:
        self._link = link
        self._settings = settings
        self._payloads = payloads
        self._next_sequence = 1  # the next publication's sequence number
        self._window_upto = 0  # the highest sequence number for which the client has credit
        self._window_bytes = 0  # the limit on `_in_flight_bytes`
        self._acknowledged = 0  # the last sequence number that the broker has acknowledged
        self._unanswered: list[_Unanswered] = []
        self._errors: dict[int, tuple[Reason, str]] = NO_DICT
        """Error codes and texts, by sequence, for replies that wait for earlier ones."""
        self._unpublishing: dict[int, str] = NO_DICT
        """The topic of each pending Unpublish request that removes a retained message."""
        self._empty_retained: set[int] = NO_SET
        """The sequence numbers of the unacknowledged publications that are empty retained messages."""
        self._in_flight_bytes = 0
        self._sizes: list[int] = []
        """The size of each unacknowledged publication, in order. Only a split message's last reading has one."""
        self._topics: list[str] = []
        """The topic of each unacknowledged publication, in order, for the log. Empty where the size is 0."""
        self._single_id, self._single_topic = 0, ""
        """The identifier that awaits a PUBACK, or 0, and the topic of the latest message, if that is a single reading.

        The three lists are then empty, because each costs a cache miss. The reading enters them if a frame follows.
        """
        self._awaiting_pubrel: dict[int, bool] = NO_DICT
        """QoS 2 packet identifiers that await PUBREL, and whether PUBREC has been sent for each."""
        self.receipts: Receipts | None = None  # only a persistent session has them
        self._repeating: _Retransmission | None = None
        """The retransmitted QoS 2 message that is being published again. Later packets wait until it is done."""
        self._awaiting_credit: tuple[PublishPacket, bytes, str] | None = None
        """The packet that waits for credit, with its encoded publication and the warning for its reply."""
        self._will: tuple[PublishPacket, bytes] | None = None  # with its encoded publication

    @property
    def awaits_broker(self) -> bool:
        """Whether a reply to the client waits for the connection point."""
        is_releasing = self.receipts is not None and self.receipts.awaits_broker
        return is_releasing or bool(self._single_id or self._unanswered or self._unpublishing or self._repeating)

    @property
    def has_credit(self) -> bool:
        """Whether `publish` would accept a further message now."""
        return self._next_sequence <= self._window_upto and not self.overshoots(1) and self._repeating is None

    def overshoots(self, size: int) -> bool:
        """Return whether the byte window is used up, and the publications in flight have at least this size."""
        return self._in_flight_bytes >= max(size, self._window_bytes)

    def relocated(self, window: int, window_bytes: int) -> None:
        """Continue with the credit of another connection point."""
        self._window_upto, self._window_bytes = self._acknowledged + window, window_bytes

    def allow(self, upto: int, window: int, window_bytes: int) -> None:
        """Apply the flow control window for publishing that the connection point has granted."""
        self._window_upto = max(self._window_upto, upto + window)
        self._window_bytes = window_bytes

    def publish(self, packet: PublishPacket, data: bytes = b"") -> bool:
        """Emit the Publish frame for a packet. Return False, having changed nothing, if it must wait.

        Args:
            data: The encoded publication, if the caller already has it.

        Raises:
            ViolationError: The packet is too large.
        """
        qos = packet.qos
        if self._single_topic:
            self._list_single()
        if self._repeating is not None:
            return False
        # Until PUBREL, a packet with this id is a duplicate. It gets PUBREC again if the first one was sent. Otherwise,
        # the pending PUBREC answers both.
        if qos == 2 and packet.packet_id in self._awaiting_pubrel:
            if self._awaiting_pubrel[packet.packet_id]:
                self._link.write(PubrecPacket(packet.packet_id))
            return True
        if packet.topic[0] == "$" and is_reserved(packet.topic):
            self._refuse(packet, _RESERVED, _REFUSED)
            return True
        count, warning = 1, ""
        # The packet has waited for credit. Reuse the publication instead of decoding the payload again.
        if self._awaiting_credit is not None and self._awaiting_credit[0] is packet:
            (_, data, warning), self._awaiting_credit = self._awaiting_credit, None
        if not data:
            losses = self._payloads.losses
            losses.whole = ""
            data, warning = publication_of(packet, self._settings, self._payloads), losses.whole
        if is_split(data):
            count = reading_count(data)
        # A message from an earlier connection keeps its sequence number, so that the cluster can deduplicate it.
        if qos == 2 and (receipts := self.receipts) is not None and (earlier := receipts.find(packet)) is not None:
            if count > earlier.readings:  # the further readings would take the next message's sequence numbers
                self._log("retransmission not split", packet.topic, "it was accepted under an earlier payload rule")
                data = publication_of(packet, self._settings, self._payloads, may_split=False)
            self._publish_again(packet, data, earlier, receipts)
            return True
        # The last publication may overshoot the byte window. So the connection point can see when the client is out of
        # credit without knowing the size of its next publication.
        sequence, in_flight_bytes = self._next_sequence, self._in_flight_bytes
        if sequence > self._window_upto or (in_flight_bytes and in_flight_bytes >= self._window_bytes):
            self._awaiting_credit = packet, data, warning
            return False
        if qos == 2 and self.receipts is not None:
            self.receipts.add(packet, sequence, count)
            self.receipts.await_acknowledgement(packet)
        valid_ms, keys, unpublish = 0, _NO_KEYS, 0
        if packet.retain:
            # An empty retained message has no validity, and deletes the topic's retained message. It is still delivered
            # to the current subscribers.
            valid_ms, key = _retention(packet)
            if valid_ms:
                keys = [key]
            else:
                unpublish = self._request_unpublish(key, packet.topic, sequence)
        level, size = ACKNOWLEDGE_MATCHED if qos else ACKNOWLEDGE_NONE, len(data)
        self._link.to_broker.append(Publish(sequence, level, _pack_length(size), data, valid_ms, 0, keys))
        if count > 1:
            # `_sizes` and `_topics` have an item for each sequence number. A split message fills only its last.
            sequence += count - 1
            self._sizes += [0] * (count - 1)
            self._topics += [""] * (count - 1)
        if qos:
            self._queue_reply(packet, sequence, unpublish)
            self._unanswered[-1].warning = warning
        self._next_sequence = sequence + 1
        self._sizes.append(size)
        self._topics.append(packet.topic)
        self._in_flight_bytes = in_flight_bytes + size
        return True

    def take_reading(self, plain: PlainReader, data: bytes, sequence: int) -> PlainPublish | None:
        """See `MqttConnection.take_reading`. Without credit, or if an earlier reply is due, return None."""
        if not self._next_sequence == sequence <= self._window_upto or self._repeating is not None:
            return None
        if self._single_id or self._window_bytes <= 0 or (not self._single_topic and self._unanswered):
            return None
        if (found := plain.read(data, self._link.version)) is None:
            return None
        if not self._single_topic:  # earlier QoS 0 messages, whose acknowledgement only returns credit
            del self._sizes[:], self._topics[:]
        packet, _, publication = found
        self._single_id, self._single_topic = packet.packet_id, packet.topic
        self._acknowledged, self._next_sequence, self._in_flight_bytes = sequence - 1, sequence + 1, len(publication)
        return found

    def _list_single(self) -> None:
        if self._single_id:
            self._unanswered.append(_Unanswered(self._next_sequence - 1, self._single_id, 1))
        if self._in_flight_bytes:
            self._sizes.append(self._in_flight_bytes)
            self._topics.append(self._single_topic)
        self._single_id, self._single_topic = 0, ""

    def _log(self, outcome: str, topic: str, reason: str) -> None:
        self._link.log(outcome, f"topic {topic[:100]!r}: {reason}")

    def _refuse(self, packet: PublishPacket, reason: str, reply: tuple[Reason, str]) -> None:
        self._log("publication refused", packet.topic, reason)
        self._queue_reply(packet, 0, refusal=reply)
        self._write_ready_replies()

    def _request_unpublish(self, key: str, topic: str, sequence: int) -> int:
        """Request the removal of a retained message, and return the request's number."""
        request = self._link.new_request()
        self._unpublishing, self._empty_retained = self._unpublishing or {}, self._empty_retained or set()
        self._unpublishing[request] = topic
        self._empty_retained.add(sequence)
        self._link.to_broker.append(Unpublish(request, None, 0, key))
        return request

    def _queue_reply(
        self, packet: PublishPacket, sequence: int, unpublish: int = 0, *, refusal: tuple[Reason, str] | None = None
    ) -> None:
        if packet.qos:
            self._unanswered.append(_Unanswered(sequence, packet.packet_id, packet.qos, unpublish, refusal))
        if packet.qos == 2:
            self._awaiting_pubrel = self._awaiting_pubrel or {}
            self._awaiting_pubrel[packet.packet_id] = False

    def _publish_again(self, packet: PublishPacket, data: bytes, earlier: ReceivedMessage, receipts: Receipts) -> None:
        """Handle a QoS 2 message that the client has retransmitted after a reconnect.

        It is published again, unless the broker is known to have acknowledged it. In that case the client only gets the
        reply.
        """
        if earlier.is_acknowledged:
            self._queue_reply(packet, 0)
            self._write_ready_replies()
            return
        self._awaiting_pubrel = self._awaiting_pubrel or {}
        self._awaiting_pubrel[packet.packet_id] = False
        request = self._link.new_request()
        self._repeating = _Retransmission(request, packet.packet_id)
        again = DetachedPublication(earlier.instance, earlier.sequence, data, *_retention(packet), earlier.home)
        self._link.to_broker.append(PublishAgain(request, again))
        receipts.await_acknowledgement(packet)

    def merge(self, frames: list[ClientFrame]) -> Iterator[ClientFrame]:
        """Yield the frames for the broker, merging adjacent publications with the same options into batches.

        Packet identifiers that are to be stored go ahead of the pending batch, so a burst of QoS 2 messages waits for
        one disk write rather than one each. A split message stays a frame of its own.
        """
        batch: list[Publish] = []
        size = 0
        for frame in frames:
            if type(frame) is KeepIdentifiers and not frame.request:
                yield frame
                continue
            stays_alone = type(frame) is Publish and is_split(frame.payload)
            if batch and (
                type(frame) is not Publish
                or stays_alone
                or (frame.acknowledge, frame.valid_for_ms) != (batch[0].acknowledge, batch[0].valid_for_ms)
                or len(batch) >= min(self._settings.publications_per_frame, MERGED_MAX)
                or size + len(frame.payload) > self._settings.frame_bytes
            ):
                yield _merged(batch)
                batch, size = [], 0
            if type(frame) is Publish and not stays_alone:
                batch.append(frame)
                size += len(frame.payload)
            else:
                yield frame
        if batch:
            yield _merged(batch)

    # Acknowledgements ---------------------------------------------------------------------------------------------

    def acknowledged(self, frame: Acknowledged) -> None:
        """Apply the broker's acknowledgement of publications, and send the PUBACKs and PUBRECs that are now due."""
        if self._single_topic:
            self._list_single()
        upto = frame.upto or self._acknowledged  # after a move, the broker counts from the next publication
        self.allow(upto, frame.window, frame.window_bytes)
        if frame.rejected or frame.not_kept:
            self._record_failures(frame)
        if (count := upto - self._acknowledged) > 0:
            self._acknowledged = upto
            if upto + 1 == self._next_sequence:  # everything is acknowledged
                self._in_flight_bytes = 0
                self._sizes.clear()
                self._topics.clear()
            else:
                self._in_flight_bytes -= sum(self._sizes[:count])
                del self._sizes[:count], self._topics[:count]
            if self._empty_retained:
                self._empty_retained = {sequence for sequence in self._empty_retained if sequence > upto}
        self._write_ready_replies()
        if self._errors:  # QoS 0 messages get no reply, so discard their errors
            listed = {one.sequence for one in self._unanswered}
            self._errors = {sequence: outcome for sequence, outcome in self._errors.items() if sequence in listed}

    def puback(self, sequence: int) -> bytes:
        """Like `acknowledged`, for a QoS 1 message that is the only one in flight. Otherwise return no bytes."""
        if (packet_id := self._single_id) and sequence + 1 == self._next_sequence:
            self._acknowledged, self._in_flight_bytes, self._single_id = sequence, 0, 0
            return encode_plain_puback(packet_id)
        if len(self._unanswered) != 1 or sequence + 1 != self._next_sequence or self._errors or self._empty_retained:
            return b""
        message = self._unanswered[0]
        if message.sequence != sequence or message.qos != 1 or message.unpublish or message.refusal or message.warning:
            return b""
        self._acknowledged, self._in_flight_bytes = sequence, 0
        del self._unanswered[:], self._sizes[:], self._topics[:]
        return encode_plain_puback(message.packet_id)

    def _record_failures(self, frame: Acknowledged) -> None:
        """Log the publications that were rejected or not retained, and keep the errors for their replies."""
        topics = dict(enumerate(self._topics, self._acknowledged + 1))
        sequence = 0
        for rejected, text in frame.rejected:
            if rejected > sequence and not text.startswith(OVERLOADED):
                sequence = rejected
                while topics.get(sequence) == "":  # a split message is reported once, under its last reading
                    sequence += 1
                refused = text.startswith("permission")
                self._errors = self._errors or {}
                self._errors[sequence] = Reason.NOT_AUTHORIZED if refused else Reason.UNSPECIFIED_ERROR, text
                outcome = "empty message not delivered" if sequence in self._empty_retained else "publication refused"
                self._log(outcome, topics.get(sequence, ""), text)
        for sequence, text in frame.not_kept:
            if sequence not in self._errors:
                self._errors = self._errors or {}
                self._errors[sequence] = Reason.QUOTA_EXCEEDED, f"delivered, and not retained: {text}"
                self._log("publication not retained", topics.get(sequence, ""), text)

    def done(self, request: int, refusal: str = "", *, has_deleted: bool = False) -> None:
        """Handle the broker's reply to a request. `refusal` is the error text, or "".

        Replies to requests that have nothing to do with publishing are ignored.
        """
        if self._repeating is not None and request == self._repeating.request:
            reason = Reason.NOT_AUTHORIZED if refusal else Reason.SUCCESS
            self._write_pubrec(self._repeating.packet_id, reason, refusal)
            self._repeating = None
            if refusal:
                self._link.log("publication refused", refusal)
        elif request in self._unpublishing:
            self._finish_unpublish(request, refusal, has_deleted=has_deleted)
        elif self.receipts is not None:
            self.receipts.stored(request)

    def _finish_unpublish(self, request: int, refusal: str, *, has_deleted: bool) -> None:
        topic = self._unpublishing.pop(request)
        if refusal:
            self._log("retained message not deleted", topic, refusal)
        for message in self._unanswered:
            if message.unpublish == request:
                message.has_deleted = has_deleted
                if refusal:
                    outcome = Reason.NOT_AUTHORIZED, f"delivered, and what was retained stays: {refusal}"
                    self._errors = self._errors or {}
                    self._errors.setdefault(message.sequence, outcome)
        self._write_ready_replies()

    def _write_ready_replies(self) -> None:
        answered = 0
        for message in self._unanswered:
            if message.sequence > self._acknowledged or message.unpublish in self._unpublishing:
                break
            answered += 1
            reason, text = message.refusal or self._errors.pop(message.sequence, _ACCEPTED)
            if message.has_deleted:
                reason, text = _ACCEPTED
            text = text if reason else message.warning
            if message.qos == 1:
                if reason or text:
                    self._link.write(PubackPacket(message.packet_id, reason, self._link.explained(text)))
                else:
                    self._link.to_client.append(encode_plain_puback(message.packet_id))
            else:
                self._write_pubrec(message.packet_id, reason, text)
        del self._unanswered[:answered]

    def _write_pubrec(self, packet_id: int, reason: Reason, text: str) -> None:
        self._link.write(PubrecPacket(packet_id, reason, self._link.explained(text)))
        if packet_id not in self._awaiting_pubrel:
            return  # the client sent PUBREL without waiting for PUBREC
        if self.receipts is not None and reason == Reason.SUCCESS:
            self.receipts.acknowledged(packet_id)
        if reason < Reason.UNSPECIFIED_ERROR or self._link.version < 5:
            self._awaiting_pubrel[packet_id] = True
            return
        del self._awaiting_pubrel[packet_id]  # in MQTT 5, a PUBREC with an error ends the exchange
        if self.receipts is not None:
            self.receipts.remove(packet_id)

    def release(self, packet_id: int) -> None:
        """Handle a PUBREL, after which the client will not retransmit the message."""
        self._awaiting_pubrel.pop(packet_id, None)
        if self.receipts is None:
            self._link.write(PubcompPacket(packet_id))
        else:
            self.receipts.release(packet_id)

    # The will -----------------------------------------------------------------------------------------------------

    def keep_will(self, will: Will | None) -> None:
        """Keep the client's will until CONNACK, unless it is refused. Raises ViolationError if it is too large."""
        if will is None:
            return
        if is_reserved(will.topic):
            self._log("will refused", will.topic, _RESERVED)
            return
        packet = PublishPacket(will.topic, will.payload, will.qos, will.retain, properties=will.properties)
        self._will = packet, publication_of(packet, self._settings, self._payloads, is_will=True)

    def check_will(self, authorise: Callable[[bytes], object]) -> None:
        """Log a refusal if the client is not permitted to publish its will.

        `authorise` raises NotPermittedError in that case. The will is kept, since the client's role may change.
        """
        if self._will is not None:
            packet, data = self._will
            try:
                authorise(data)
            except NotPermittedError as error:
                self._log("will refused", packet.topic, str(error))

    def drop_will(self) -> None:
        self._will = None

    def detached_will(self, instance: int) -> DetachedPublication | None:
        """Return the will in the form in which it is stored. `instance` identifies the connection."""
        if self._will is None:
            return None
        packet, data = self._will
        # Use a separate instance. A later sequence would make a retransmitted QoS 2 message look like a duplicate.
        return DetachedPublication(instance ^ WILL_BIT, 1, data, *_retention(packet))


def publication_of(
    packet: PublishPacket,
    settings: MqttSettings,
    payloads: PayloadReader,
    *,
    may_split: bool = True,
    is_will: bool = False,
) -> bytes:
    """Encode a message as a publication. The payload's attributes are omitted if they make it too large.

    A message with several readings becomes a split message, unless its payload rule or its size keeps it whole. So does
    a Sparkplug message that must be divided.

    Raises:
        ViolationError: It is too large even without the attributes.
    """
    meaning = payloads.meaning(packet.topic)
    about = meaning.about(packet.payload) if meaning.side else None  # see `payloads/device_messages.py`
    if is_will:
        about = About("will", about.names if about else {})
    if packet.properties is NO_PROPERTIES and about is None:
        carried = payload_attributes(packet.payload, packet.qos, packet.retain, settings.string_bytes)
    else:
        carried = content_attributes(_content(packet, about), settings.string_bytes)
    if len(carried) < settings.attributes:  # there must be space for at least the attribute `topic`
        topic, content_type = packet.topic, packet.properties.content_type
        attributes: dict[str, Value] | bytes | None
        if not may_split:
            attributes = payloads.attributes(topic, packet.payload, len(carried), content_type)
        elif (attributes := payloads.single(topic, packet.payload, meaning, len(carried), content_type)) is None:
            attributes = _attributes_or_message(packet, about, carried, settings, payloads)
            if isinstance(attributes, bytes):
                return attributes
        data = _encode(carried | attributes)
        if len(data) <= settings.publication_bytes:
            return data
        payloads.record_too_large(packet.topic, packet.payload)
        data = _encode({**carried, "topic": packet.topic})
        if len(data) <= settings.publication_bytes:
            return data
    raise ViolationError(Reason.PACKET_TOO_LARGE, f"a payload of {len(packet.payload)} bytes with its properties")


def _attributes_or_message(
    packet: PublishPacket, about: About | None, carried: dict[str, str], settings: MqttSettings, payloads: PayloadReader
) -> dict[str, Value] | bytes:
    """Return the attributes of a message that is one publication, or else the encoded split or divided message."""
    topic, payload = packet.topic, packet.payload
    arguments = topic, payload, len(carried), packet.properties.content_type

    def encoded(readings: list[dict[str, Value]], *, is_divided: bool) -> bytes | None:
        content, limit = _content(packet, about), settings.publication_bytes - len(_encode(carried))
        return split_message(content, topic, readings, settings.string_bytes, limit, is_divided=is_divided)

    may_divide, splits = payloads.may_divide(topic, payload), payloads.meaning(topic).splits(payload)
    parts = payloads.parts(*arguments, splits=splits) if may_divide else []
    if not parts:
        readings = payloads.readings(*arguments)
        if len(readings) > 1:
            if message := encoded(readings, is_divided=False):
                return message
            payloads.losses.record_whole(topic, payloads.client_id, "has readings that exceed the size of a message")
        elif not (may_divide and MIXED in readings[0]):
            return readings[0]
        # It is too large to be split, but its newest metrics may still need several publications.
        parts = payloads.parts(*arguments) if may_divide else []
    if len(parts) == 1:
        return parts[0]
    if parts and (message := encoded(parts, is_divided=True)):
        return message
    return payloads.attributes(*arguments)


def _merged(batch: list[Publish]) -> Publish:
    lengths, payload = b"".join([one.lengths for one in batch]), b"".join([one.payload for one in batch])
    keys = [one.keys[0] for one in batch] if batch[0].keys else []
    return msgspec.structs.replace(batch[0], lengths=lengths, payload=payload, keys=keys)


def _content(packet: PublishPacket, about: About | None) -> Content:
    """Return the payload and properties that subscribers receive unchanged."""
    properties = packet.properties
    indicator = properties.payload_format_indicator
    return Content(
        about=about,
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


def _retention(packet: PublishPacket) -> tuple[int, str]:
    """Return for how many ms a message is retained, and its replacing key. 0 with a key deletes that key's message."""
    if not packet.retain:
        return 0, ""
    key = retained_key(packet.topic)
    properties: Properties = packet.properties
    expires_s = properties.message_expiry_interval
    if not packet.payload:
        return 0, key
    return (UNTIL_UNPUBLISHED if expires_s is None else max(1000 * expires_s, 1)), key
