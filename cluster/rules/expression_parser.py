"""Parses the expressions in a rule. A condition is a `disjunction` of the grammar in `language/parser.py`, with:

    predicate = sum [ ("==" | "!=" | "<" | "<=" | ">" | ">=") sum | test ] | builtin
    sum       = product { ("+" | "-") product }
    product   = factor { ("*" | "/") factor }
    factor    = "-" factor | literal | name | function | group

`$name` can replace any literal. An expression ends at the first token that cannot continue it, so the option names
that follow it need not be reserved words. A token is (kind, value, position), and `at` is the next token's index.
"""

from __future__ import annotations

from typing import Any, ClassVar

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.context import ContextName
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.parser import BUILTINS, TESTS, Parser, predicate_at
from cluster.language.tree import Scalar
from cluster.rules import expression
from cluster.rules.expression import (
    AGGREGATES,
    TESTED,
    Absolute,
    Aggregate,
    AllOf,
    AnyOf,
    Arithmetic,
    Compared,
    ConditionNode,
    Constant,
    Distance,
    HowMany,
    LastTold,
    LastValue,
    Negated,
    Node,
    NotTrue,
    Placed,
    PresentValue,
    RowFunction,
    Selected,
    Tested,
    ValueNode,
)
from cluster.rules.lexer import SECOND, rule_tokens
from cluster.rules.spans import MAX_MONTHS, MAX_READINGS, Months, ReadingCount, Span

FUNCTIONS = ("abs", "distance", "previous", "told", "how_many", *AGGREGATES)
MAX_DURATION_US = 31 * 86_400 * SECOND
COUNTED_UNITS: dict[str, tuple[type[ReadingCount | Months], int]] = {
    "reading": (ReadingCount, 1),
    "month": (Months, 1),
    "year": (Months, 12),
}
"""Maps unit words such as `readings` and `years` to their span class and multiplier."""
MAX_VALUES = 256
"""Maximum number of values in one expression. Evaluation can recurse once per value."""
MAX_ROW_FUNCTIONS = 16
"""Maximum number of distinct stateful functions in one expression. Each of them stores state for every key."""


class ExpressionParser(Parser[Node]):
    """Parses the parts of a rule's text one by one: conditions, values, aggregates, durations and literals."""

    connectives: ClassVar[dict[str, Any]] = {"and": AllOf, "or": AnyOf, "not": Negated}

    def __init__(self, text: str, limits: FilterLimits = DEFAULT_LIMITS) -> None:
        super().__init__(rule_tokens(text, limits), limits)
        self._values = 0

    def condition(self) -> ConditionNode:
        position = self._begin()
        found = self._condition(self._chain(0), position)
        _check_row_functions(found, position)
        return found

    def value(self) -> ValueNode:
        position = self._begin()
        found = _value(self._arithmetic(0), position)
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
        if kind not in ("time", "literal") or isinstance(value, str | bool):
            raise self.error(f"{what} needs a time, such as 90 (seconds), 10m or 1h", found=True)
        self.at += 1
        return checked_duration(what, int(value) if kind == "time" else round(min(value, 1e12) * SECOND), position)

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

    def literal(self) -> Scalar:
        """Parse a string, a bool or a number with an optional minus sign."""
        negative = self.accept("-")
        kind, value, position = self.tokens[self.at]
        if kind != "literal":
            raise self.error("expected a value", found=True)
        self.at += 1
        if not negative:
            return value
        if isinstance(value, str | bool):
            raise FilterError("a minus sign must be followed by a number", position=position)
        return tree.literal(-value)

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

    def _argument(self) -> Scalar | ContextName:
        value = self.tokens[self.at][1]
        return ContextName(str(value)) if self.accept("context") else self.literal()

    def _condition(self, node: Node, position: int) -> ConditionNode:
        if isinstance(node, ConditionNode):
            return node
        if isinstance(node, Constant) and node.value is True:
            return AllOf(())
        if isinstance(node, PresentValue):
            raise self.error(f"expected an operator after {node.name!r} (a bool is compared: == true)", found=True)
        raise FilterError("expected a condition here, not a value", position=position)

    def _predicate(self, depth: int) -> Node:
        kind, _, position = self.tokens[self.at]
        if kind in BUILTINS:
            return Placed(self._builtin())
        left = self._arithmetic(depth)
        kind = self.kind
        if self.operator in TESTS and isinstance(left, ValueNode):
            self._count_predicate(position)
            negated, predicate = self._test(TESTED)
            return Negated(Tested(left, predicate)) if negated else Tested(left, predicate)
        if kind not in tree.COMPARISONS:
            return left
        self._count_predicate(position)
        self.at += 1
        right_at = self.position
        right = _value(self._arithmetic(depth), right_at)
        left = _value(left, position)
        for side in (left, right):
            if isinstance(side, Constant):
                predicate_at(right_at, tree.Comparison, TESTED, kind, side.value)  # rejects `<` on a bool
        return Compared(kind, left, right)

    def _arithmetic(self, depth: int, signs: tuple[str, str] = ("+", "-")) -> Node:
        """Parse a sum, or a product if `signs` is `("*", "/")`."""
        position = self.position
        left = self._arithmetic(depth, ("*", "/")) if "+" in signs else self._factor(depth)
        while (sign := self.kind) in signs:
            self.at += 1
            right_at = self.position
            right = self._arithmetic(depth, ("*", "/")) if "+" in signs else self._factor(depth)
            left = Arithmetic(sign, _numeric(left, position), _numeric(right, right_at))
        return left

    def _factor(self, depth: int) -> Node:
        kind, value, position = self.tokens[self.at]
        if kind == "(":
            return self._group(depth)
        self._values += 1
        if self._values > MAX_VALUES:
            raise FilterError(f"more than {MAX_VALUES} values in one expression", position=position, limit=MAX_VALUES)
        if kind == "-" and self.following_kind != "literal":
            position = self._descend(depth)
            return Arithmetic("-", Constant(0), _numeric(self._factor(depth + 1), position))
        if kind in ("-", "literal"):
            return Constant(self.literal())
        if self.accept("context"):
            return ContextName(str(value))
        if kind == "name" and self.following_kind == "(":
            self._descend(depth)
            return self._function(str(value), position, depth + 1)
        if kind in ("name", "quoted"):
            return PresentValue(self.name())
        if kind == "time":
            raise self.error("a duration is allowed only as a function argument, as in mean(x, 10m)")
        raise self.error("expected a value, an attribute or a function", found=True)

    def _group(self, depth: int) -> Node:
        position = self.tokens[self.at + 1][2]
        inside = self._parenthesised(depth)
        is_condition = isinstance(inside, ConditionNode) or (isinstance(inside, Constant) and inside.value is True)
        if self.kind != "is" or not is_condition:
            return inside
        if not self._accept_is_not_true():
            raise self.error("only 'is not true' can follow a condition in parentheses")
        return NotTrue(self._condition(inside, position))

    def _function(self, name: str, position: int, depth: int) -> ValueNode:
        if name not in FUNCTIONS:
            hint = " (to count distinct values, use how_many)" if name == "number" else ""
            raise FilterError(f"unknown function {name!r}, known are {', '.join(FUNCTIONS)}{hint}", position=position)
        if name == "distance":
            arguments = self._geo_arguments(name, 2)
            predicate_at(position, tree.NearPoint, *arguments, 0)  # validates the coordinates
            return Distance(*arguments)
        self.expect("(")
        found = self._call(name, depth)
        self.expect(")")
        return found

    def _call(self, name: str, depth: int) -> ValueNode:
        """Parse the arguments between a function's parentheses."""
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
        operand = _value(self._arithmetic(depth), position)
        if name == "abs":
            return Absolute(operand)
        if self.accept_word("where"):
            begin = self.position
            operand = Selected(operand, self._condition(self._chain(depth), begin))
        _check_stateless(operand, position)
        span = self._window(name) if name != "previous" and self.accept(",") else None
        if name == "last" and span is None and isinstance(operand, PresentValue):
            return LastValue(operand.name)
        return Aggregate(name, operand, span)


def _value(node: Node, position: int) -> ValueNode:
    if isinstance(node, ValueNode):
        return node
    raise FilterError("expected a value here, not a condition", position=position)


def _numeric(node: Node, position: int) -> ValueNode:
    if isinstance(node, Constant) and isinstance(node.value, str | bool):
        raise FilterError("arithmetic needs numbers", position=position)
    return _value(node, position)


def _check_stateless(node: Node, position: int) -> None:
    if expression.is_stateful(node):
        raise FilterError("last, previous, told, how_many and aggregates cannot be nested", position=position)


def _check_row_functions(node: Node, position: int) -> None:
    if len({one for one in expression.walk(node) if isinstance(one, RowFunction)}) > MAX_ROW_FUNCTIONS:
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
