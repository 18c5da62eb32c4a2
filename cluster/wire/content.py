"""Encode a publication's content: the opaque data that subscribers receive unchanged and filters ignore.

An MQTT message has a payload, which need not be JSON, and properties. Both are stored as text in reserved attributes
that precede all others:

    "\\0content"   a digit for the QoS; a flags character; the properties, if any, as one line of JSON; then the
                  payload, verbatim if it is UTF-8 and in base64 otherwise
    "\\0content1"  the continuation, if the text exceeds the limit for one attribute; then "\\0content2", and so on

A publication thus remains a single map, which every layer and storage format already handles. Matchers skip these
attributes like any other that no filter mentions.

The first property is `about`, if there is one. Where the matched output keeps no payload, it keeps that property with
"-" as the QoS (UNSTORED). This is no valid content, so every reader removes it. Neither is ATTRIBUTES_ONLY, with which
the output marks a publication that has a topic, but never had a payload. A row with a topic and no content is thus
always one that cannot be given back, whichever release has written it.
"""

import sys
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

CONTENT = "\0content"

UNSTORED, ATTRIBUTES_ONLY = "-", "+"

_PACKED = CONTENT.encode()
_PLAIN, _RETAINED, BINARY, PROPERTIES = 0x40, 1, 2, 4  # bits of the flags character; _PLAIN is always set
CONTINUED = f"{CONTENT}1"
PLAIN_HEADS = {f"{qos}{chr(_PLAIN | mark)}": (qos, bool(mark)) for qos in range(3) for mark in (0, _RETAINED)}
"""Maps the two-character header of the common case (UTF-8 payload, no properties) to (qos, retain)."""
ABOUT_HEADS = tuple(chr(_PLAIN | PROPERTIES | flags) + '{"about":' for flags in range(4))
"""What follows the QoS in a content that has `about`."""

NOT_IN_TEXT = "\x00-\x1f\x7f-\x9f\ufdd0-\ufdef" + "".join(
    chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF)
)
"""Regex character class of control characters and non-characters, which MQTT receivers may reject [1.5.4]."""

_Text = Annotated[str, Meta(pattern=rf"^[^{NOT_IN_TEXT}]*\Z")]


class About(msgspec.Struct, frozen=True, omit_defaults=True):
    """Marks a will, command or other message that is no reading (`device_messages.py`). Hidden from subscribers."""

    kind: str
    names: dict[str, str] = {}
    """The attributes that the device's readings get from their topic."""


class Content(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The raw payload, QoS, retain flag and MQTT properties of a publication.

    Properties follow the MQTT standard, and None means absent. MQTT's limits are validated on decoding, because an SDK
    client can put anything in the reserved attributes.
    """

    about: About | None = None
    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    is_text: bool | None = None
    expires_s: Annotated[int, Meta(ge=0, lt=1 << 32)] | None = None
    """The message expiry interval, counted from when the broker accepted the publication."""
    content_type: _Text | None = None
    response_topic: _Text | None = None
    correlation_data: bytes | None = None
    user_property: tuple[tuple[_Text, _Text], ...] = ()
    """Ordered (name, value) pairs. A name may repeat."""
    split_message: dict[str, str] | None = None
    """Only in the matched output: the attributes of the split message whose first reading this is (`split.py`)."""

    @property
    def has_properties(self) -> bool:
        others = (self.is_text, self.expires_s, self.content_type, self.response_topic, self.correlation_data)
        return bool(self.user_property or self.about or self.split_message) or others != (None, None, None, None, None)


_decode_properties = msgspec.json.Decoder(Content).decode


def content_attributes(content: Content, string_bytes: int) -> dict[str, str]:
    """Encode a content as attributes whose values have at most `string_bytes` bytes each."""
    properties = ""
    if content.has_properties:
        properties = msgspec.json.encode(msgspec.structs.replace(content, payload=b"", qos=0, retain=False)).decode()
    return payload_attributes(content.payload, content.qos, content.retain, string_bytes, properties)


def payload_attributes(
    payload: bytes, qos: int, retain: bool, string_bytes: int, properties: str = ""
) -> dict[str, str]:
    """Like `content_attributes`, but from separate fields. `properties` is JSON, or "" for none."""
    flags = _PLAIN | _RETAINED if retain else _PLAIN
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        text = b64encode(payload).decode()
        flags |= BINARY
    if properties:
        flags |= PROPERTIES
        text = f"{properties}\n{text}"
    text = "012"[qos] + chr(flags) + text
    # A character takes at most four bytes, so the text need not be encoded to check its size.
    if 4 * len(text) <= string_bytes or (text.isascii() and len(text) <= string_bytes):
        return {CONTENT: text}
    step = string_bytes if text.isascii() else max(string_bytes // 4, 1)
    pieces = [text[at : at + step] for at in range(0, len(text), step)]
    return {f"{CONTENT}{number or ''}": piece for number, piece in enumerate(pieces)}


def take_content(attributes: dict[str, Any]) -> Content | None:
    """Remove the content attributes from `attributes` and decode them. Return None if they are absent or malformed."""
    text = attributes.pop(CONTENT, None)
    if text is None:
        return None
    number = 1
    while (more := attributes.pop(f"{CONTENT}{number}", None)) is not None:
        text = f"{text}{more}"
        number += 1
    try:
        qos, flags, text = int(text[0]), ord(text[1]), text[2:]
        content = Content()
        if flags & PROPERTIES:
            written, _, text = text.partition("\n")
            content = _decode_properties(written)
        payload = b64decode(text) if flags & BINARY else text.encode()
        return msgspec.structs.replace(content, payload=payload, qos=min(qos, 2), retain=bool(flags & _RETAINED))
    except ValueError, IndexError, TypeError, RecursionError:
        return None


def about_of(attributes: Mapping[str, Any]) -> About | None:
    """Return the mark in the content of a publication or of a row of the matched output."""
    text = attributes.get(CONTENT)
    if type(text) is not str or not text.startswith(ABOUT_HEADS, 1):
        return None
    content = take_content({**attributes, CONTENT: f"0{text[1:]}"})  # the QoS may be "-"
    return content.about if content else None


def mark_text(about: About | None) -> str:
    """Return what the matched output keeps of a marked content if it does not keep the payload."""
    return UNSTORED + content_attributes(Content(about=about), sys.maxsize)[CONTENT][1:]


def payload_fields(payload: bytes | None) -> dict[str, str]:
    """Return a payload for a JSON document: as `payload` if it is UTF-8, else as `payload_base64`. None gives {}."""
    try:
        return {} if payload is None else {"payload": payload.decode()}
    except UnicodeDecodeError as error:
        return {"payload_base64": b64encode(error.object).decode()}


def has_content(publication: bytes) -> bool:
    """Return whether an encoded publication has content attributes, in constant time."""
    return publication.find(_PACKED, 0, len(_PACKED) + 6) > 0  # the map and name headers take up to 6 bytes
