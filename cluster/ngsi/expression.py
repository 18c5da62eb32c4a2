"""The Simple Query Language of NGSI-v2: `q` tests attribute values, and `mq` tests metadata.

It is evaluated on entities rather than translated to a filter, because it differs from filters in ways that depend on
the data: a comparison with an array tests each element, `!=` is true for a value of another type, and dates are
compared as times.
"""

import math
import operator
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import re2

from cluster.ngsi.entity import DATE_TYPES, Attribute, Entity, Metadata
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.syntax import FORBIDDEN, identifier, normal_date

TEXT_CHARACTERS: Final = 8192
STATEMENTS_MAX: Final = 64
PATTERN_BYTES: Final = 256 << 10
"""The memory that one compiled regular expression may use."""
INSTRUCTIONS_MAX: Final = 20_000
"""Maximum total size of a query's compiled regular expressions. A literal character takes one instruction."""
STEPS_MAX: Final = 4_000_000
"""Maximum work of testing one entity. A search takes at most one step for each character and instruction."""
_ITEM_STEPS: Final = 50  # the cost of testing one value or array element
_SEARCH_STEPS: Final = 300  # the fixed cost of one search with a regular expression

# Both patterns capture (path, operator, value), and ignore operators in quotes. A colon is a synonym of `==`.
_STATEMENT: Final = re.compile(r"((?:'[^']*'|[^'=!<>~])*)(==|!=|>=|<=|~=|>|<)(.*)", re.DOTALL)
_COLON_STATEMENT: Final = re.compile(r"((?:'[^']*'|[^':])*)(:)(.*)", re.DOTALL)
_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
_ORDER: Final = {">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le}
_KINDS: Final = {int: "number", float: "number", str: "string", bool: "bool", type(None): "null"}
_WORDS: Final = {"true": True, "false": False, "null": None}

Test = Callable[[str, Any], bool]
"""Tests a value, given its kind: one of `_KINDS`, or "date"."""


class Work:
    """Bounds the work of compiling one query, and of testing one entity with it. Methods raise NgsiError.

    Args:
        is_stored: Whether the query belongs to a stored subscription, which must load whatever its size.

    Attributes:
        steps: The steps spent on the current entity.
    """

    def __init__(self, *, is_stored: bool = False) -> None:
        self.steps = 0
        self._instructions_left = math.inf if is_stored else INSTRUCTIONS_MAX

    def spend(self, steps: int) -> None:
        self.steps += steps
        if self.steps > STEPS_MAX:
            reason = "the patterns and statements are too costly for an entity with such long values; simplify them"
            raise NgsiError(reason, "NotSupportedQuery")

    def pattern(self, text: str) -> Callable[[str], object]:
        """Compile a regular expression, and return a function that searches a string for it in linear time."""
        if text == ".*":
            return lambda _: True
        find, instructions = _compiled(text)
        self._instructions_left -= instructions
        if self._instructions_left < 0:
            raise NgsiError(f"the regular expressions compile to more than {INSTRUCTIONS_MAX:,} instructions")

        def search(value: str) -> object:
            self.spend(_SEARCH_STEPS + instructions * len(value))
            return find(value)

        return search


class Statement(NamedTuple):
    """One condition of an expression. Without `test`, it checks that the path exists."""

    attribute: str
    metadata: str | None  # the metadata element that `mq` tests; None for `q`
    path: list[str]  # the keys that lead into a structured value
    test: Test | None
    negated: bool

    def matches(self, entity: Entity, work: Work) -> bool:
        attribute = entity.builtin(self.attribute) or entity.attributes.get(self.attribute)
        target: Attribute | Metadata | None = attribute
        if attribute is not None and self.metadata is not None:
            target = attribute.builtin(self.metadata) or attribute.metadata.get(self.metadata)
        value = ... if target is None else target.value  # `...` means missing, because None is JSON's null
        for key in self.path:
            value = value.get(key, ...) if isinstance(value, dict) else ...
        if self.test is None:
            return (value is ...) == self.negated
        if target is None or value is ...:
            return False
        if target.type in DATE_TYPES and value is not None:
            return self.test("date", value) != self.negated
        items = value if isinstance(value, list) else (value,)
        work.spend(_ITEM_STEPS * len(items))
        return any(type(item) in _KINDS and self.test(_KINDS[type(item)], item) for item in items) != self.negated


def parse_statements(text: str, parameter: str, work: Work) -> list[Statement]:
    """Parse the value of the parameter `q` or `mq`. An entity must match all of the statements."""
    if len(text) > TEXT_CHARACTERS or len(parts := _split_unquoted(text.removesuffix(";"), ";")) > STATEMENTS_MAX:
        raise NgsiError(f"{parameter} may have at most {TEXT_CHARACTERS} characters and {STATEMENTS_MAX} statements")
    statements = []
    for part in parts:
        try:
            statements.append(_statement(part.strip(), work, is_metadata=parameter == "mq"))
        except NgsiError as error:
            raise NgsiError(f"invalid {parameter} at {part[:64]!r}: {error}") from None
    return statements


@lru_cache(maxsize=256)
def _compiled(text: str) -> tuple[Callable[[str], object], int]:
    options = re2.Options()
    options.log_errors, options.max_mem, options.never_capture = False, PATTERN_BYTES, True
    if not 0 < len(text) <= TEXT_CHARACTERS:
        raise NgsiError(f"a regular expression must have 1 to {TEXT_CHARACTERS} characters")
    try:
        program = re2.compile(text, options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error
        raise NgsiError(f"{text[:64]!r} is not a regular expression in RE2 syntax: {reason}") from None
    return program.search, program.programsize


def _statement(text: str, work: Work, *, is_metadata: bool) -> Statement:
    found = _STATEMENT.fullmatch(text) or _COLON_STATEMENT.fullmatch(text)
    if found is None:
        left, test, negated = text.removeprefix("!"), None, text.startswith("!")
    else:
        left, test, negated = found[1], _test(found[2], found[3].strip(), work), found[2] == "!="
    attribute, *path = (_unquoted(one) for one in _split_unquoted(left.strip(), "."))
    identifier(attribute, "the attribute name")
    if not all(path) or FORBIDDEN.search("".join(path)):
        raise NgsiError("a part of the path is empty or has a forbidden character")
    if is_metadata and not path:
        raise NgsiError("expected ATTRIBUTE.METADATA")
    return Statement(attribute, path.pop(0) if is_metadata else None, path, test, negated)


def _test(sign: str, text: str, work: Work) -> Test:
    if sign == "~=":
        search = work.pattern(text[1:-1] if len(text) > 2 and text[0] == text[-1] == "'" else text)
        return lambda kind, value: kind == "string" and bool(search(value))
    bounds, choices = _split_unquoted(text, ".."), _split_unquoted(text, ",")
    if len(bounds) > 2 or (len(bounds) > 1 and len(choices) > 1):
        raise NgsiError("a range has the form LOW..HIGH")
    if sign in _ORDER:
        if len(bounds) > 1 or len(choices) > 1:
            raise NgsiError("ranges and lists need == or !=")
        compare, (limit_kind, limit) = _ORDER[sign], _ordered(text)
        return lambda kind, value: kind == limit_kind and compare(value, limit)
    if len(bounds) == 2:
        (low_kind, low), (high_kind, high) = map(_ordered, bounds)
        if low_kind != high_kind:
            raise NgsiError("the ends of a range must have the same type")
        return lambda kind, value: kind == low_kind and low <= value <= high
    wanted = set(map(_literal, choices))
    return lambda kind, value: (kind, value) in wanted


def _literal(text: str) -> tuple[str, Any]:
    """Return a literal's kind and value. Single quotes make it a string."""
    text = text.strip()
    if not text:
        raise NgsiError("a value is missing")
    if text in _WORDS:
        return _KINDS[type(_WORDS[text])], _WORDS[text]
    if _NUMBER.fullmatch(text):
        return "number", int(text) if text.lstrip("+-").isdecimal() and len(text) < 100 else float(text)
    if text[0] != "'" and (found := FORBIDDEN.search(text)):
        raise NgsiError(f"the value contains {found[0]}; put it in single quotes")
    return ("date", date) if (date := normal_date(text)) else ("string", _unquoted(text))


def _ordered(text: str) -> tuple[str, Any]:
    literal = _literal(text)
    if literal[0] in ("bool", "null"):
        raise NgsiError("true, false and null have no order")
    return literal


def _unquoted(text: str) -> str:
    inner = text[1:-1] if len(text) > 1 and text[0] == text[-1] == "'" else text
    if "'" in inner:
        raise NgsiError("single quotes must enclose a whole name or value")
    return inner


def _split_unquoted(text: str, separator: str) -> list[str]:
    parts = [""]
    for index, piece in enumerate(text.split("'")):
        first, *others = [piece] if index % 2 else piece.split(separator)  # odd pieces are inside quotes
        parts[-1] += f"'{first}" if index else first
        parts += others
    return parts
