"""Rebuilds the split message (`wire/split.py`) behind a Publish frame, from the Original frame that precedes it.

The HTTP API splits a message itself, and publishes the readings through the SDK. The broker does not trust that client:
it splits the original again, and uses it only if that gives exactly the published readings.
"""

from cluster.config import ClientLimits
from cluster.connection_point.retained.store import attributes_of, well_formed
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.topics import is_reserved, is_topic
from cluster.wire import columns
from cluster.wire.content import take_content
from cluster.wire.frames import ORIGINAL_TIMES, UNTIL_UNPUBLISHED, Publish
from cluster.wire.split import publications_of, split_message


def split_message_of(
    frame: Publish, original: bytes, payloads: PayloadReader, user: str, limits: ClientLimits
) -> bytes:
    """Return the split message whose readings are the frame's publications, or no bytes if `original` is not that."""
    is_one_message = frame.valid_for_ms in (0, UNTIL_UNPUBLISHED) and len(set(frame.keys)) <= 1
    # Credit counts only the readings, so an original of any size would let a client hold memory without limit.
    if not is_one_message or len(original) > ORIGINAL_TIMES * len(frame.payload) or not well_formed(original, limits):
        return b""
    attributes = attributes_of(original)
    content, topic = take_content(attributes), attributes.get("topic")
    if content is None or not is_topic(topic) or is_reserved(topic):
        return b""
    readings = payloads.readings_again(topic, content.payload, content.content_type, user, {})
    message = split_message(content, topic, readings, limits.string_bytes, payloads.space_bytes(topic, b""))
    if message is None or len(readings) < 2:
        return b""
    published = columns.cut(frame.payload, columns.unpack(columns.UINT32, frame.lengths))
    return message if publications_of(message, limits.string_bytes) == published else b""
