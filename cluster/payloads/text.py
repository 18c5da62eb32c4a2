"""Decodes text payloads as firmware writes them: any encoding, numbers in any spelling, and damaged JSON.

Firmware often builds JSON with `printf`, so a failed probe yields `nan`, `ovf` or nothing at all. `repaired_json`
rewrites such text token by token, so that only the broken value is lost. It does not guess at structure: a truncated
payload stays undecodable, because its last number may be cut short. For example, `{t: ovf, 'rh': 40, "p":,}` is read
as `{"t": NaN, "rh": 40, "p": NaN}`.
"""

import json
import math
import re
from typing import Any, Final

from cluster.payloads.decoded import BROKEN, UndecodableError, check_count

TEXT_BYTES: Final = 256
"""Maximum size of a text payload that becomes an attribute as a whole."""
PADDING: Final = " \t\r\n\0\ufeff"
"""Characters that are ignored around a payload. C programs often send the null that terminates a string."""

# A byte order mark, or the start of JSON in either byte order. Each group has the name of its codec.
_UTF_16 = re.compile(rb"(?P<utf_16>\xff\xfe|\xfe\xff)|(?P<utf_16_be>\0[{\[]\0)|(?P<utf_16_le>[{\[]\0[^\0]\0)")
_CONTROL = re.compile(rb"[\x01-\x08\x0e-\x1b]")
_SAMPLE_BYTES = 4096
_STRAY_CONTROLS = 16  # what a damaged text may have in the sample; compressed data has about 350
_PACKED_NUMBER = re.compile(  # binary numbers that could be mistaken for padded text or Latin-1
    rb"(?s)\0.*"  # a small big-endian integer
    rb"|..\0\0(?:\0{4})?"  # a small little-endian integer of 4 or 8 bytes
    rb"|(?!\d\d)(?=.*[\x80-\xff])(?:.{4}|[@A\xc0].{7})"  # a float or big-endian double, unless it is like 21°C or ASCII
)
_WINDOWS_1252: Final = {  # "surrogateescape" decodes an invalid byte as the character 0xDC00 + byte
    0xDC00 + byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)
}

_FLOAT = r"(?:\d{1,40}\.\d{0,40}|\.\d{1,40}|\d{1,40})(?:[eE][+-]?\d{1,3})?"
_NUMBER = re.compile(rf"[+-]?(?:(\d{{1,20}})|{_FLOAT})", re.ASCII)  # group 1 matches an integer
CODE = re.compile(r"0\d+|\+\d{9,}|\d+[eE]\d+", re.ASCII)  # identifiers that look like numbers
_UNIT = r"[^\d\s.,+xX-][^\d\s]{0,9}(?:(?<=m)[23](?:/[a-z]+)?)?"  # such as °C or m3/h; only m2 and m3 have a digit
_WITH_UNIT = re.compile(rf"([+-]?[\d.,]{{1,40}})\s*(?:{_UNIT})?")  # matches `21.5 °C`, but not `12:30` or `3e99999`
_DECIMAL_COMMA = re.compile(r"[+-]?(?:0,\d+|\d+,(?:\d{1,2}|\d{4,}))", re.ASCII)  # not 1,234, which may mean 1234

_TOKENS_MAX: Final = 20_000  # bounds the time spent on repairing one payload
_TOKEN = re.compile(
    r"""(?P<string>"[^"\\]*(?:\\.[^"\\]*)*"?)                              # "text", possibly unterminated
      | '(?P<quoted>[^'\\]*(?:\\.[^'\\]*)*)'?                              # 'text'
      | (?P<word>\d[^\s\0"'{}\[\],]*|[^\s\0"'{}\[\],:]+)(?P<is_name>\s*:)? # 12:30 or ovf, or a name and its colon
      | (?P<no_value>:)(?:\s*-?\d+,\d+)?(?=[\s\0]*[,}])                    # a colon before nothing, or before 21,5
      | ,(?=[\s\0]*[}\]])                                                  # a trailing comma
      | \0+""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(r"""(?P<valid>\\(?:["\\/bfnrt]|u[0-9a-fA-F]{4}))|\\""")  # or else a stray backslash
_IN_SINGLE_QUOTES = re.compile(r'\\.|"', re.DOTALL)
_REQUOTED: Final = {'"': '\\"', "\\'": "'"}  # what changes inside 'text' when it becomes "text"
_WORDS: Final = {"true": "true", "false": "false", "null": "null", "none": "null"}
_COMMENT = re.compile(r"//|/\*|^#(?![A-Z/])")
_BEFORE_OBJECT = re.compile(r'[^{["\':]++(?=\{)')
_NAMES_A_VALUE = re.compile(r"[:=|]")
_WHITESPACE = re.compile(r"\s*")
_parse = json.JSONDecoder(strict=False).raw_decode


def to_text(payload: bytes) -> str:
    """Decode UTF-8 or UTF-16 and strip PADDING. A byte that is invalid in UTF-8 is read as Windows-1252 (Latin-1)."""
    if found := _UTF_16.match(payload):
        return payload.decode(found.lastgroup or "utf_16", "replace").strip(PADDING)
    try:
        return payload.decode().strip(PADDING)
    except UnicodeDecodeError:
        return payload.decode(errors="surrogateescape").translate(_WINDOWS_1252).strip(PADDING)


def is_binary(payload: bytes) -> bool:
    """Return whether a payload looks binary. Only its first bytes are checked, so this takes constant time."""
    return _CONTROL.search(payload, 0, 16) is not None and not _UTF_16.match(payload) and b"{" not in payload[:4]


def is_binary_file(payload: bytes) -> bool:
    """Return whether a large payload is binary after a header of text, as a PDF file is. This takes constant time."""
    has_controls = len(_CONTROL.findall(payload, 0, _SAMPLE_BYTES)) > _STRAY_CONTROLS
    return has_controls and not _UTF_16.match(payload) and b"{" not in payload[:4]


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
    return text if text.isprintable() and text[:1] not in ("", "{", "[", '"') else None  # not empty, and not JSON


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
        content = _IN_SINGLE_QUOTES.sub(lambda match: _REQUOTED.get(match[0], match[0]), token["quoted"])
        string = f'"{content}"'
    if string is not None:
        return _ESCAPE.sub(lambda escape: escape["valid"] or r"\\", string) if "\\" in string else string
    if (word := token["word"]) is None:
        return ":NaN" if token["no_value"] else " "  # a space replaces a trailing comma or null characters
    if _COMMENT.search(word):
        return "?"  # parsers disagree on where a comment ends, so the payload stays invalid
    if token["is_name"]:
        return f"{json.dumps(word)}:"
    return _WORDS.get(word.lower()) or ("NaN" if (number := number_of(word)) is None else repr(number))


def decode_damaged_json(text: str) -> Any:
    """Decode JSON that a strict parser rejects. An object and the objects or lists after it become one list.

    If there is other text between them, or text with a named value after them, the list begins with BROKEN.

    Raises:
        UndecodableError: The text cannot be repaired.
    """
    repaired = repaired_json(text)
    documents: list[Any] = []
    end, has_unread = 0, False
    try:
        while not documents or (type(documents[0]) is dict and repaired.startswith(("{", "["), end)):
            check_count(len(documents))
            document, end = _parse(repaired, end)
            documents.append(document)
            end += len(gap[0]) if (gap := _WHITESPACE.match(repaired, end)) else 0
            # After a null character, the rest of a C buffer may have objects of an earlier message.
            if type(documents[0]) is dict and "\0" not in text and (gap := _BEFORE_OBJECT.match(repaired, end)):
                has_unread |= bool(gap[0].strip(", \t\r\n"))
                end = gap.end()
    except (json.JSONDecodeError, RecursionError) as error:
        if not documents:
            raise UndecodableError("is malformed or truncated JSON") from error
    # Trailing text is ignored only after an object, or if a null character suggests the rest of a C buffer.
    if end < len(repaired) and type(documents[0]) is not dict and "\0" not in text:
        raise UndecodableError("is not JSON")  # a log line such as `[12] started`
    # The rest may be a reading, which must not travel as part of another. The repair has removed its `=` and `|`.
    if end < len(repaired):
        has_unread |= ":" in repaired[end:] or _NAMES_A_VALUE.search(text, text.rfind("}") + 1) is not None
    if has_unread:
        documents.insert(0, BROKEN)
    return documents[0] if len(documents) == 1 else spliced(documents)


def spliced(documents: list[Any]) -> list[Any]:
    """Return the readings of JSON values that follow one another: each value, or its elements if it is a list."""
    return [one for document in documents for one in (document if type(document) is list else [document])]
