"""A fast encoder for typical notifications, which handles a whole Notify frame at once.

A notification is *plain* if it has a text payload, no properties and QoS 0, and matches a single subscription. The
resulting PUBLISH is identical to the one that `delivering.py` and `exchanges.py` would build.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, TypedDict

import msgspec

from cluster.errors import CodecError
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import PacketType, Properties
from cluster.mqtt.properties import write_properties
from cluster.mqtt.subscribing import Subscribing
from cluster.mqtt.topics import is_topic, topic_matches
from cluster.wire.codec import decode
from cluster.wire.content import CONTENT, CONTINUED, PLAIN_HEADS
from cluster.wire.results import SHARED_ATTRIBUTE

PLAIN_BYTES: Final = (1 << 14) - 1
"""Maximum packet size for the fast encoder, so that the Remaining Length field fits in two bytes."""

_NAMES = dict.fromkeys((CONTENT, "topic", CONTINUED, SHARED_ATTRIBUTE), object)
_Parts = TypedDict("_Parts", _NAMES, total=False)  # type: ignore[misc]
_parts: msgspec.msgpack.Decoder[list[dict[str, object]]] = msgspec.msgpack.Decoder(list[_Parts])
"""Decodes only what the fast encoder needs: the content, the topic, and two markers that rule out its use."""

_FIRST_BYTES: dict[tuple[bool, bool] | None, dict[str, int]] = {
    (wants_qos, keeps_retain): {
        head: 0x30 | (retain and keeps_retain) for head, (qos, retain) in PLAIN_HEADS.items() if not (qos and wants_qos)
    }
    for wants_qos in (False, True)
    for keeps_retain in (False, True)
}
"""The first byte of an outgoing PUBLISH, by subscription options and then by the message's QoS and retain flag."""

_CACHED_TOPIC_LENGTH = 256
_array_head = struct.Struct(">BI").pack
_ARRAY = 0xDD
_short_head = struct.Struct(">BBH").pack
_long_head = struct.Struct(">BBBH").pack


class _PacketForm(msgspec.Struct, frozen=True, gc=False):
    """The parts that are the same in all PUBLISH packets that the fast encoder builds for one subscription."""

    number: int
    options: tuple[bool, bool] | None = None
    """(QoS above 0, Retain As Published), or None if the subscription cannot use the fast encoder."""
    topic_filter: str = ""
    prefix: str = ""
    """Every topic with this prefix matches the topic filter."""
    echo: bytes = b""
    properties: bytes = b""


def plain_packets(
    payload: bytes, numbers: tuple[int, ...], subscribing: Subscribing, link: MqttLink
) -> Sequence[bytes]:
    """Return the encoded PUBLISH for each notification, or empty bytes where the fast encoder does not apply.

    Args:
        payload: The concatenated publications.
        numbers: The matching subscription for each publication; -1 if there are several.
    """
    forms = tuple([_form(number, subscribing, link.version) for number in set(numbers)])
    return _packets(payload, numbers, forms, link.limit)


@lru_cache(maxsize=8)
def _packets(payload: bytes, numbers: tuple[int, ...], forms: tuple[_PacketForm, ...], limit: int) -> Sequence[bytes]:
    """Encode a batch of publications as PUBLISH packets. Clients with equal subscriptions share the cached result."""
    try:
        publications = decode(_parts, _array_head(_ARRAY, len(numbers)) + payload)
    except CodecError:
        return [b""] * len(numbers)
    by_number = {form.number: (form, _FIRST_BYTES.get(form.options, {})) for form in forms}
    longest = min(limit or PLAIN_BYTES, PLAIN_BYTES) - 3
    packets = []
    for parts, (form, first_bytes) in zip(publications, map(by_number.__getitem__, numbers), strict=True):
        packet, text, topic = b"", parts.get(CONTENT), parts.get("topic")
        if (
            len(parts) == 2
            and type(text) is str
            and type(topic) is str
            and (first := first_bytes.get(text[:2]))
            and len(topic) <= _CACHED_TOPIC_LENGTH
            and (name := _encoded_topic(topic))
            and (not form.prefix or topic.startswith(form.prefix) or topic_matches(form.topic_filter, topic))
        ):
            name = form.echo + name
            body = name + form.properties + text[2:].encode()
            size = len(body) + 2
            if size <= longest:
                if size < 128:
                    packet = _short_head(first, size, len(name)) + body
                else:
                    packet = _long_head(first, size & 127 | 128, size >> 7, len(name)) + body
        packets.append(packet)
    return packets


@lru_cache(maxsize=1 << 15)
def _encoded_topic(topic: str) -> bytes:
    """Return a topic's UTF-8 bytes, or no bytes if it is invalid or starts with `$`."""
    return topic.encode() if is_topic(topic) and topic[0] != "$" else b""


def _form(number: int, subscribing: Subscribing, version: int) -> _PacketForm:
    held = subscribing.by_number.get(number)
    if held is None or held.options.no_local or subscribing.by_text.get(held.asked.text) is not held:
        return _PacketForm(number)
    form: _PacketForm | None = held.plain_form
    if form is not None:
        return form
    properties = b"\0" if version == 5 else b""
    if properties and held.identifier:
        properties = write_properties(Properties(subscription_identifier=(held.identifier,)), PacketType.PUBLISH)
    topics = held.asked.topic_filter
    prefix = topics[:-1] if topics[-1] == "#" else "#"  # "#" is a prefix of no topic
    options = held.options.qos > 0, held.options.retain_as_published
    form = held.plain_form = _PacketForm(number, options, topics, prefix, held.asked.echo.encode(), properties)
    return form
