"""Lets the original of a split message (`wire/split.py`) cross together with its readings.

Each reading waits, is tested and is numbered like any other, and has its `Place` in the message. The first one also has
the original payload. That payload reveals all readings, so it is sent only if all of them leave in a row, and no
privacy rule has changed any. Otherwise the readings cross alone.
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from cluster.uplink.ends import Arrival
from cluster.uplink.reading import Place, PrivacyRules, Reading
from cluster.wire.content import Content
from cluster.wire.split import PART, parts_of, publications_of


def arrivals_of(message: Arrival) -> Iterator[Arrival]:
    """Yield the readings of a split message, which has the sequence number of its last reading, or none."""
    attributes = msgspec.msgpack.decode(message.publication)
    original, lines = parts_of(attributes)
    # A divided message has its original in its first part, and one that a permission has narrowed has none.
    has_original = PART not in attributes and bool(original.payload)
    digest = blake2b(message.publication, digest_size=12).digest()
    indexes = (index for index, line in enumerate(lines) if line)
    for index, publication in zip(indexes, publications_of(message.publication, string_bytes=1 << 32), strict=True):
        place = Place(digest, index, len(lines)) if has_original else None
        if place is not None and index == 0:
            place.payload, place.content_type = original.payload, original.content_type
        sequence = message.sequence and message.sequence - (len(lines) - 1 - index)
        yield replace(message, publication=publication, sequence=sequence, place=place)


def mark_private(readings: Sequence[Reading], privacy: PrivacyRules) -> None:
    """Mark all readings of each message that must stay on the site. They arrive together, but leave one by one."""
    private = {one.place.message for one in readings if one.place is not None and privacy.keeps_message(one)}
    for one in readings if private else ():
        if one.place is not None and one.place.message in private:
            one.place.is_private = True


def readings_left(reading: Reading | None) -> int:
    """Return how many readings of the same message follow this one."""
    return 0 if reading is None or reading.place is None else reading.place.count - 1 - reading.place.index


def whole_message(readings: Sequence[Reading | None], at: int) -> tuple[Content, list[Reading]] | None:
    """Return the original and the readings of the message that begins at an index, if they are all there."""
    first = readings[at]
    if first is None or first.content is None or (place := first.place) is None or place.index:
        return None
    own = [
        one
        for index, one in enumerate(readings[at : at + place.count])
        if one is not None and one.place is not None and (one.place.message, one.place.index) == (place.message, index)
    ]
    if len(own) < place.count or (content := own[-1].content) is None:
        return None
    # The properties are those of the readings, to which the route and the privacy rules have been applied.
    return replace(content, payload=place.payload, content_type=place.content_type), own
