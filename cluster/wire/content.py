"""The content of a publication: what its subscribers get unaltered beside the attributes, and filters don't ask for.

An MQTT client sends a payload, which may be no JSON at all, and properties. They travel as text in attributes with
names that nobody else uses, in front of the others:

    "\\0content"   a digit for the QoS; a letter for what follows; the properties as JSON, if there are any, up to a
                  line end; then the payload, as it is if it is UTF-8, else as base64
    "\\0content1"  the same text goes on, if it is longer than an attribute's value may be; then "\\0content2" ...

So a publication stays one map, which every layer passes on and every data directory can hold; one without content is
as it always was. Matchers pass these names over like any attribute that no filter has.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import Annotated, Any

import msgspec
from msgspec import Meta

CONTENT = "\0content"

_PACKED = CONTENT.encode()
_PLAIN, _RETAINED, _BINARY, _PROPERTIES = 0x40, 1, 2, 4
CONTINUED = f"{CONTENT}1"
PLAIN_HEADS = {f"{qos}{chr(_PLAIN | mark)}": (qos, bool(mark)) for qos in range(3) for mark in (0, _RETAINED)}
"""The first two characters of the usual content, text without properties -> (qos, retain)."""

NOT_IN_TEXT = "\x00-\x1f\x7f-\x9f\ufdd0-\ufdef" + "".join(
    chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF)
)
"""Control characters and non-characters, for a regular expression. An MQTT receiver may disconnect on them [1.5.4]."""

_Text = Annotated[str, Meta(pattern=rf"^[^{NOT_IN_TEXT}]*\Z")]


class Content(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """payload: the bytes that the publisher sent. qos: 0 to 2. retain: it asked for the publication to be retained.

    The others are MQTT's properties of a publication, under the standard's names; None is an absent one.
    user_property: names and values in their order; a name may come several times. expires_s: how long after its
    acceptance the publication is of use. The limits are MQTT's; the SDK can publish anything under the names above.
    """

    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    is_text: bool | None = None
    expires_s: Annotated[int, Meta(ge=0, lt=1 << 32)] | None = None
    content_type: _Text | None = None
    response_topic: _Text | None = None
    correlation_data: bytes | None = None
    user_property: tuple[tuple[_Text, _Text], ...] = ()

    @property
    def has_properties(self) -> bool:
        """Whether there is more than payload, QoS and the retain flag."""
        others = (self.is_text, self.expires_s, self.content_type, self.response_topic, self.correlation_data)
        return bool(self.user_property) or others != (None, None, None, None, None)


_decode_properties = msgspec.json.Decoder(Content).decode


def content_attributes(content: Content, string_bytes: int) -> dict[str, str]:
    """Return the attributes that carry a content. string_bytes: how long an attribute's value may be."""
    properties = ""
    if content.has_properties:
        properties = msgspec.json.encode(msgspec.structs.replace(content, payload=b"", qos=0, retain=False)).decode()
    return payload_attributes(content.payload, content.qos, content.retain, string_bytes, properties)


def payload_attributes(
    payload: bytes, qos: int, retain: bool, string_bytes: int, properties: str = ""
) -> dict[str, str]:
    """Return the attributes that carry a content, given in its parts. properties: as JSON; "" for none."""
    marks = _PLAIN | _RETAINED if retain else _PLAIN
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        text = b64encode(payload).decode()
        marks |= _BINARY
    if properties:
        marks |= _PROPERTIES
        text = f"{properties}\n{text}"
    text = "012"[qos] + chr(marks) + text
    if 4 * len(text) <= string_bytes or (text.isascii() and len(text) <= string_bytes):
        return {CONTENT: text}
    step = string_bytes if text.isascii() else max(string_bytes // 4, 1)
    pieces = [text[at : at + step] for at in range(0, len(text), step)]
    return {f"{CONTENT}{number or ''}": piece for number, piece in enumerate(pieces)}


def take_content(attributes: dict[str, Any]) -> Content | None:
    """Remove the attributes that carry a content, and return it; None for a publication without one, or with something
    under these names that is none."""
    text = attributes.pop(CONTENT, None)
    if text is None:
        return None
    number = 1
    while (more := attributes.pop(f"{CONTENT}{number}", None)) is not None:
        text = f"{text}{more}"
        number += 1
    try:
        qos, marks, text = int(text[0]), ord(text[1]), text[2:]
        content = Content()
        if marks & _PROPERTIES:
            written, _, text = text.partition("\n")
            content = _decode_properties(written)
        payload = b64decode(text) if marks & _BINARY else text.encode()
        return msgspec.structs.replace(content, payload=payload, qos=min(qos, 2), retain=bool(marks & _RETAINED))
    except (ValueError, IndexError, TypeError, RecursionError):
        return None


def has_content(publication: bytes) -> bool:
    """Tell whether a packed publication has a content; costs the same however long it is."""
    return publication.find(_PACKED, 0, len(_PACKED) + 6) > 0
