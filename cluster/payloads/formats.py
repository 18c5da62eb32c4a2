"""Detects a payload's format, and calls the decoder for it.

Detection needs no setting because the formats hardly overlap. A CBOR or MessagePack map is not valid UTF-8, and
must decode completely. Text is taken for the InfluxDB line protocol or Ultralight only if it has
their syntax and at least one number.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from cluster.payloads import senml
from cluster.payloads.binary import decode_cbor, decode_msgpack
from cluster.payloads.decoded import (
    BROKEN,
    DECODED_BYTES,
    VALUES_MAX,
    DecodedReadings,
    UndecodableError,
    check_readings,
    check_size,
)
from cluster.payloads.influx import decode_lines, looks_like_lines
from cluster.payloads.text import (
    decode_damaged_json,
    is_binary,
    is_binary_file,
    number_if_obvious,
    short_text,
    spliced,
    to_text,
)
from cluster.payloads.ultralight import decode_measures, looks_like_measures

CONTENT_TYPES: Final = {
    "application/senml+json": "senml",
    "application/senml+cbor": "senml",
    "application/sensml+json": "senml",
    "application/sensml+cbor": "senml",
    "application/cbor": "cbor",
    "application/msgpack": "msgpack",
    "application/x-msgpack": "msgpack",
    "application/vnd.msgpack": "msgpack",
}
OPAQUE: Final = "is in no known format"
JSON_STARTS: Final = b'{["-0123456789tfn \t\r\n'
"""The bytes that JSON can start with. Checking them is much cheaper than a failed parse."""
JSON_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)

_CONTAINER_STARTS: Final = {
    "msgpack": frozenset((*range(0x81, 0xA0), *range(0xDC, 0xE0))),
    "cbor": frozenset(range(0x81, 0xDC)),
}
"""For each binary format, the bytes that can start a non-empty map or array.

For CBOR they include tags, because a tag may enclose a map or array.
"""

decode_strict_json = msgspec.json.Decoder().decode
_decode_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_elements = msgspec.json.Decoder(list[msgspec.Raw]).decode
_JSON_LINES = re.compile(rb"\{[^\n]*\}[ \t\r]*+\n\s*+\{")
_decode_lines = msgspec.json.Decoder().decode_lines


def _decode_json(payload: bytes) -> Any:
    try:
        return decode_strict_json(payload)
    except JSON_ERRORS:
        return decode_damaged_json(_bounded_text(payload))


def decode_json_start(payload: bytes, kept: int) -> Any:
    """Decode strict JSON, but of a very long list only the first `kept` elements and the last. The others become `[]`.

    Building and freeing the lists and objects of 1 MB takes up to 80 ms, and skipping them 5 ms.
    """
    if len(payload) < DECODED_BYTES or payload.count(b"[") + payload.count(b"{") <= VALUES_MAX:
        return decode_strict_json(payload)
    with suppress(msgspec.ValidationError):
        if len(members := _decode_members(payload)) <= kept:
            return {key: _list_start(one, kept) for key, one in members.items()}
    return _list_start(payload, kept)


def _list_start(text: bytes | msgspec.Raw, kept: int) -> Any:
    elements: list[msgspec.Raw] = []
    with suppress(msgspec.ValidationError):
        elements = _decode_elements(text)
    if len(elements) <= max(VALUES_MAX, kept):  # a SenML pack of this length needs all its records
        return decode_strict_json(text)
    *first, last = map(decode_strict_json, (*elements[:kept], elements[-1]))
    return [*first, *[[]] * (len(elements) - kept - 1), last]


def json_lines(payload: bytes) -> list[Any] | None:
    """Decode a payload with one JSON object on each line, so that a broken line costs only its own reading.

    Returns None for any other payload. Raises TooLargeError.
    """
    if not _JSON_LINES.match(payload):
        return None
    if payload.count(b"\n") > VALUES_MAX:  # decoding them all would keep the other clients waiting
        check_size(payload)
    with suppress(*JSON_ERRORS):
        return spliced(_decode_lines(payload))
    check_size(payload)
    lines = [line for line in payload.splitlines() if line.strip(b" \t\0")]
    check_readings(len(lines))
    documents = [BROKEN] * len(lines)
    for number, line in enumerate(lines):
        with suppress(UndecodableError):
            documents[number] = _decode_json(line)
    return spliced(documents)


def _bounded_text(payload: bytes) -> str:
    check_size(payload)
    return to_text(payload)


def _decode_senml(payload: bytes) -> DecodedReadings:
    return senml.resolve_pack(decode_cbor(payload) if "cbor" in binary_candidates(payload) else _decode_json(payload))


DECODERS: Final[dict[str, Callable[[bytes], Any]]] = {
    "json": _decode_json,
    "senml": _decode_senml,
    "influx": lambda payload: decode_lines(_bounded_text(payload)),
    "ultralight": lambda payload: decode_measures(_bounded_text(payload)),
    "cbor": decode_cbor,
    "msgpack": decode_msgpack,
}
"""The stateless decoders, by the name of their format. Each returns a document or raises UndecodableError."""


def format_of_content_type(content_type: str | None) -> str | None:
    return CONTENT_TYPES.get(content_type.partition(";")[0].strip().lower()) if content_type else None


def binary_candidates(payload: bytes) -> list[str]:
    """Return the binary formats in which the payload's first byte starts a map or an array."""
    return [name for name, starts in _CONTAINER_STARTS.items() if payload and payload[0] in starts]


def detect(payload: bytes) -> tuple[str, Any]:
    """Return the format and document of a payload that is not valid JSON. Raises UndecodableError.

    A short text or a number has the format "text".
    """
    if payload[:1] > b"\x80" and not _is_utf_8(payload):  # all _CONTAINER_STARTS are above 0x80
        for name in binary_candidates(payload):
            with suppress(UndecodableError):
                if _has_names(document := DECODERS[name](payload)):
                    return name, document
    # A large file would otherwise be reported as exceeding the limit of a format that it does not have.
    is_opaque = is_binary(payload) or (len(payload) > DECODED_BYTES and is_binary_file(payload))
    text = "" if is_opaque else _bounded_text(payload)
    if text.startswith(("{", "[", '"')) or text in ("true", "false"):
        return "json", decode_damaged_json(text)
    if looks_like_lines(text) and _has_number(batch := decode_lines(text)):
        return "influx", batch
    if looks_like_measures(text) and _has_number(batch := decode_measures(text)):
        return "ultralight", batch
    if not text or (short := short_text(payload)) is None:
        raise UndecodableError(OPAQUE)
    return "text", number_if_obvious(short) if short[0] < "A" else short  # digits and signs sort before letters


def _is_utf_8(payload: bytes) -> bool:
    # No multi-byte character starts with a byte below 0xC2.
    return payload[0] >= 0xC2 and "\ufffd" not in payload.decode(errors="replace")


def _has_names(document: Any) -> bool:
    """Return whether a decoded payload contains named values.

    That is true of a map with a string key or numbered fields, a list that starts with such a map, and a SenML pack.
    """
    first = document[0] if type(document) is list and document else document
    keys = first.keys() if type(first) is dict else ()
    # Many short byte strings and Latin-1 texts are maps by chance, but few have several keys that start near 0.
    is_numbered = len(keys) > 1 and all(type(key) is int for key in keys) and 0 <= min(keys) < 9
    return is_numbered or any(type(key) is str for key in keys) or senml.is_pack(document)


def _has_number(batch: DecodedReadings) -> bool:
    """Return whether any value is neither text nor BROKEN, which is NaN and so differs from itself."""
    return any(type(value) is not str and value == value for one in batch.readings for _, value in one.values)
