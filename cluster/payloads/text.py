"""Decodes text payloads as firmware writes them: any encoding, numbers in any spelling, and damaged JSON.

Firmware often builds JSON with `printf`, so a failed probe yields `nan`, `ovf` or nothing at all. `repaired_json`
rewrites such text token by token, so that only the broken value is lost. It does not guess at structure: a truncated
payload stays undecodable, because its last number may be cut short.
"""

from __future__ import annotations

import json
import math
import re
from typing import Any, Final

from cluster.payloads.decoded import UndecodableError, check_count

TEXT_BYTES: Final = 256
"""Maximum size of a text payload that becomes an attribute as a whole."""
PADDING: Final = " \t\r\n\0\ufeff"
"""Characters that are ignored around a payload. C programs often send the null that terminates a string."""

_UTF_16 = re.compile(rb"(\xff\xfe|\xfe\xff)|(\0[{\[]\0)|([{\[]\0[^\0]\0)")
_UTF_16_CODECS: Final = {1: "utf-16", 2: "utf-16-be", 3: "utf-16-le"}
"""The UTF-16 codec to use, by the number of the group that matched in the regex _UTF_16.

Group 1 is a byte order mark. Groups 2 and 3 are the start of JSON in either byte order.
"""
_CONTROL = re.compile(rb"[\x01-\x08\x0e-\x1b]")
_PACKED_NUMBER = re.compile(rb"\0.*|..\0\0(?:\0{4})?|(?!\d\d)(?=.*[\x80-\xff])(?:.{4}|[@A\xc0].{7})", re.DOTALL)
"""Matches payloads that are probably a binary integer or float.

They could otherwise be mistaken for padded text or Latin-1.
"""
_WINDOWS_1252: Final = {
    0xDC00 + byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)
}

_NUMBER = re.compile(r"[+-]?(?:(\d{1,20})|(?:\d{1,40}\.\d{0,40}|\.\d{1,40}|\d{1,40})(?:[eE][+-]?\d{1,3})?)", re.ASCII)
CODE = re.compile(r"0\d+|\+\d{9,}|\d+[eE]\d+", re.ASCII)  # identifiers that look like numbers
_WITH_UNIT = re.compile(r"([+-]?[\d.,]{1,40})\s*(?:[^\d\s.,+xX-][^\d\s]{0,9}(?:(?<=m)[23](?:/[a-z]+)?)?)?")
"""Matches a number with an optional unit.

The only digit allowed in a unit is the exponent of m2 or m3, so `12:30` and `3e99999` do not match.
"""
_DECIMAL_COMMA = re.compile(r"[+-]?(?:0,\d+|\d+,(?:\d{1,2}|\d{4,}))", re.ASCII)

_TOKENS_MAX: Final = 20_000
"""Maximum number of tokens repaired in a malformed JSON payload, to bound the time spent on it."""
_TOKEN = re.compile(
    r"""(?P<string>"[^"\\]*(?:\\.[^"\\]*)*"?)
      | '(?P<quoted>[^'\\]*(?:\\.[^'\\]*)*)'?
      | (?P<word>\d[^\s\0"'{}\[\],]*|[^\s\0"'{}\[\],:]+)(?P<is_name>\s*:)?
      | (?P<no_value>:)(?:\s*-?\d+,\d+)?(?=[\s\0]*[,}])
      | ,(?=[\s\0]*[}\]])
      | \0+""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(r"""(\\(?:["\\/bfnrt]|u[0-9a-fA-F]{4}))|\\""")
_IN_SINGLE_QUOTES = re.compile(r'\\.|"', re.DOTALL)
_WORDS: Final = {"true": "true", "false": "false", "null": "null", "none": "null"}
_COMMENT = re.compile(r"//|/\*|^#(?![A-Z/])")
_GAP = re.compile(r"\s*")
_parse = json.JSONDecoder(strict=False).raw_decode


def to_text(payload: bytes) -> str:
    """Decode UTF-8 or UTF-16 and strip PADDING. A byte that is invalid in UTF-8 is read as Windows-1252 (Latin-1)."""
    if found := _UTF_16.match(payload):
        return payload.decode(_UTF_16_CODECS[found.lastindex or 1], "replace").strip(PADDING)
    try:
        return payload.decode().strip(PADDING)
    except UnicodeDecodeError:
        return payload.decode(errors="surrogateescape").translate(_WINDOWS_1252).strip(PADDING)


def is_binary(payload: bytes) -> bool:
    """Return whether a payload looks like binary data rather than text.

    Only the first bytes are checked, so this takes constant time.
    """
    return _CONTROL.search(payload, 0, 16) is not None and not _UTF_16.match(payload) and b"{" not in payload[:4]


def short_text(payload: bytes) -> str | None:
    """Return the payload as text if it is short and printable, such as ON or offline; otherwise None."""
    if len(payload) > TEXT_BYTES:
        return None
    try:
        text = payload.decode().strip()
        if "\0" in text and _PACKED_NUMBER.fullmatch(payload):
            return None
        text = text.strip(PADDING)
    except UnicodeDecodeError:
        text = to_text(payload)
        # Text must be at least two thirds ASCII.
        if 3 * len(text.encode("ascii", "ignore")) < 2 * len(text) or _PACKED_NUMBER.fullmatch(payload):
            return None  # most bytes are printable in Latin-1, so binary data would pass as text
    return text if text.isprintable() and text[:1] not in ("", "{", "[", '"') else None


def number_of(text: str) -> int | float | None:
    """Parse a finite decimal number, which may have a plus sign, leading zeros or a bare point. Else return None."""
    found = _NUMBER.fullmatch(text)
    if found is None:
        return None
    if found[1] is not None:  # an integer
        return int(text) if -(2**63) <= int(text) < 2**64 else None
    return number if math.isfinite(number := float(text)) else None


def number_if_obvious(value: Any) -> Any:
    """Convert text that is clearly a number. Identifiers such as `007`, `12e3` or a telephone number stay text."""
    if type(value) is not str or CODE.fullmatch(text := value.strip()):
        return value
    return value if (number := number_of(text)) is None else number


def number_if_possible(value: Any) -> Any:
    """Convert text that is expected to be a number. It may have a unit, or an unambiguous decimal comma."""
    if type(value) is not str:
        return value
    number = number_of(text := value.strip())
    if number is None and (found := _WITH_UNIT.fullmatch(text)):
        number = number_of(found[1].replace(",", ".") if _DECIMAL_COMMA.fullmatch(found[1]) else found[1])
    return value if number is None else number


def repaired_json(text: str) -> str:
    """Rewrite nearly valid JSON for Python's parser. A value that has no meaning becomes NaN.

    The function repairs missing or unquoted values, unquoted names, single quotes, invalid escapes, trailing commas and
    null characters between tokens. A member's number with a decimal comma counts as a missing value.
    """
    return _TOKEN.sub(_repaired_token, text, count=_TOKENS_MAX)


def _repaired_token(token: re.Match[str]) -> str:
    if (string := token["string"]) is None and token["quoted"] is not None:
        swapped = _IN_SINGLE_QUOTES.sub(lambda one: {'"': '\\"', "\\'": "'"}.get(one[0], one[0]), token["quoted"])
        string = f'"{swapped}"'
    if string is not None:
        return _ESCAPE.sub(lambda one: one[1] or "\\\\", string) if "\\" in string else string
    if (word := token["word"]) is None:
        return ":NaN" if token["no_value"] else " "
    if _COMMENT.search(word):
        return "?"  # parsers disagree on where a comment ends, so the payload stays invalid
    if token["is_name"]:
        return f"{json.dumps(word)}:"
    return _WORDS.get(word.lower()) or ("NaN" if (number := number_of(word)) is None else repr(number))


def decode_damaged_json(text: str) -> Any:
    """Decode JSON that a strict parser rejects. Several objects in a row become a list; other trailing text is ignored.

    Raises:
        UndecodableError: The text cannot be repaired.
    """
    repaired = repaired_json(text)
    documents: list[Any] = []
    end = 0
    try:
        while not documents or (type(documents[0]) is dict and repaired.startswith("{", end)):
            check_count(len(documents))
            document, end = _parse(repaired, end)
            documents.append(document)
            end += len(gap[0]) if (gap := _GAP.match(repaired, end)) else 0
    except (json.JSONDecodeError, RecursionError) as error:
        if not documents:
            raise UndecodableError("is malformed or truncated JSON") from error
    if end < len(repaired) and type(documents[0]) is not dict and "\0" not in text:
        raise UndecodableError("is not JSON")  # a log line such as `[12] started`
    return documents[0] if len(documents) == 1 else documents
