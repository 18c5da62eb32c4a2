"""A fast encoder for typical notifications, which handles a whole Notify frame at once.

A notification is *plain* if it matches a single subscription, and is an SDK publication or an MQTT message with a text
payload, no properties and QoS 0 or 1. The resulting PUBLISH is identical to the one that `delivering.py` and
`exchanges.py` would build. Clients with equal subscriptions share the encoded packets, and all clients that get the
same batch share the JSON of its SDK publications.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from itertools import accumulate, repeat
from operator import itemgetter
from typing import Final, TypedDict
from zlib import crc32

import msgspec

from cluster.errors import CodecError
from cluster.helpers.empty import NO_DICT
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import PacketType, Properties
from cluster.mqtt.payloads import SDK_QOS, message_of
from cluster.mqtt.properties import write_properties
from cluster.mqtt.subscribing import Subscribing
from cluster.mqtt.topics import is_topic, topic_matches
from cluster.payloads.decoded import Value
from cluster.wire.codec import decode
from cluster.wire.columns import UINT32, pack, unpack
from cluster.wire.content import CONTENT, CONTINUED, PLAIN_HEADS, has_content
from cluster.wire.frames import NotifyValid
from cluster.wire.results import SHARED_ATTRIBUTE
from cluster.wire.split import PART, READINGS

PLAIN_BYTES: Final = (1 << 14) - 1
"""Maximum packet size for the fast encoder, so that the Remaining Length field fits in two bytes."""

_NAMES = dict.fromkeys((CONTENT, "topic", CONTINUED, SHARED_ATTRIBUTE), object)
_Parts = TypedDict("_Parts", _NAMES, total=False)  # type: ignore[misc]
_parts: msgspec.msgpack.Decoder[list[dict[str, object]]] = msgspec.msgpack.Decoder(list[_Parts])
"""Decodes only a publication's content, its topic, and two markers whose presence rules out the fast encoder."""
_attributes = msgspec.msgpack.Decoder(list[dict[str, Value]])
_NOT_FROM_SDK = frozenset({CONTENT, SHARED_ATTRIBUTE, READINGS, PART})
"""The attributes of MQTT messages, the results of shared rules, and split messages and their parts."""
_SDK_HEAD = next(head for head, flags in PLAIN_HEADS.items() if flags == (SDK_QOS, False))

_FIRST_BYTES: dict[tuple[int, bool] | None, dict[str, int]] = {
    (granted, keeps_retain): {
        head: 0x30 | min(qos, granted) << 1 | (retain and keeps_retain)
        for head, (qos, retain) in PLAIN_HEADS.items()
        if min(qos, granted) < 2
    }
    for granted in range(3)
    for keeps_retain in (False, True)
}
"""The first byte of an outgoing PUBLISH, by subscription options and then by the message's QoS and retain flag."""

_RETAINED_QOS_0 = b"\x31"  # the first byte of such a PUBLISH
_array_head = struct.Struct(">BI").pack
_publisher = itemgetter(0)
_ARRAY = 0xDD  # msgpack's array 32; this header lets one call decode all the concatenated publications
_SEVERAL = (1 << 32) - 1  # replaces the subscription number of a notification with several matches
_short_head = struct.Struct(">BBH").pack  # first byte, Remaining Length, length of the topic
_long_head = struct.Struct(">BBBH").pack  # the same with a Remaining Length of two bytes


class _PacketForm(msgspec.Struct, frozen=True, eq=False, gc=False):
    """The parts that are the same in all PUBLISH packets that the fast encoder builds for one subscription.

    Forms are compared by identity, which is faster. `_shared_form` returns the same object for equal subscriptions.
    """

    number: int = 0
    options: tuple[int, bool] | None = None
    """(maximum QoS, Retain As Published), or None if the subscription cannot use the fast encoder."""
    topic_filter: str = ""
    prefix: str = ""
    """Every topic with this prefix matches the topic filter."""
    echo: bytes = b""  # the `where/FILTER/` prefix of delivered topics
    properties: bytes = b""  # the encoded property block; empty before MQTT 5
    copy: int = 0
    """The checksum of `MqttSubscription.copy_name`, which distinguishes the copies of one notification."""


_NO_FORM = _PacketForm()
_shared_form = lru_cache(maxsize=256)(_PacketForm)


class PlainPackets(msgspec.Struct, frozen=True, gc=False):
    """The fast encoder's result for a batch of notifications."""

    packets: list[bytes]
    """The PUBLISH for each notification, with QoS 1 only up to its identifier. Empty if the encoder does not apply."""
    joined: bytes = b""
    """All packets concatenated, if the fast encoder has encoded every notification with QoS 0; otherwise empty."""
    tails: list[bytes] = []
    """What follows the identifier, for each packet with QoS 1."""
    copies: list[int] = []  # the `SentMessage.copy` of each packet with QoS 1
    is_qos_1: bool = False  # whether the fast encoder has encoded every notification with QoS 1


def plain_packets(
    payload: bytes,
    matches: bytes,
    numbers: bytes,
    subscribing: Subscribing,
    link: MqttLink,
    origins: Iterable[tuple[str, int, int]] | None = None,
) -> PlainPackets:
    """Encode a batch of notifications. `payload`, `matches` and `numbers` are the columns of a Notify frame.

    Args:
        origins: Each notification's entry of the frame's `runs`. Only an SDK publication without a topic needs it.
    """
    # A batch that begins with an MQTT message rarely has such a publication, and does not pay for the names.
    publishers = () if origins is None or has_content(payload) else tuple(map(_publisher, origins))
    if len(numbers) != len(matches):  # some notification matches several subscriptions
        counts, hits = unpack(UINT32, matches), unpack(UINT32, numbers)
        ends = zip(counts, accumulate(counts), strict=True)
        numbers = pack(UINT32, [hits[end - 1] if count == 1 else _SEVERAL for count, end in ends])
    if numbers and numbers == numbers[:4] * (len(numbers) >> 2):  # all match the same subscription
        form = _form(int.from_bytes(numbers[:4], "little"), subscribing, link)
        return _packets(payload, numbers, publishers, link.limit, form)
    forms = [_form(number, subscribing, link) for number in set(unpack(UINT32, numbers))]
    return _packets(payload, numbers, publishers, link.limit, *forms)


class DirectEncoder:
    """Encodes single QoS 0 notifications for one subscription, as `plain_packets` does, without looking it up again.

    An encoder is valid until the client's subscriptions change.
    """

    __slots__ = ("_form", "_limit", "numbers")

    def __init__(self, numbers: bytes, subscribing: Subscribing, link: MqttLink) -> None:
        self.numbers = numbers
        """The subscription's number, as the column `numbers` of a Notify frame with one match."""
        self._limit = link.limit
        self._form = _form(int.from_bytes(numbers, "little"), subscribing, link)

    def encode(self, payload: bytes) -> bytes:
        """Return the publication's PUBLISH packet, or no bytes if the fast encoder does not apply."""
        return _packets(payload, self.numbers, (), self._limit, self._form).joined


def retained_packets(frame: NotifyValid, subscribing: Subscribing, link: MqttLink) -> list[bytes]:
    """Encode a new subscription's retained messages, or return [] unless all are plain and have QoS 0."""
    subscription = subscribing.by_number.get(frame.number)
    if subscription is None or not frame.runs:
        return []
    numbers = frame.number.to_bytes(4, "little") * (len(frame.lengths) // 4)
    plain = _packets(frame.payload, numbers, (), link.limit, _form(frame.number, subscribing, link))
    packets = plain.packets if plain.joined else []
    return [_RETAINED_QOS_0 + packet[1:] for packet in packets]


@lru_cache(maxsize=8)
def _packets(
    payload: bytes, numbers: bytes, publishers: tuple[str, ...], limit: int, *forms: _PacketForm
) -> PlainPackets:
    """Encode publications as PUBLISH packets.

    `numbers` has the subscription that each publication matches, or _SEVERAL if it matches more than one.
    `publishers` has each one's publisher, or is empty; see `plain_packets`.
    """
    if len(payload) > PLAIN_BYTES * len(numbers):  # on average four times too large, so not worth decoding
        return PlainPackets([b""] * (len(numbers) // 4))
    array = _array_head(_ARRAY, len(numbers) // 4) + payload
    # A batch that begins with an MQTT message is converted only if an SDK publication follows.
    sdk_messages = _sdk_messages(array, publishers) if publishers else None
    try:
        publications = [NO_DICT] * len(sdk_messages) if sdk_messages and all(sdk_messages) else decode(_parts, array)
    except CodecError:
        return PlainPackets([b""] * (len(numbers) // 4))
    longest = min(limit or PLAIN_BYTES, PLAIN_BYTES) - 3  # the fixed header takes up to three bytes
    packets, tails, copies = [b""] * len(publications), [b""] * len(publications), [0] * len(publications)
    qos_total = 0
    places: defaultdict[int, list[int]] = defaultdict(list)  # by subscription, if there are several
    for index, number in enumerate(unpack(UINT32, numbers)) if len(forms) > 1 else ():
        places[number].append(index)
    for form in forms:
        if form.options is None:
            continue
        first_bytes, prefix, echo, properties = _FIRST_BYTES[form.options], form.prefix, form.echo, form.properties
        for index in places[form.number] if places else range(len(publications)):
            parts = publications[index]
            text, topic = parts.get(CONTENT), parts.get("topic")
            if (
                len(parts) == 2  # a plain one has only its content and topic
                and type(text) is str
                and (first := first_bytes.get(text[:2]))  # the content starts with one of PLAIN_HEADS
                and is_topic(topic)  # with thousands of topics, a cache is slower than the check
            ):
                body = text[2:].encode()
            elif text is None and (
                message := (sdk_messages := sdk_messages or _sdk_messages(array, publishers))[index]
            ):
                first, (topic, body) = first_bytes[_SDK_HEAD], message
            else:
                continue
            if topic[0] != "$" and (not prefix or topic.startswith(prefix) or topic_matches(form.topic_filter, topic)):
                name, rest = echo + topic.encode(), properties + body
                id_bytes = first & 2  # the bit for QoS 1 has the value 2, which is also the size of a packet identifier
                size = 2 + len(name) + id_bytes + len(rest)
                if size > longest:
                    continue
                if size < 128:
                    head = _short_head(first, size, len(name)) + name
                else:
                    head = _long_head(first, size & 127 | 128, size >> 7, len(name)) + name
                if id_bytes:
                    packets[index], tails[index], copies[index] = head, rest, form.copy
                    qos_total += 1
                else:
                    packets[index] = head + rest
    joined = b"".join(packets) if not qos_total and all(packets) else b""
    return PlainPackets(packets, joined, tails, copies, qos_total == len(packets))


@lru_cache(maxsize=8)
def _sdk_messages(array: bytes, publishers: tuple[str, ...]) -> list[tuple[str, bytes] | None]:
    """Return the topic and payload of each SDK publication in a msgpack array, and None for the other publications."""
    try:
        publications = decode(_attributes, array)
    except CodecError:
        return [None] * int.from_bytes(array[1:5])
    return [
        message_of(attributes, publisher)
        if attributes.keys().isdisjoint(_NOT_FROM_SDK) and (publisher or is_topic(attributes.get("topic")))
        else None
        for attributes, publisher in zip(publications, publishers or repeat(""), strict=False)
    ]


def _form(number: int, subscribing: Subscribing, link: MqttLink) -> _PacketForm:
    subscription = subscribing.by_number.get(number)
    if subscription is None or subscription.options.no_local:
        return _NO_FORM
    if subscribing.by_text.get(subscription.parsed.text) is not subscription:  # closing, or a temporary one
        return _NO_FORM
    form: _PacketForm | None = subscription.plain_form
    if form is not None:
        return form
    properties = b"\0" if link.version == 5 else b""
    if properties and (identifier := subscription.identifier):
        properties = write_properties(Properties(subscription_identifier=(identifier,)), PacketType.PUBLISH)
    topics = subscription.parsed.topic_filter
    prefix = topics[:-1] if topics[-1] == "#" else "#"  # "#" is a prefix of no topic
    options = subscription.options.qos, subscription.options.retain_as_published
    copy = crc32(subscription.copy_name(link.separate_copies).encode())
    echo = subscription.parsed.echo.encode()
    form = subscription.plain_form = _shared_form(number, options, topics, prefix, echo, properties, copy)
    return form
