"""Encode a *split message*: an MQTT message with several readings, together with those readings.

Each reading is published as an ordinary publication with its own sequence number. Its content is its own values as
JSON, so no filter, rule, sink, stored row or uplink needs to know about splitting, and none can reveal one reading
through another. The original payload is not copied into the readings, which would make the cost quadratic. It travels
once, in a split message:

    ""            the readings, one JSON object per line
    "\\0content"   the original content (`content.py`)
    "topic"       the topic of all readings

A split message stands for all its readings wherever an MQTT message is one unit: in the MQTT connection's Publish
frame, as a will, as a retained message, and in an MQTT subscriber's queue. It is retained under the sequence number
of its last reading. No client can forge one, because the matchers and the store reject an attribute without a name.

A *divided* message is a Sparkplug message that stays whole, but has too many metrics for one publication. It is
encoded in the same way, and also has the attribute PART. Its readings are called parts. The first part keeps the
original content, so subscribers and links get the payload from it. The further parts let filters test the other
metrics.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from cluster.wire.content import CONTENT, CONTINUED, Content, content_attributes, payload_attributes, take_content

READINGS: Final = ""
"""The attribute that holds the readings. A line is empty if its reading is withheld."""
PART: Final = "kittiwake.part"
"""The attribute that numbers the further parts of a divided message, from 2."""

STORED_MARK: Final = b'"split_message":'
"""Every stored row that has a split message in its content contains these bytes."""

_TOPIC: Final = "topic"
_MAP_16, _EMPTY_NAME, _TEXT_32 = b"\xde", b"\xa0", b"\xdb"  # msgpack type bytes
_SIGNATURE: Final = _MAP_16 + _EMPTY_NAME
_LINES_AT: Final = 9  # after the map header (3 bytes), the empty name (1) and the string header (5)
_READING_OVERHEAD_BYTES: Final = 32

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
_to_json = msgspec.json.Encoder().encode
_from_json = msgspec.json.Decoder(dict[str, Any]).decode
_from_json_lines = msgspec.json.Decoder(dict[str, Any]).decode_lines


def reading_payload(reading: Mapping[str, Any]) -> bytes:
    """Return the payload of one reading: its attributes without the topic, as JSON."""
    values = dict(reading)
    values.pop(_TOPIC, None)
    return _to_json(values)


def is_reading_payload(payload: bytes, attributes: Mapping[str, Any]) -> bool:
    """Return whether a payload is exactly the `reading_payload` of some of these attributes."""
    try:
        return payload == _to_json({name: attributes[name] for name in _from_json(payload)})
    except KeyError, ValueError, RecursionError:
        return False


def split_message(
    content: Content,
    topic: str,
    readings: Iterable[Mapping[str, Any]],
    string_bytes: int,
    limit_bytes: int,
    *,
    is_divided: bool = False,
) -> bytes | None:
    """Encode a message with its readings. Return None if their publications would exceed `limit_bytes` in total."""
    properties = content_attributes(msgspec.structs.replace(content, payload=b""), string_bytes)
    shared_bytes = len(_encode(properties)) + len(topic.encode()) + _READING_OVERHEAD_BYTES
    lines = []
    for reading in readings:
        lines.append(line := reading_payload(reading))
        limit_bytes -= shared_bytes + 2 * len(line)  # a reading has its values as attributes and as its payload
        if limit_bytes < 0:
            return None
    others = content_attributes(content, string_bytes) | {_TOPIC: topic}
    return _packed(b"\n".join(lines), others | {PART: ""} if is_divided else others)


def is_further_part(attributes: Mapping[str, Any]) -> bool:
    return type(attributes.get(PART)) is int


def _packed(lines: bytes, others: dict[str, str]) -> bytes:
    """Write the headers in their long forms, so that `is_split` and `reading_count` need not decode anything."""
    head = _MAP_16 + (1 + len(others)).to_bytes(2) + _EMPTY_NAME + _TEXT_32 + len(lines).to_bytes(4)
    return b"".join([head, lines, *(_encode(text) for pair in others.items() for text in pair)])


def is_split(publication: bytes) -> bool:
    """Return whether an encoded publication that the broker has built or accepted is a split message."""
    return publication[:4:3] == _SIGNATURE  # bytes 0 and 3, around the map's 16-bit count


def reading_count(message: bytes) -> int:
    """Return the number of sequence numbers that a split message takes."""
    return 1 + message.count(b"\n", _LINES_AT, _LINES_AT + int.from_bytes(message[_LINES_AT - 4 : _LINES_AT]))


def readings_in(attributes: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the attributes of each reading of a decoded split message. Any other publication is one reading."""
    if READINGS not in attributes:
        return [attributes]
    return [{**values, _TOPIC: attributes[_TOPIC]} for values in _from_json_lines(attributes[READINGS])]


def parts_of(attributes: Mapping[str, Any]) -> tuple[Content, list[str]]:
    """Return a decoded split message's original content and the JSON of each reading."""
    content = take_content(dict(attributes))
    assert content is not None, "a split message without a content"
    return content, attributes[READINGS].split("\n")


def reading_content(original: Content, payload: bytes) -> Content:
    """Return the content of one reading, which has the QoS, retain flag and properties of its message."""
    return msgspec.structs.replace(original, payload=payload, content_type=original.content_type and "application/json")


def publications_of(message: bytes, string_bytes: int) -> list[bytes]:
    """Encode each reading of a split message as a publication."""
    attributes = _decode(message)
    (original, lines), topic = parts_of(attributes), attributes[_TOPIC]
    lines = list(filter(None, lines))  # without those that `narrowed` has removed
    readings = zip(lines, _from_json_lines(attributes[READINGS]), strict=True)
    if PART not in attributes and not original.has_properties and 4 * (2 + max(map(len, lines))) <= string_bytes:
        # Each content fits into one attribute, and all have the same header.
        head = payload_attributes(b"", original.qos, original.retain, string_bytes)[CONTENT]
        return [_encode({CONTENT: head + line, **values, _TOPIC: topic}) for line, values in readings]
    # A further part always has a content type, which keeps the fast MQTT encoder from sending it to every subscriber.
    typed = msgspec.structs.replace(original, content_type="application/json") if PART in attributes else original
    contents = [reading_content(typed, line.encode()) for line in lines]
    if PART in attributes:
        contents[0] = original
    return [
        _encode({**content_attributes(content, string_bytes), **values, _TOPIC: topic})
        for content, (_, values) in zip(contents, readings, strict=True)
    ]


def with_message(reading: bytes, message: bytes) -> bytes:
    """Attach a split message to its first reading, under the name READINGS, which no client can publish."""
    attributes = _decode(message)
    if PART in attributes:  # the first part has the original already
        return reading
    original, _ = parts_of(attributes)
    # An expiry would make a replay skip the message.
    carried = content_attributes(msgspec.structs.replace(original, expires_s=None), sys.maxsize)
    stored = {READINGS: attributes[READINGS], **carried, _TOPIC: attributes[_TOPIC]}
    return _encode({**_decode(reading), READINGS: _to_json(stored).decode()})


def take_stored_message(row: bytes) -> tuple[bytes, bytes]:
    """Return a stored row without the split message in its content, and that message or no bytes."""
    attributes = _decode(row)
    content = take_content(attributes)
    if content is None or not (stored := content.split_message):
        return row, b""
    own = content_attributes(msgspec.structs.replace(content, split_message=None), sys.maxsize)
    lines = stored.pop(READINGS, "").encode()
    return _encode(own | attributes), _packed(lines, stored)


def without_attribute(publication: bytes, name: str) -> bytes:
    """Remove an attribute from a publication or split message, and from the JSON that was made of its readings."""

    def without(line: bytes) -> bytes:
        return line and _to_json({key: value for key, value in _from_json(line).items() if key != name})

    attributes = _decode(publication)
    if is_split(publication):
        lines = attributes.pop(READINGS).encode().split(b"\n")
        return _packed(b"\n".join(map(without, lines)), attributes)
    content = take_content(values := dict(attributes))
    if content is not None and name in values and is_reading_payload(content.payload, values):
        content = msgspec.structs.replace(content, payload=without(content.payload))
        attributes = content_attributes(content, len(publication)) | values
    attributes.pop(name, None)
    return _encode(attributes)


def narrowed(message: bytes, admits: Callable[[bytes], bool]) -> bytes:
    """Remove the original payload and the readings that `admits` rejects. Return no bytes if no reading is left."""
    attributes = _decode(message)
    (original, lines), topic = parts_of(attributes), attributes[_TOPIC]
    kept = [line if line and admits(_encode({**_from_json(line), _TOPIC: topic})) else "" for line in lines]
    if not any(kept):
        return b""
    # The empty continuation keeps the fast encoder from sending this as an empty message.
    carried = content_attributes(msgspec.structs.replace(original, payload=b""), 1 << 32) | {CONTINUED: ""}
    return _packed("\n".join(kept).encode(), carried | {_TOPIC: topic})
