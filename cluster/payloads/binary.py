"""Decodes CBOR (RFC 8949) and MessagePack payloads into the same types as JSON.

Both decoders reject duplicate keys and trailing bytes. That makes it safe to detect these formats by trying them, and
ensures that a subscriber's decoder finds the same values as the broker.
"""

import io
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import cbor2
import msgpack
import msgspec

from cluster.payloads.decoded import BROKEN, UndecodableError, check_size

_DEPTH: Final = 32
_ANY_KEYS_BYTES: Final = 32 * 1024
"""Maximum size of a CBOR payload that has non-string map keys.

Such keys can be crafted to cause hash collisions, which make decoding take quadratic time.
"""
_DECIMAL_FRACTION: Final = 4
_TRANSPARENT_TAGS: Final = frozenset({0, 1, 28, 32, 103, 256, 258, 1004, 55799})
"""The CBOR tags whose content is used as it is: times, dates, URIs, coordinates, sets, and markers."""
_REFERENCE_TAGS: Final = frozenset({25, 29})  # references to an earlier string or value

_check_msgpack = msgspec.msgpack.Decoder(msgspec.Raw).decode


def _tagged(tag: int, content: Any, _immutable: bool) -> Any:
    if tag in _REFERENCE_TAGS:
        raise UndecodableError("references are not supported")
    match content:
        case [int(exponent), int(mantissa)] if tag == _DECIMAL_FRACTION:
            return float(f"{mantissa}e{exponent}")
    return content if tag in _TRANSPARENT_TAGS or type(content) in (dict, list, str) else BROKEN


class _Tags(dict[int, Callable[[Any, bool], Any]]):
    """Safe replacements for all of cbor2's tag decoders.

    The built-in decoders would compile regular expressions and compute with huge numbers.
    """

    def __missing__(self, tag: int) -> Callable[[Any, bool], Any]:
        return partial(_tagged, tag)


def decode_cbor(payload: bytes) -> Any:
    """Decode exactly one CBOR item. Raises UndecodableError."""
    check_size(payload)
    stream = io.BytesIO(payload)
    try:
        document = cbor2.CBORDecoder(
            stream,
            semantic_decoders=_Tags(),
            str_errors="replace",
            max_depth=_DEPTH,
            allow_duplicate_keys=False,
            strict_hashable_types=len(payload) > _ANY_KEYS_BYTES,
        ).decode()
    except (cbor2.CBORError, ValueError, TypeError) as error:
        raise UndecodableError(f"is not valid CBOR: {str(error)[:80]}") from error
    if stream.tell() != len(payload):
        raise UndecodableError("is not valid CBOR: bytes follow the first item")
    return document


def _unique_keys(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise UndecodableError("a key occurs twice")
    return found


def decode_msgpack(payload: bytes) -> Any:
    """Decode exactly one MessagePack item. A timestamp becomes Unix time in seconds. Raises UndecodableError."""
    check_size(payload)
    try:
        _check_msgpack(payload)  # msgpack allocates each array at its claimed length, so verify the lengths first
        return msgpack.unpackb(
            payload, strict_map_key=False, object_pairs_hook=_unique_keys, timestamp=1, unicode_errors="replace"
        )
    except (msgspec.DecodeError, msgpack.UnpackException, ValueError, TypeError, RecursionError) as error:
        raise UndecodableError(f"is not valid MessagePack: {str(error)[:80]}") from error


def mentions(payload: bytes, format_name: str, text: str) -> bool:
    """Return whether a CBOR or MessagePack payload that cannot be decoded may contain `text` as a string."""
    encoded = text.encode()
    size = len(encoded)
    # A short string's length is added to its type byte. A longer one follows its length's last byte (header 0).
    short_headers = (0x40, 0x60) if format_name == "cbor" else (0xA0,)
    if any(bytes([(header + size) % 256]) + encoded in payload for header in (0, *short_headers)):
        return True
    # CBOR can also split a string into chunks, between the bytes 0x7F and 0xFF.
    for chunked in re.findall(rb"\x7f[^\x7f\xff]*\xff", payload) if format_name == "cbor" else ():
        with suppress(cbor2.CBORError):
            if len(chunked) > size and cbor2.loads(chunked) == text:
                return True
    return False
