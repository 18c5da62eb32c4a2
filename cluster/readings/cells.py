"""Infers the type of a CSV column (number, bool or text), and parses its cells.

The type depends on the whole column: `1103` next to `0002` is a code, `12e3` next to `a4cf12d07e11` is a device name,
and `1,234` next to `78,1` is 1.234. `Evidence` counts the cells' *shapes* (lexical forms), `kind_of` infers the type
from the counts, and `Column` parses the cells.
"""

import enum
import math
import re
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, cast

from cluster.language.normal import Value
from cluster.readings.values import INTEGER_MAX, INTEGER_MIN

MISSING: Final = frozenset(
    "- -- --- n/a na #n/a n.a. nan null none nil missing n/d nd s/d #div/0! #null! #value!".split()  # noqa: SIM905
)
"""Lower-case placeholders that mean "no value" in a numeric column."""

CACHED_CELLS: Final = 200_000
"""Maximum number of distinct cells that are cached, across all columns."""

BULK_CELLS: Final = 256
"""With more distinct new cells than this, type inference first checks in bulk whether they are all numbers."""

CACHED_LENGTH: Final = 64
"""Maximum length of a cached cell. Cells that do not match their column's type are cached at any length."""

NUMBER_LENGTH: Final = 400
"""Longer cells are treated as text: no valid number has so many digits, and int() would take quadratic time."""

_SAFE_DIGITS: Final = 18  # an integer of this length always fits in 64 bits
_MARKS = "\u00a0\u202f\u2009'\u2019"  # thousands separators other than comma and point
_GROUP = f"[{_MARKS}]"
_SHAPE = re.compile(
    rf"""
    (?P<whole>     [+-]?(?:0|[1-9]\d*) )
  | (?P<padded>    [+-]?0\d+ )
  | (?P<point_or_thousands> [+-]?[1-9]\d{{0,2}}\.\d{{3}} )
  | (?P<comma_or_thousands> [+-]?[1-9]\d{{0,2}},\d{{3}} )
  | (?P<point>     [+-]?(?:\d*\.\d+|\d+\.) | [+-]?[1-9]\d{{0,2}}(?:(?:,\d{{3}})+\.\d*|(?:,\d{{3}}){{2,}})
                 | [+-]?[1-9]\d{{0,2}}(?:{_GROUP}\d{{3}})+\.\d* )
  | (?P<comma>     [+-]?\d*,\d+ | [+-]?[1-9]\d{{0,2}}(?:(?:\.\d{{3}})+,\d*|(?:\.\d{{3}}){{2,}})
                 | [+-]?[1-9]\d{{0,2}}(?:{_GROUP}\d{{3}})+,\d* )
  | (?P<grouped>   [+-]?[1-9]\d{{0,2}}(?:{_GROUP}\d{{3}})+ )
  | (?P<exponent>  [+-]?\d+[eE][+-]?\d+ )
  | (?P<point_exponent>  [+-]?(?:\d+\.\d*|\.\d+)[eE][+-]?\d+ )
  | (?P<comma_exponent>  [+-]?(?:\d+,\d*|,\d+)[eE][+-]?\d+ )
  | (?P<truth>     true|false )
  | (?P<measured>  [+-]?\d+(?:[.,]\d+)?(?:\s+[^\s\d][^\s]{{0,9}}|\s*[%‰°][^\s]{{0,3}}) )
  | (?P<code>      (?=[\w.:/-]*[a-z])(?=[\w.:/-]*\d)[\w.:/-]+ )
    """,
    re.VERBOSE | re.ASCII | re.IGNORECASE,
)
_NEGATIVE = re.compile(r"(\d[^()+-]*)-|\((\d[^()+-]*)\)", re.ASCII)
"""Matches a negative number as accounting programs write it: `20.2-` or `(20.2)`."""
_DECIMALS = re.compile(r"\.\d{1,2}(?!\d)|\.\d{4}", re.ASCII)  # a point that cannot be a thousands separator
_PADDED = re.compile(r"\n-?0\d", re.ASCII)
_TO_ASCII = {0x2212: "-", **{code: chr(code - 0xFEE0) for code in range(0xFF0B, 0xFF1A)}}
_INTEGER = re.compile(r"[+-]?(?:0|[1-9]\d*)", re.ASCII)
_NUMBER = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_GROUPED = re.compile(rf"[+-]?\d{{1,3}}(?P<mark>[.,{_MARKS}])\d{{3}}(?:(?P=mark)\d{{3}})*(?:[.,]\d*)?", re.ASCII)


class ColumnKind(enum.Enum):
    NUMBER = "numbers"
    TRUTH = "true and false"
    TEXT = "text"


@dataclass(frozen=True, slots=True)
class Odd:
    """A cell that cannot be parsed as its column's type."""

    text: str = ""
    reason: str = ""
    """What is wrong with the cell, such as `is text in a column of numbers`; "" for an empty cell."""
    value: Value | None = None
    """The value to publish instead, or None to omit the attribute."""


EMPTY: Final = Odd()
IS_NAME: Final = "is the column's name"


class Evidence:
    """Counts how many cells of a CSV column look like integers, decimals, words and so on, to infer its type."""

    __slots__ = ("_cache_limit", "_seen", "counts", "examples")

    def __init__(self, columns: int = 1) -> None:
        self._cache_limit = CACHED_CELLS // columns
        self.counts: dict[str, int] = {}
        """The number of distinct cells of each lexical form (shape), such as integer or decimal comma."""
        self.examples: dict[str, tuple[int, str]] = {}
        """The line number and text of the first cell of each lexical form (shape)."""
        self._seen: set[str] = set()

    def add(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        new = set(cells) - self._seen
        if not new:
            return
        if len(self._seen) > self._cache_limit:
            self._seen.clear()
        self._seen |= new
        counts = self.counts
        if len(new) > BULK_CELLS:
            shape = _plain_shape(new)
            if shape:
                counts[shape] = counts.get(shape, 0) + len(new)
                return
        for cell in new:
            shape = shape_of(cell)
            if shape not in counts:
                counts[shape] = 0
                place = next(place for place, one in enumerate(cells) if one in new and shape_of(one) == shape)
                self.examples[shape] = (lines[place], cells[place].strip())
            counts[shape] += 1

    def count(self, *shapes: str) -> int:
        """Return the number of distinct cells that have any of these lexical forms (shapes)."""
        return sum(self.counts.get(shape, 0) for shape in shapes)


def _plain_shape(cells: set[str]) -> str:
    """Classify a set of cells in bulk: "whole" for plain integers, "point" for decimal numbers, otherwise ""."""
    text = "\n".join(cells)
    if not text.isascii() or text.encode().translate(None, b"0123456789.-\n") or _PADDED.search("\n" + text):
        return ""
    try:
        deque(map(float, cells), maxlen=0)  # only checks that every cell parses
    except ValueError:
        return ""
    if max(map(len, cells)) > _SAFE_DIGITS:
        return ""
    return "whole" if "." not in text else "point" if _DECIMALS.search(text) else ""


def _to_ascii(cell: str) -> str:
    """Convert full-width digits and signs, and the Unicode minus, to ASCII."""
    return cell if cell.isascii() else cell.translate(_TO_ASCII)


def shape_of(cell: str) -> str:
    """Return a cell's lexical form: a group name of _SHAPE, `empty`, `missing`, `huge`, `word` or `mixed`."""
    if cell.isdecimal() and cell[0] != "0" and len(cell) <= _SAFE_DIGITS and cell.isascii():
        return "whole"
    cell = cell.strip()
    if not cell:
        return "empty"
    if len(cell) > NUMBER_LENGTH:
        return "word"
    match = _SHAPE.fullmatch(_to_ascii(cell))
    if match is None:
        negative = _NEGATIVE.fullmatch(_to_ascii(cell))
        if negative and (shape := shape_of(negative[1] or negative[2])) in NUMBERS:
            return shape
        return "missing" if cell.lower() in MISSING else "mixed" if re.search(r"\d", cell) else "word"
    shape = match.lastgroup or "word"
    if shape == "whole" and not INTEGER_MIN <= int(_to_ascii(cell)) <= INTEGER_MAX:
        return "huge"
    if shape == "exponent" and not _is_in_range(float(_to_ascii(cell)), cell):
        return "code"
    return shape


WHOLE = ("whole", "grouped")
POINT = ("point", "point_exponent")
COMMA = ("comma", "comma_exponent")
EITHER = ("point_or_thousands", "comma_or_thousands")
NUMBERS = (*WHOLE, *POINT, *COMMA, *EITHER, "exponent")
CODES = ("padded", "code", "huge")


def kind_of(evidence: Evidence) -> ColumnKind:
    """Infer a CSV column's type (number, bool or text) from the lexical forms of its cells.

    A column of integers is text if it contains a code such as `0002`, or at least as many words as numbers. A column
    with decimals is numeric even if some cells are words, such as `fault` from a broken sensor.
    """
    numbers = evidence.count(*NUMBERS)
    words, truths, mixed = evidence.count("word"), evidence.count("truth"), evidence.count("mixed", "measured")
    if not numbers:
        return ColumnKind.TRUTH if truths and words + mixed <= 1 and not evidence.count(*CODES) else ColumnKind.TEXT
    if evidence.count(*POINT, *COMMA, *EITHER):
        mixed += evidence.count("code", "huge")
    elif evidence.count(*CODES) or words >= numbers:
        return ColumnKind.TEXT
    # A numeric column tolerates a few cells that mix digits and text: one, or one for every four numbers.
    return ColumnKind.NUMBER if mixed <= max(1, numbers // 4) and mixed < numbers else ColumnKind.TEXT


class Column(dict[str, Value | Odd]):
    """Parses the cells of one CSV column. As a dict, it caches the value of each cell text.

    Args:
        decimal: The decimal mark: `.`, `,`, or both if the column mixes them unambiguously.
        columns: The table's width. The columns share the cache capacity equally.
    """

    def __init__(
        self, name: str, kind: ColumnKind, decimal: str = ".", columns: int = 1, *, is_padded: bool = False
    ) -> None:
        super().__init__()
        self._is_padded = is_padded  # whether `03` is a number, as in a column of months
        self._cache_limit = CACHED_CELLS // columns
        self._cached_characters = 0
        self._has_overflowed = False  # the cache is then of little use, so `read` tries to bypass it
        self.name = name
        self.kind = kind
        self.decimal = decimal
        self.odd: set[str] = set()
        """The cached cells that are not empty and do not match the column's type."""
        self.empty: set[str] = set()
        """The cached cells that are empty."""

    def trim_cache(self) -> None:
        if len(self) > self._cache_limit or self._cached_characters > self._cache_limit * CACHED_LENGTH:
            self._has_overflowed = True
            self.clear_cache()

    def clear_cache(self) -> None:
        self._cached_characters = 0
        self.clear()
        self.odd.clear()
        self.empty.clear()

    def read(self, cells: Sequence[str]) -> list[Value | Odd]:
        """Parse a batch of cells. An empty cell gives EMPTY, and an invalid one an `Odd` with the reason."""
        plain = self._read_plain(cells) if self._has_overflowed else None
        return list(map(self.__getitem__, cells)) if plain is None else plain

    def _read_plain(self, cells: Sequence[str]) -> list[Value | Odd] | None:
        """Parse a batch in bulk, bypassing the cache. Return None if any cell is empty or needs individual handling."""
        text = "\n".join(cells)
        if not text.isascii() or self.kind is ColumnKind.TRUTH:
            return None
        if self.kind is ColumnKind.TEXT:
            texts = list(map(str.strip, cells))
            return None if self.name in texts or "" in texts else cast("list[Value | Odd]", texts)
        if self.decimal == ",":
            text = text.replace(".", "?").replace(",", ".")  # "?" makes the next check reject a point
        if text.encode().translate(None, b"0123456789.-\n") or _PADDED.search("\n" + text):
            return None
        numbers: list[Value | Odd]
        try:
            numbers = [float(cell) if "." in cell else int(cell) for cell in text.split("\n")]
        except ValueError:
            return None
        return numbers if len(numbers) == len(cells) and max(map(len, cells)) <= _SAFE_DIGITS else None

    def __missing__(self, cell: str) -> Value | Odd:
        value = self._value(cell)
        if isinstance(value, Odd):
            (self.empty if value is EMPTY else self.odd).add(cell)
        if len(cell) <= CACHED_LENGTH or isinstance(value, Odd):
            self._cached_characters += len(cell)
            self[cell] = value
        return value

    def _value(self, cell: str) -> Value | Odd:
        text = cell.strip()
        if not text:
            return EMPTY
        if text == self.name:
            return Odd(text, IS_NAME, text)  # the row may be a repeated header
        if self.kind is ColumnKind.TEXT:
            return text
        lower = text.lower()
        if lower in ("true", "false"):
            return lower == "true"
        if lower in MISSING:
            return Odd(text, "is taken for no value")
        if self.kind is ColumnKind.TRUTH:
            return Odd(text, "is text in a column of true and false", text)
        return int(text) if self._is_padded and len(text) == 2 and text.isdecimal() else number_of(text, self.decimal)


def number_of(text: str, decimal: str) -> Value | Odd:
    """Parse a cell of a numeric column with the given decimal mark. If it is invalid, return the reason as an `Odd`."""
    plain = text
    if decimal != "." or not text.isascii() or "," in text or "'" in text:
        plain = _to_ascii(text)
        grouped = _GROUPED.fullmatch(plain)
        if grouped is not None and grouped["mark"] not in decimal:
            plain = plain.replace(grouped["mark"], "")
        if "," in decimal:
            if "." in plain and "." not in decimal:
                return Odd(text, "is text in a column of numbers", text)
            plain = plain.replace(",", ".")
    if len(plain) <= NUMBER_LENGTH:
        if _INTEGER.fullmatch(plain):
            integer = int(plain)
            if INTEGER_MIN <= integer <= INTEGER_MAX:
                return integer
            return Odd(text, "does not fit in 64 bits, and is published as text", text)
        if _NUMBER.fullmatch(plain) and not _is_padded(plain):
            number = float(plain)
            if _is_in_range(number, plain):
                return number
            return Odd(text, "is beyond the range of numbers, and is published as text", text)
        if negative := _NEGATIVE.fullmatch(_to_ascii(text)):
            amount = number_of((negative[1] or negative[2]).strip(), decimal)
            if isinstance(amount, int | float):  # reported, because parentheses can also mark a doubtful value
                return Odd(text, "is read as a negative number", -amount)
    return Odd(text, "is text in a column of numbers", text)


def _is_in_range(number: float, text: str) -> bool:
    """Return whether parsing `text` neither overflowed nor underflowed, as identifiers such as `3e99999` do."""
    return math.isfinite(number) and (number != 0 or not text.lower().partition("e")[0].strip("+-.0"))


def _is_padded(text: str) -> bool:
    """Return whether the text is an integer with leading zeros, such as `007`, which is treated as a code."""
    digits = text.lstrip("+-")
    return len(digits) > 1 and digits[0] == "0" and digits.isdecimal()
