"""The string operators: starts_with, ends_with, contains, like and matches.

All compare code points, without case folding or Unicode normalisation. In a LIKE pattern, `%` matches any substring
(including an empty one and line breaks), and `_` matches exactly one character. A backslash escapes `%`, `_` or a
backslash, and is an error anywhere else. `matches` takes an MQTT topic filter, here called a topic pattern.

LIKE is not translated to a regular expression, because `.*a.*a.*a.*b` backtracks for minutes on a long run of a's.
Instead, the segments between `%` signs are matched greedily from the left, with `str.find`. A segment that contains `_`
has a fixed length, so a short one is safe as a regular expression. A long one uses the shift-and algorithm, whose worst
case is n * m / 64 word operations for a string of n and a pattern of m characters.

Source: shift-and, Baeza-Yates and Gonnet, A new approach to text searching, CACM 35(10), 1992.
"""

import re
from collections.abc import Callable
from functools import lru_cache, partial

from cluster.errors import FilterError

MATCHES = "matches"
OPERATORS = ("starts_with", "ends_with", "contains", "like", MATCHES)

_ANY_ONE = None  # represents the `_` wildcard in a parsed segment
_SHORT_SEGMENT = 64  # characters
type _Piece = list[str | None]
_WITHOUT_ANY_ONE = re.compile(r"(?:[^\\_]++|\\[%_\\])*+")
_TEXT_OR_SIGN = re.compile(r"([^\\%]+)|\\(.)|%")


def split_like(pattern: str) -> list[_Piece]:
    """Split a LIKE pattern at each `%` into lists of characters, with None for `_`.

    Raises:
        FilterError: The pattern has an invalid escape.
    """
    piece: _Piece = []
    pieces = [piece]
    characters = enumerate(pattern)
    for index, character in characters:
        if character == "\\":
            _, escaped = next(characters, (0, ""))
            if escaped == "" or escaped not in "%_\\":
                raise FilterError(
                    "a backslash in a like pattern may only precede % _ or another backslash "
                    f"(character {index} of the pattern)"
                )
            piece.append(escaped)
        elif character == "%":
            piece = []
            pieces.append(piece)
        else:
            piece.append(_ANY_ONE if character == "_" else character)
    return pieces


def literal_pieces(pattern: str) -> list[str] | None:
    """Return the texts between a LIKE pattern's `%` wildcards; None if it has a `_` wildcard or an invalid escape."""
    if "\\" not in pattern:
        return None if "_" in pattern else pattern.split("%")
    if not _WITHOUT_ANY_ONE.fullmatch(pattern):
        return None
    pieces = [""]
    for text, escaped in _TEXT_OR_SIGN.findall(pattern):
        if text or escaped:
            pieces[-1] += text or escaped
        else:
            pieces.append("")
    return pieces


def check_like(pattern: str) -> None:
    """Raise FilterError if a LIKE pattern has an invalid escape."""
    if "\\" in pattern and not _WITHOUT_ANY_ONE.fullmatch(pattern):
        split_like(pattern)


def topic_pattern_fault(pattern: str) -> str:
    """Return why a topic pattern is invalid [MQTT-4.7.1-1, -2], or "" if it is valid."""
    if not pattern:
        return "a topic filter is empty"
    levels = pattern.split("/") if "+" in pattern or "#" in pattern else []
    for number, level in enumerate(levels, 1):
        if "#" in level and (level != "#" or number < len(levels)):
            return "# must be the last level of a topic filter, and alone in it"
        if "+" in level and level != "+":
            return "+ must be alone in its level of a topic filter"
    return ""


def check_pattern(operator: str, text: str) -> None:
    """Raise FilterError if the text is not a valid argument of a string operator."""
    if operator == "like":
        check_like(text)
    elif operator == MATCHES and (fault := topic_pattern_fault(text)):
        raise FilterError(fault)


def topic_matches(topic_filter: str, topic: str) -> bool:
    """Return whether a valid topic filter matches a topic, as defined in section 4.7 of the MQTT standard."""
    if topic_filter == topic or (topic_filter[-2:] == "/#" and topic.startswith(topic_filter[:-1])):
        return True
    if topic.startswith("$") and topic_filter[0] in "+#":
        return False  # [4.7.2-1]
    wanted = topic_filter.split("/")
    levels = topic.split("/", len(wanted))  # a long topic costs no more
    for number, level in enumerate(wanted):
        if level == "#":
            return True
        if number == len(levels) or level not in ("+", levels[number]):
            return False
    return len(wanted) == len(levels)


def escape_like(text: str) -> str:
    """Return the LIKE pattern that matches exactly this text."""
    return text.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")


def simplify_like(pattern: str) -> tuple[str, str]:
    """Rewrite a LIKE pattern as `==`, `starts_with`, `ends_with` or `contains` if possible. Return (operator, text)."""
    texts = literal_pieces(pattern)
    if texts is None:
        check_like(pattern)
        return "like", pattern
    if len(texts) == 1:
        return "==", texts[0]
    inner = [text for text in texts[1:-1] if text]
    first, last = texts[0], texts[-1]
    if not inner and not last:
        return "starts_with", first
    if not inner and not first:
        return "ends_with", last
    if len(inner) == 1 and not first and not last:
        return "contains", inner[0]
    return "like", pattern


def passes(operator: str, text: str) -> int:
    """Return how often a string operator may have to read the whole string: 0 if it reads only its ends."""
    if operator != "like":
        return int(operator == "contains")
    most = 0
    for piece in filter(None, split_like(text)[1:-1]):  # each continues where the former has matched
        if _ANY_ONE not in piece:
            most = max(most, 1)
        elif piece[0] is _ANY_ONE or len(piece) > _SHORT_SEGMENT:
            most = max(most, len(piece))
        else:  # attempts overlap only where the segment accepts its own first character
            most = max(most, piece.count(piece[0]) + piece.count(_ANY_ONE))
    return most


class _Segment:
    """A compiled part of a LIKE pattern between two `%` wildcards."""

    __slots__ = ("_literal", "_masks", "_search", "_wild", "length")

    def __init__(self, piece: _Piece) -> None:
        self.length = len(piece)
        self._literal = None if _ANY_ONE in piece else "".join(character for character in piece if character)
        self._search = None
        if self._literal is None and self.length <= _SHORT_SEGMENT:
            self._search = re.compile("".join(re.escape(one) if one else "." for one in piece), re.DOTALL).search
        # Bit i of a character's mask is set if position i accepts it. `_wild` is the mask of all other characters.
        self._wild = sum(1 << index for index, character in enumerate(piece) if character is _ANY_ONE)
        self._masks: dict[str, int] = {}
        for index, character in enumerate(piece):
            if character is not None:
                self._masks[character] = self._masks.get(character, self._wild) | 1 << index

    def find(self, text: str, start: int, end: int) -> int:
        """Return the index of the segment's first match in text[start:end], or -1."""
        if self._literal is not None:
            return text.find(self._literal, start, end)
        if self._search is not None:
            return found.start() if (found := self._search(text, start, end)) else -1
        state = 0
        last = 1 << self.length - 1
        for index in range(start, end):
            state = (state << 1 | 1) & self._masks.get(text[index], self._wild)
            if state & last:
                return index + 1 - self.length
        return -1


def _like(pattern: str) -> Callable[[str], bool]:
    segments = [_Segment(piece) for piece in split_like(pattern)]
    first, last = segments[0], segments[-1]
    if len(segments) == 1:
        return lambda text: len(text) == first.length and first.find(text, 0, len(text)) == 0
    middle = [segment for segment in segments[1:-1] if segment.length]

    def matches(text: str) -> bool:
        start, end = first.length, len(text) - last.length
        if start > end:
            return False
        if first.length and first.find(text, 0, start) != 0:
            return False
        if last.length and last.find(text, end, len(text)) != end:
            return False
        for segment in middle:
            found = segment.find(text, start, end)
            if found < 0:
                return False
            start = found + segment.length
        return True

    return matches


def _has_pieces(first: str, middle: list[str], last: str, text: str) -> bool:
    start, end = len(first), len(text) - len(last)
    if start > end or not text.startswith(first) or not text.endswith(last):
        return False
    for piece in middle:
        start = text.find(piece, start, end)
        if start < 0:
            return False
        start += len(piece)
    return True


@lru_cache(maxsize=4096)
def string_test(operator: str, text: str) -> Callable[[str], bool]:
    if operator == "starts_with":
        return lambda value: value.startswith(text)
    if operator == "ends_with":
        return lambda value: value.endswith(text)
    if operator == "contains":
        return lambda value: text in value
    if operator == MATCHES:
        return partial(topic_matches, text)
    assert operator == "like", operator
    pieces = literal_pieces(text)
    if pieces is None or len(pieces) == 1:
        return _like(text)
    return partial(_has_pieces, pieces[0], list(filter(None, pieces[1:-1])), pieces[-1])
