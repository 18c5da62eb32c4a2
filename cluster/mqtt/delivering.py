"""Converts one client's notifications, both live (Notify frames) and retained (NotifyValid), to PUBLISH packets.

A client gets one copy of each publication, with the identifiers and the highest QoS of all matching subscriptions. With
several copies, Home Assistant and Node-RED would act several times. A shared subscription gets its own copy, and so
does a subscription with a `where/FILTER/` prefix, because its topic differs.

A split message (one with several readings, see `wire/split.py`) is sent as it was published. If a changed permission
has removed that original, the remaining readings are sent one by one. A delivery that began under the former permission
keeps its packets, so that the client recognises the retransmission.

A large publication is decoded once for all clients, and their packets share its payload (`wire/pieces.py`).
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import islice
from typing import Any

import msgspec

from cluster.errors import CodecError
from cluster.language.evaluate import evaluate
from cluster.messages.hand_back import SharedMessage
from cluster.mqtt.exchanges import Exchanges, SharedMatch
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import NO_PROPERTIES, Properties, PublishPacket
from cluster.mqtt.payloads import SDK_QOS, message_of, tests_metrics
from cluster.mqtt.plain_delivery import PlainPackets, plain_packets, retained_packets
from cluster.mqtt.rule_results import result_content, result_topic, skip_notice
from cluster.mqtt.subscribing import MqttSubscription, Subscribing
from cluster.mqtt.topics import BROKER_TOPICS, is_reserved, is_topic, topic_of_client
from cluster.wire.codec import decode
from cluster.wire.columns import UINT32, UINT64, cut, unpack
from cluster.wire.content import Content, take_content
from cluster.wire.frames import GIVEN, REDELIVERED, Facts, Notify, NotifyValid, Skipped
from cluster.wire.pieces import LARGE_BYTES, shared
from cluster.wire.results import PUBLISHER_PREFIX, SHARED_ATTRIBUTE, SHARED_PREFIX, take_facts
from cluster.wire.split import READINGS, is_further_part, reading_content

RECEIVE_WINDOW = 1000
"""The notifications in flight from the connection point to a clean session, unless its own window is larger."""

_SHARED_RULE = PUBLISHER_PREFIX + SHARED_PREFIX
_SKIPPED = "messages skipped", "they have QoS 0 (at most once), and may have been sent on the previous connection"

_attributes = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None])


class Delivering:
    """Builds the PUBLISH packets for one client's notifications. `Exchanges` sends them and awaits the replies.

    A notification is identified by its position in a persistent session. In other sessions the position is always 1.
    """

    __slots__ = ("_exchanges", "_link", "_subscribing")

    def __init__(self, link: MqttLink, subscribing: Subscribing, exchanges: Exchanges) -> None:
        self._link = link
        self._subscribing = subscribing
        self._exchanges = exchanges

    def notify(self, frame: Notify) -> None:
        """Deliver the notifications in a frame, which has a column for each field.

        Notification i has the next `lengths[i]` bytes of the payload, the next `matches[i]` subscription numbers, and
        the publisher and time of `frame.runs[runs[i]]`.
        """
        count = len(frame.matches) // 4
        positions = struct.unpack(f"<{len(frame.positions) // 8}Q", frame.positions) or (1,) * count
        runs = struct.unpack(f"<{len(frame.run) // 4}I", frame.run)
        if frame.facts or any(frame.redelivered) or not self._exchanges.takes_plain:
            plain = PlainPackets([b""] * count)  # an empty packet means that the fast encoder does not apply
        else:
            origins = map(frame.runs.__getitem__, runs)
            plain = plain_packets(frame.payload, frame.matches, frame.numbers, self._subscribing, self._link, origins)
        if plain.joined:
            self._exchanges.send_plain(positions, plain.joined)
            return
        matches = struct.unpack(f"<{count}I", frame.matches)
        numbers = struct.unpack(f"<{len(frame.numbers) // 4}I", frame.numbers)
        payload_at = numbers_at = 0
        lengths = struct.unpack(f"<{len(frame.lengths) // 4}I", frame.lengths)
        all_flags = frame.redelivered or bytes(len(lengths))
        for_groups = self._shared_messages(frame, numbers)
        all_facts: Sequence[Facts | None] = frame.facts or (None,) * len(lengths)
        for index, (length, match_count, run, position, flags, facts) in enumerate(
            zip(lengths, matches, runs, positions, all_flags, all_facts, strict=True)
        ):
            packet = plain.packets[index]
            if flags and position in self._exchanges.continued:
                self._exchanges.continued.remove(position)  # this connection took it before the session moved
            elif packet and not packet[0] & 2:  # the bit for QoS 1
                self._exchanges.send_plain((position,), packet)
            elif packet and self._exchanges.has_capacity:
                only = for_groups[index][0] if index in for_groups else None
                self._exchanges.send_plain_qos_1(position, packet, plain.tails[index], plain.copies[index], only)
            else:
                attributes, content = _decode(frame.payload[payload_at : payload_at + length])
                if SHARED_ATTRIBUTE in attributes:
                    facts = facts or _shared_facts(frame, index, run, attributes)
                publisher, _, time_us = frame.runs[run]
                matched = numbers[numbers_at : numbers_at + match_count]
                packets = self._build_packets(publisher, time_us, attributes, content, matched, flags, facts, position)
                self._exchanges.send(position, packets, self._shared_by_packet(for_groups.get(index, ()), packets))
            payload_at += length
            numbers_at += match_count

    def withhold(self, frame: Notify) -> None:
        """Keep the messages of shared subscriptions in a frame that comes after the end of the connection."""
        for messages in self._shared_messages(frame, unpack(UINT32, frame.numbers)).values():
            for one in messages:
                self._exchanges.withhold(one)

    def withdraw_unsubscribed(self) -> None:
        """Send no more of a persistent session's messages for the groups that it has left. Its queue passes them on."""
        self._exchanges.withdraw_queued(lambda number: self._receiver(number, 0) is None)

    def _shared_messages(self, frame: Notify, numbers: Sequence[int]) -> dict[int, list[SharedMatch]]:
        """Return the matches of shared subscriptions in a frame, by the index of their notification."""
        by_number = self._subscribing.by_number
        members = [number for number in set(numbers) if number in by_number and by_number[number].parsed.group]
        if not members:
            return {}
        found: dict[int, list[SharedMatch]] = {}
        hits = iter(numbers)
        for index, (message, count) in enumerate(zip(_messages_in(frame), unpack(UINT32, frame.matches), strict=True)):
            if matched := [(number, message) for number in islice(hits, count) if number in members]:
                found[index] = matched
        return found

    def _shared_by_packet(
        self, messages: Sequence[SharedMatch], packets: dict[str, PublishPacket]
    ) -> dict[str, SharedMatch]:
        """Find the packets of a notification's shared matches, and withhold those whose subscription is closing."""
        found: dict[str, SharedMatch] = {}
        for one in messages:
            if (subscription := self._receiver(one[0], 0)) is None:
                self._exchanges.withhold(one)
            else:  # the name of a single reading's packet continues after a NUL
                found |= {name: one for name in packets if name.partition("\0")[0] == subscription.parsed.text}
        return found

    def notify_retained(self, frame: NotifyValid) -> None:
        """Deliver the retained messages for a new subscription."""
        plain = self._exchanges.takes_plain and retained_packets(frame, self._subscribing, self._link)
        if plain:
            self._exchanges.send_plain((1,) * len(plain), b"".join(plain))
        else:
            self._send_retained(frame)
        if frame.last:
            self._subscribing.close_fetcher(frame.number)

    def _send_retained(self, frame: NotifyValid) -> None:
        at = 0
        lengths = struct.unpack(f"<{len(frame.lengths) // 4}I", frame.lengths)
        runs = struct.unpack(f"<{len(frame.run) // 4}I", frame.run)
        for index, (length, run) in enumerate(zip(lengths, runs, strict=True)):
            publisher, _, time_us = frame.runs[run]
            attributes, content = _decode(frame.payload[at : at + length])
            facts = _shared_facts(frame, index, run, attributes) if SHARED_ATTRIBUTE in attributes else None
            packets = self._build_packets(publisher, time_us, attributes, content, (frame.number,), GIVEN, facts)
            self._exchanges.send(1, packets)
            at += length

    def skipped(self, frame: Skipped) -> None:
        """Deliver a notice about the readings that a subscription's rule has skipped, with QoS 0."""
        subscription = self._subscribing.by_number.get(frame.number)
        notice = None if subscription is None else skip_notice(frame, subscription.parsed.topic_filter)
        if subscription is not None and notice is not None:
            topic, payload = notice
            properties = self._properties(Content(content_type="application/json"), None, [subscription])
            self._exchanges.write(PublishPacket(subscription.parsed.echo + topic, payload, 0, properties=properties))

    def _build_packets(
        self,
        publisher: str,
        time_us: int,
        attributes: dict[str, Any],
        own_content: Content | None,
        numbers: tuple[int, ...],
        flags: int,
        facts: Facts | None,
        position: int = 0,
    ) -> dict[str, PublishPacket]:
        """Return the PUBLISH packets that deliver one notification to the client.

        There is one packet per group of subscriptions that can share it. `flags` holds the flags GIVEN (a retained
        message for a new subscription) and REDELIVERED. `facts` is the metadata of a rule's result.
        """
        topic, content = _message(attributes, own_content, publisher)
        if topic.startswith(BROKER_TOPICS) and is_reserved(topic):
            return {}  # an SDK client must not impersonate the broker
        find = self._subscribing.find
        if READINGS in attributes and (not content.payload or self._exchanges.resumes(position)):
            packets_of = partial(self._message_packets, publisher, time_us, topic, flags=flags, position=position)
            return self._split_packets(attributes[READINGS], topic, content, numbers, position, packets_of)
        if facts is None and is_further_part(attributes):  # a Sparkplug host expects only the original, the first part
            numbers = tuple(one.number for one in filter(None, map(find, numbers)) if tests_metrics(one.parsed.filter))
        if facts is not None and (first := find(numbers[0])) is not None:
            # A shared rule publishes its results under its own name, which is not the topic of any reading.
            is_unknown = publisher.startswith(_SHARED_RULE) and not is_topic(attributes.get("topic"))
            reading_topic = "" if not publisher or is_unknown or facts.what == "report" else topic
            topic = result_topic(facts, first.parsed.topic_filter, reading_topic)
            content = result_content(facts, attributes, content)
        return self._message_packets(publisher, time_us, topic, content, numbers, flags, position)

    def _split_packets(
        self,
        lines: str,
        topic: str,
        original: Content,
        numbers: tuple[int, ...],
        position: int,
        packets_of: Callable[[Content, tuple[int, ...]], dict[str, PublishPacket]],
    ) -> dict[str, PublishPacket]:
        """Return the packets of a split message that has lost its original, or whose delivery has begun."""
        find, has_begun = self._subscribing.find, partial(self._exchanges.has_begun, position)
        singles: dict[str, dict[str, PublishPacket]] = {}  # the packets of the single readings, by `copy_name`
        for index, line in enumerate(lines.split("\n")):
            if line:
                reading = msgspec.json.decode(line) | {"topic": topic}
                subscriptions = filter(None, map(find, numbers))
                matched = tuple(one.number for one in subscriptions if evaluate(one.parsed.filter, reading))
                for name, packet in packets_of(reading_content(original, line.encode()), matched).items():
                    singles.setdefault(name, {})[f"{name}\0{index}"] = packet
        packets = packets_of(original, numbers) if original.payload else {}
        for name, readings in singles.items():
            if not has_begun(name) and (not original.payload or any(map(has_begun, readings))):
                packets.pop(name, None)  # the readings replace the original
                packets |= readings
            elif not original.payload:
                # The client may or may not have the original. One packet under the same identifier is right either way.
                first, *others = payloads = [one.payload for one in readings.values()]
                payload = b"[%s]" % b",".join(payloads) if others else first
                packets[name] = msgspec.structs.replace(next(iter(readings.values())), payload=payload)
        return packets

    def _message_packets(
        self,
        publisher: str,
        time_us: int,
        topic: str,
        content: Content,
        numbers: tuple[int, ...],
        flags: int,
        position: int,
    ) -> dict[str, PublishPacket]:
        # A stored message can overtake live ones, so it gets the retain flag even if it was published after the SUBACK.
        retained = flags & GIVEN > 0
        expires_s = content.expires_s
        if expires_s is not None:
            waited_s = max(self._link.now_us - time_us, 0) // 1_000_000
            expires_s -= waited_s
            # A message expires only if it has waited [3.3.2-5], so an interval of 0 still reaches online clients.
            if expires_s <= 0 and (waited_s or retained):
                return {}
        packets = {}
        payload = content.payload if len(content.payload) < LARGE_BYTES else shared(content.payload)
        for name, matching in self._group_receivers(publisher, topic, numbers, position).items():
            qos = min(content.qos, max(one.options.qos for one in matching))
            is_unsent = 0 < self._exchanges.unsent_from <= position
            if flags & REDELIVERED and not (qos or is_unsent or self._exchanges.has_begun(position, name)):
                if _SKIPPED not in self._link.to_log:
                    self._link.log(*_SKIPPED)
                continue
            packets[name] = PublishPacket(
                matching[0].parsed.echo + topic,
                payload,
                qos,
                retained or (content.retain and any(one.options.retain_as_published for one in matching)),
                bool(flags & REDELIVERED and qos),
                properties=self._properties(content, expires_s, matching),
            )
        return packets

    def _group_receivers(
        self, publisher: str, topic: str, numbers: tuple[int, ...], position: int
    ) -> dict[str, list[MqttSubscription]]:
        """Group the subscriptions that receive a publication, so that each group can share one PUBLISH."""
        copies: dict[str, list[MqttSubscription]] = {}
        for number in numbers:
            subscription = self._receiver(number, position)
            if subscription is None or (subscription.options.no_local and publisher == self._link.client_id):
                continue
            if not subscription.parsed.has_topic(topic):
                continue
            matching = copies.setdefault(subscription.copy_name(self._link.separate_copies), [])
            if all(one.parsed.text != subscription.parsed.text for one in matching):
                matching.append(subscription)
        return copies

    def _receiver(self, number: int, position: int) -> MqttSubscription | None:
        """Return the subscription that should receive a notification, or None.

        A closed subscription receives only retransmissions [3.10.4-3].
        """
        subscribing = self._subscribing
        closed = subscribing.closed.get(number)
        if closed is not None and self._exchanges.has_begun(position, closed.copy_name(self._link.separate_copies)):
            return closed
        named = subscribing.by_number.get(number)
        return None if named is None else subscribing.by_text.get(named.parsed.text)

    def _properties(self, content: Content, expires_s: int | None, matching: list[MqttSubscription]) -> Properties:
        if self._link.version < 5:
            return NO_PROPERTIES
        identifiers = tuple(one.identifier for one in matching if one.identifier)
        if not identifiers and not content.has_properties:
            return NO_PROPERTIES
        return Properties(
            payload_format_indicator=None if content.is_text is None else int(content.is_text),
            message_expiry_interval=expires_s,
            content_type=content.content_type,
            response_topic=content.response_topic,
            correlation_data=content.correlation_data,
            user_property=content.user_property,
            subscription_identifier=identifiers,
        )


def published_qos(publication: bytes) -> int:
    return _message(*_decode(publication), "")[1].qos


def _messages_in(frame: Notify) -> Iterator[SharedMessage]:
    runs = map(frame.runs.__getitem__, unpack(UINT32, frame.run))
    payloads = cut(frame.payload, unpack(UINT32, frame.lengths))
    return map(SharedMessage, runs, unpack(UINT64, frame.sequence), payloads, strict=True)


def _shared_facts(frame: Notify | NotifyValid, index: int, run: int, attributes: dict[str, Any]) -> Facts | None:
    """Extract the metadata (event kind, key, times) of a shared rule's result, at `index` in the frame."""
    return take_facts(frame.runs[run][0], struct.unpack_from("<Q", frame.sequence, 8 * index)[0], attributes)


def _decode(publication: bytes) -> tuple[dict[str, Any], Content | None]:
    """Return a publication's attributes, which the caller may change, and its content if it has one."""
    if len(publication) < LARGE_BYTES:
        return _attributes_and_content(publication)
    attributes, content = _decode_large(publication)
    return attributes.copy(), content


@lru_cache(maxsize=2)
def _decode_large(publication: bytes) -> tuple[dict[str, Any], Content | None]:
    attributes, content = _attributes_and_content(publication)
    return attributes, content and msgspec.structs.replace(content, payload=shared(content.payload))


def _attributes_and_content(publication: bytes) -> tuple[dict[str, Any], Content | None]:
    try:
        attributes = decode(_attributes, publication)
    except CodecError:
        return {}, None
    return attributes, take_content(attributes)


def _message(attributes: dict[str, Any], content: Content | None, publisher: str) -> tuple[str, Content]:
    """Return a publication's topic and content. An SDK publication becomes JSON with QoS 1."""
    if content is None:
        own_topic, payload = message_of(attributes, publisher)
        return own_topic, Content(payload=payload, qos=SDK_QOS)
    topic = attributes.get("topic")
    return topic if is_topic(topic) else topic_of_client(publisher), content
