"""Parses the expressions in a rule: the grammar of `language/parser.py`, with durations and stateful functions.

An expression ends at the first token that cannot continue it, so the option names that follow it need not be reserved
words. A token is (kind, value, position), and `at` is the next token's index.
"""

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.expression import (
    Compared,
    ConditionNode,
    Constant,
    Node,
    PresentValue,
    ValueNode,
    free_elements,
    walk,
)
from cluster.language.lexer import tokens_of
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.parser import Parser, built_at
from cluster.language.tree import Scalar
from cluster.language.variables import ContextName, predicate_of
from cluster.language.zones import DIGEST
from cluster.rules import expression
from cluster.rules.durations import SECOND, microseconds
from cluster.rules.expression import (
    AGGREGATES,
    Aggregate,
    Distance,
    HowMany,
    InZone,
    LastTold,
    LastValue,
    RowFunction,
    Selected,
)
from cluster.rules.spans import MAX_MONTHS, MAX_READINGS, Months, ReadingCount, Span

FUNCTIONS = ("distance", "in_zone", "previous", "told", "how_many", *AGGREGATES)
MAX_DURATION_US = 31 * 86_400 * SECOND
COUNTED_UNITS: dict[str, tuple[type[ReadingCount | Months], int]] = {
    "reading": (ReadingCount, 1),
    "month": (Months, 1),
    "year": (Months, 12),
}
"""Maps unit words such as `readings` and `years` to their span class and multiplier."""
MAX_ROW_FUNCTIONS = 16
"""Maximum number of distinct stateful functions in one expression. Each of them stores state for every key."""


class ExpressionParser(Parser[ConditionNode]):
    """Parses the parts of a rule's text one by one: conditions, values, aggregates, durations and literals."""

    functions = (*Parser.functions, *FUNCTIONS)

    def __init__(self, text: str, limits: FilterLimits = DEFAULT_LIMITS) -> None:
        super().__init__(tokens_of(text, limits, is_rule=True), limits)

    def condition(self) -> ConditionNode:
        position = self._begin()
        found = self._condition(self._chain(0), position)
        _check_row_functions(found, position)
        return found

    def value(self) -> ValueNode:
        position = self._begin()
        found = _single(self._sum(0), position)
        _check_row_functions(found, position)
        return found

    def aggregate(self) -> Aggregate:
        """Parse an aggregate that has no window argument, such as `mean(no2)`."""
        kind, name, _ = self.tokens[self.at]
        if kind != "name" or name not in AGGREGATES or self.following_kind != "(":
            raise self.error(f"expected one of {', '.join(AGGREGATES)} with parentheses", found=True)
        position = self._begin()
        found = self._factor(0)
        if isinstance(found, LastValue):
            return Aggregate("last", PresentValue(found.name), None)
        assert isinstance(found, Aggregate), "the first token is an aggregate's name"
        if found.span is not None:
            raise FilterError("the time is given once, as 'within', and not in the function", position=position)
        return found

    def duration(self, what: str) -> int:
        """Parse a duration into microseconds. A bare number means seconds. `what` names the option in errors."""
        kind, value, position = self.tokens[self.at]
        first = self.at
        while self.accept("time"):  # `1h 30m` is two tokens
            pass
        if words := [str(word) for _, word, _ in self.tokens[first : self.at]]:
            return checked_duration(what, microseconds(" ".join(words)), position)
        if kind != "literal" or isinstance(value, str | bool):
            raise self.error(f"{what} needs a time, such as 90 (seconds), 10m or 1h", found=True)
        self.at += 1
        return checked_duration(what, round(min(value, 1e12) * SECOND), position)

    def span(self, what: str) -> Span:
        """Parse a duration, or a number of `readings`, `months` or `years`. `what` names the option in errors."""
        unit = self._counted_unit()
        if unit is None:
            return self.duration(what)
        _, count, position = self.tokens[self.at]
        self.at += 2
        kind, multiplier = COUNTED_UNITS[unit]
        limit = (MAX_READINGS if kind is ReadingCount else MAX_MONTHS) // multiplier
        if type(count) is not int or not 1 <= count <= limit:
            raise FilterError(f"{what} needs a whole number of {unit}s, 1 to {limit}", position=position, limit=limit)
        return kind(count * multiplier)

    def _counted_unit(self) -> str | None:
        """Return the unit if the next two tokens are a literal and one of COUNTED_UNITS, else None."""
        if self.kind != "literal" or self.following_kind != "name":
            return None
        unit = str(self.tokens[self.at + 1][1]).lower().removesuffix("s")
        return unit if unit in COUNTED_UNITS else None

    def _window(self, function: str) -> int | ReadingCount:
        position = self.position
        span = self.span(function)
        if isinstance(span, Months):
            raise FilterError("a sliding window needs a fixed length, such as 30d, not months", position=position)
        return span

    def literals(self) -> tuple[Scalar, ...]:
        return self._list(self.literal)

    def number(self, what: str) -> float:
        """Parse a numeric literal. `what` describes the expected number in errors."""
        position = self.position
        found = self.literal()
        if isinstance(found, str | bool):
            raise FilterError(f"expected {what}", position=position)
        return found

    def accept_word(self, word: str) -> bool:
        kind, value, _ = self.tokens[self.at]
        return kind in ("name", word) and str(value).lower() == word and self.accept(kind)

    @property
    def ended(self) -> bool:
        return self.kind == "end"

    def _begin(self) -> int:
        """Reset the per-expression counters, and return the offset at which the expression starts."""
        self._values = self._predicates = 0
        return self.position

    def _quote(self, kind: str, value: Scalar) -> str:
        hint = ", which can stand only for a value in an expression" if kind == "context" else ""
        return super()._quote(kind, value) + hint

    def _function(self, name: str, position: int, depth: int) -> ValueNode:
        if name == "number":
            raise FilterError("unknown function 'number' (to count distinct values, use how_many)", position=position)
        if name not in FUNCTIONS:
            return super()._function(name, position, depth)
        self.expect("(")
        found = self._call(name, depth)
        self.expect(")")
        return found

    def _condition(self, node: ConditionNode | ValueNode, position: int) -> ConditionNode:
        return Compared("==", node, Constant(True)) if isinstance(node, InZone) else super()._condition(node, position)

    def _value(self, node: ConditionNode | ValueNode, position: int) -> ValueNode:
        if isinstance(node, InZone):
            raise FilterError("expected a value here, but in_zone is a condition", position=position)
        return super()._value(node, position)

    def _distance(self, depth: int) -> Distance:
        self._values -= 4  # the function with four plain operands counts as one value
        position, operands = self.position, [self._coordinate(depth)]
        while len(operands) < 4:
            self.expect(",")
            operands.append(self._coordinate(depth))
        found = Distance(*operands)
        for end in found.ends:  # validate the constants
            degrees = (one.value if isinstance(one, Constant) else ContextName("any") for one in end)
            built_at(position, predicate_of, tree.NearPoint, "latitude", "longitude", *degrees, 0)
        return found

    def _coordinate(self, depth: int) -> ValueNode:
        position = self.position
        operand = _single(self._sum(depth), position)
        if isinstance(operand, Constant) and isinstance(operand.value, str | bool):
            raise FilterError("distance needs numbers here", position=position)
        return self._numeric(operand, position)

    def _in_zone(self) -> InZone:
        latitude = self.name()
        self.expect(",")
        longitude = self.name()
        self.expect(",")
        position, digest = self.position, self.literal()
        if not (isinstance(digest, str) and DIGEST.fullmatch(digest)):
            raise FilterError(
                "in_zone needs a file of zones, as in in_zone(lat, lon, @zones.geojson)", position=position
            )
        return InZone(latitude, longitude, digest)

    def _call(self, name: str, depth: int) -> ValueNode:
        """Parse the arguments between a function's parentheses."""
        if name == "distance":
            return self._distance(depth)
        if name == "in_zone":
            return self._in_zone()
        if name == "told":
            return LastTold(self.name())
        if name == "how_many":
            counted = self.name()
            if not self.accept(","):
                return HowMany(counted, None)
            position = self.position
            condition = self._condition(self._chain(depth), position)
            _check_stateless(condition, position)
            return HowMany(counted, condition)
        if name == "count" and (self.kind in (")", "time") or self._counted_unit()):
            # count() and count(10m) count all readings, whatever their attributes.
            return Aggregate(name, None, None if self.kind == ")" else self._window(name))
        position = self.position
        operand = _single(self._sum(depth), position)
        if self.accept_word("where"):
            begin = self.position
            operand = Selected(operand, self._condition(self._chain(depth), begin))
        _check_stateless(operand, position)
        span = self._window(name) if name != "previous" and self.accept(",") else None
        if name == "last" and span is None and isinstance(operand, PresentValue):
            return LastValue(operand.name)
        return Aggregate(name, operand, span)


def _single(node: ValueNode, position: int) -> ValueNode:
    if free_elements(node):
        raise FilterError("any() and all() have no single value: compare them, as in any(cells) < 3", position=position)
    return node


def _check_stateless(node: Node, position: int) -> None:
    if expression.is_stateful(node):
        raise FilterError("last, previous, told, how_many and aggregates cannot be nested", position=position)


def _check_row_functions(node: Node, position: int) -> None:
    if len({one for one in walk(node) if isinstance(one, RowFunction)}) > MAX_ROW_FUNCTIONS:
        reason = f"more than {MAX_ROW_FUNCTIONS} different uses of last, told, how_many and aggregates"
        raise FilterError(reason, position=position, limit=MAX_ROW_FUNCTIONS)


def checked_duration(what: str, microseconds: int, position: int | None = None) -> int:
    """Return the duration unchanged. Raises FilterError unless it is positive and at most MAX_DURATION_US."""
    if microseconds <= 0:
        raise FilterError(f"{what} must be longer than 0", position=position)
    if microseconds > MAX_DURATION_US:
        days = MAX_DURATION_US // (86_400 * SECOND)
        raise FilterError(f"{what} may be {days} days at most", position=position, limit=days * 86_400)
    return microseconds
