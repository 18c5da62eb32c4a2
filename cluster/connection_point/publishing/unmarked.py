"""Marks the whole messages (`language/mixed.py`) that an uplink or link forwards from a broker of 0.26."""

import msgspec

from cluster.config import ClientLimits
from cluster.connection_point.retained.store import attributes_of, well_formed
from cluster.language.cut_lists import is_in_list
from cluster.language.mixed import MIXED, POSITION, UNLISTED, derived_mixed, mixed_names, mixed_text
from cluster.mqtt.topics import is_topic
from cluster.payloads.flattening import drop_excess
from cluster.payloads.reader import PayloadReader
from cluster.wire import columns
from cluster.wire.content import take_content


def with_marks(
    lengths: bytes, payload: bytes, payloads: PayloadReader, user: str, limits: ClientLimits
) -> tuple[bytes, bytes]:
    """Return the lengths and payload of forwarded publications, in which each whole message has MIXED."""
    if not POSITION.search(payload):
        return lengths, payload
    pieces = [
        _marked(one, payloads, user, limits) if POSITION.search(one) and well_formed(one, limits) else one
        for one in columns.cut(payload, columns.unpack(columns.UINT32, lengths))
    ]
    return columns.pack(columns.UINT32, map(len, pieces)), b"".join(pieces)


def _marked(publication: bytes, payloads: PayloadReader, user: str, limits: ClientLimits) -> bytes:
    attributes = attributes_of(publication)
    if MIXED in attributes or not (names := derived_mixed(attributes)):
        return publication
    content, topic = take_content(dict(attributes)), attributes.get("topic")
    if content is not None and is_topic(topic):
        # The payload shows the readings that a long message has no positions for, so a customer keeps its own backlog.
        again = payloads.attributes_again(topic, content.payload, content.content_type, user, {})
        if MIXED in again:
            names = [*derived_mixed(attributes, trusts_positions=True), *mixed_names(again)]
    text = mixed_text(dict.fromkeys(names))
    if len(text.encode()) > limits.string_bytes:
        text = mixed_text(name for name in names if name in attributes or name == UNLISTED)
    attributes[MIXED] = text
    if (excess := len(attributes) - limits.attributes) > 0:
        drop_excess(attributes, filter(is_in_list, reversed(attributes)), excess)
    return msgspec.msgpack.encode(attributes)
