"""Rebuilds the split message (`wire/split.py`) behind a Publish frame, from the Original frame that precedes it.

The HTTP API splits a message itself, and publishes the readings through the SDK. The broker does not trust that client:
it splits the original again, and uses it only if that gives exactly the published readings.

An uplink or link has split the message by the payload rules of another broker, and has added its stamps. If its role
trusts it to derive attributes, its readings count as they are. Otherwise the broker uses its own.
"""

from enum import Enum, auto
from typing import Any

from cluster.config import ClientLimits
from cluster.connection_point.retained.store import attributes_of, well_formed
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.topics import is_reserved, is_topic
from cluster.users.permission import Permission
from cluster.wire import columns
from cluster.wire.content import take_content
from cluster.wire.frames import ORIGINAL_TIMES, UNTIL_UNPUBLISHED, Publish
from cluster.wire.results import HIDDEN
from cluster.wire.split import publications_of, split_message


class Sender(Enum):
    """How far the broker relies on the readings of the client that has sent an original."""

    CLIENT = auto()
    FORWARDER = auto()
    TRUSTED_FORWARDER = auto()


def sender_of(permission: Permission, *, forwards: bool) -> Sender:
    if not forwards:
        return Sender.CLIENT
    return Sender.TRUSTED_FORWARDER if permission.carries or permission.unrestricted_publish else Sender.FORWARDER


def split_message_of(
    frame: Publish,
    original: bytes,
    payloads: PayloadReader,
    user: str,
    limits: ClientLimits,
    sender: Sender = Sender.CLIENT,
) -> bytes:
    """Return the split message whose readings are the frame's publications, or no bytes if `original` is not that."""
    is_forwarded = sender is not Sender.CLIENT  # a forwarded message may be retained until it expires
    is_one_message = (is_forwarded or frame.valid_for_ms in (0, UNTIL_UNPUBLISHED)) and len(set(frame.keys)) <= 1
    # Credit counts only the readings, so an original of any size would let a client hold memory without limit.
    if not is_one_message or len(original) > ORIGINAL_TIMES * len(frame.payload) or not well_formed(original, limits):
        return b""
    attributes = attributes_of(original)
    content, topic = take_content(attributes), attributes.get("topic")
    if content is None or not is_topic(topic) or is_reserved(topic):
        return b""
    published = columns.cut(frame.payload, columns.unpack(columns.UINT32, frame.lengths))
    if sender is Sender.TRUSTED_FORWARDER:
        readings = _readings_in(published, topic, limits)
    else:
        earlier = _readings_in(published, topic, limits) if payloads.meaning(topic).has_local_times else ()
        readings = payloads.readings_again(topic, content.payload, content.content_type, user, {}, earlier)
    if len(readings) < 2 or len(readings) != len(published):
        return b""
    message = split_message(content, topic, readings, limits.string_bytes, payloads.space_bytes(topic, b""))
    if message is None:
        return b""
    return message if is_forwarded or publications_of(message, limits.string_bytes) == published else b""


def _readings_in(publications: list[bytes], topic: str, limits: ClientLimits) -> list[dict[str, Any]]:
    """Return the attributes of forwarded readings, or none unless they are all ordinary readings of this topic."""
    if not all(well_formed(one, limits) for one in publications):
        return []
    readings = [attributes_of(one) for one in publications]
    for one in readings:
        if take_content(one) is None or one.get("topic") != topic or any(name.startswith(HIDDEN) for name in one):
            return []
    return readings
