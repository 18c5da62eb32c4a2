"""Text of an expression -> nodes, by recursive descent.

    condition   = conjunction { "or" conjunction }
    conjunction = negation { "and" negation }
    negation    = "not" negation | predicate
    predicate   = sum [ ("==" | "!=" | "<" | "<=" | ">" | ">=") sum | test ] | place
    test        = ["not"] "between" literal "and" literal | ["not"] "in" "(" literal { "," literal } ")"
                | ["not"] ("starts_with" | "ends_with" | "contains" | "like") string
                | "is" ["not"] ("null" | "number" | "string" | "bool")
    place       = ("exists" | "missing") name | "within" "(" ... ")" | "near" "(" ... ")"     as in a filter
    sum         = product { ("+" | "-") product }
    product     = factor { ("*" | "/") factor }
    factor      = "-" factor | literal | name | function | "(" condition ")" [ "is" "not" "true" ]

`$name` may stand for any literal.
An expression ends where nothing of this can follow, so the words behind it need not be reserved.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from cluster.errors import FilterError
from cluster.folding import expression
from cluster.folding.expression import (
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
    Tested,
    ValueNode,
)
from cluster.folding.lexer import SECOND, rule_tokens
from cluster.language import tree
from cluster.language.context import ContextName, predicate_of
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.tree import Predicate, Scalar

FUNCTIONS = ("abs", "distance", "last", "told", "how_many", *AGGREGATES)
LONGEST_US = 31 * 86_400 * SECOND
"""The longest time that a rule may name."""
VALUES = 256
"""Values in one expression, at most: it is evaluated by functions that call each other as deep."""
ROW_FUNCTIONS_MOST = 16
"""Functions of the row in one expression, at most: each keeps something for each key."""

Item = TypeVar("Item")

_KINDS = ("null", "number", "string", "bool")
_TEXT_TESTS = ("starts_with", "ends_with", "contains", "like")


class ExpressionParser:
    """Reads expressions from a text, from where `at` stands in its tokens."""

    def __init__(self, text: str, limits: FilterLimits = DEFAULT_LIMITS) -> None:
        self.tokens = rule_tokens(text, limits)
        self.at = 0
        self.limits = limits
        self._values = self._predicates = 0

    # What callers ask for ------------------------------------------------------------------------------------------

    def condition(self) -> ConditionNode:
        """Read a condition."""
        position = self.position
        self._values = self._predicates = 0
        found = self._condition(self._disjunction(0), position)
        self._check_row_functions(found, position)
        return found

    def value(self) -> ValueNode:
        """Read an expression that is a value."""
        position = self.position
        self._values = self._predicates = 0
        found = self._value(self._sum(0), position)
        self._check_row_functions(found, position)
        return found

    def aggregate(self) -> Aggregate:
        """Read an aggregate without a time of its own."""
        kind, name, position = self.tokens[self.at]
        if kind != "name" or name not in AGGREGATES or self.tokens[self.at + 1][0] != "(":
            raise self.error(f"expected one of {', '.join(AGGREGATES)} with parentheses", found=True)
        self._values = self._predicates = 0
        found = self._factor(0)
        assert isinstance(found, Aggregate), "it began with the name of one"
        if found.span_us is not None:
            raise FilterError("the time is given once, as 'within', and not in the function", position=position)
        return found

    def name(self) -> str:
        """Read the name of an attribute."""
        kind, value, _ = self.tokens[self.at]
        if kind not in ("name", "quoted"):
            raise self.error("expected an attribute's name", found=True)
        self.at += 1
        return str(value)

    def duration(self, what: str) -> int:
        """Read a time, in microseconds; `what` names it in errors. A number without a unit is in seconds."""
        kind, value, position = self.tokens[self.at]
        if kind not in ("time", "literal") or isinstance(value, str | bool):
            raise self.error(f"{what} needs a time, such as 90 (seconds), 10m or 1h", found=True)
        self.at += 1
        return checked_duration(what, int(value) if kind == "time" else round(min(value, 1e12) * SECOND), position)

    def literal(self) -> Scalar:
        """Read a value as written."""
        negative = self.accept("-")
        kind, value, position = self.tokens[self.at]
        if kind != "literal":
            raise self.error("expected a value", found=True)
        self.at += 1
        if not negative:
            return value
        if isinstance(value, str | bool):
            raise FilterError("a minus stands before a number", position=position)
        return tree.literal(-value)

    def accept(self, *kinds: str) -> bool:
        """Pass over the next token if it is one of these signs or words of the filter language."""
        if self.tokens[self.at][0] not in kinds:
            return False
        self.at += 1
        return True

    def accept_word(self, word: str) -> bool:
        """Pass over the next token if it is this word, which is not reserved."""
        kind, value, _ = self.tokens[self.at]
        if (kind != "name" and kind != word) or str(value).lower() != word:
            return False
        self.at += 1
        return True

    def expect(self, kind: str) -> None:
        """Pass over this sign or word, or raise."""
        if not self.accept(kind):
            raise self.error(f"expected {kind!r}", found=True)

    @property
    def position(self) -> int:
        """Where the next token begins."""
        return self.tokens[self.at][2]

    @property
    def ended(self) -> bool:
        """Whether nothing is left."""
        return self.tokens[self.at][0] == "end"

    def error(self, reason: str, *, found: bool = False) -> FilterError:
        """Return the error for the next token, or the lexer's own complaint; `found` adds what stands there."""
        kind, value, position = self.tokens[self.at]
        if kind == "error":
            return FilterError(str(value), position=position)
        if found and kind == "context":
            reason = f"{reason}, found ${value:.40}, which can stand only for a value in an expression"
        elif found:
            shown = "the end" if kind == "end" else repr(value) if kind in ("literal", "name", "quoted") else repr(kind)
            reason = f"{reason}, found {shown if len(shown) <= 40 else shown[:37] + '...'}"
        return FilterError(reason, position=position)

    # Conditions ----------------------------------------------------------------------------------------------------

    def _disjunction(self, depth: int) -> Node:
        return self._joined(depth, "or")

    def _joined(self, depth: int, word: str) -> Node:
        position = self.position
        first = self._joined(depth, "and") if word == "or" else self._negation(depth)
        if self.tokens[self.at][0] != word:
            return first
        operands = [self._condition(first, position)]
        while self.accept(word):
            position = self.position
            one = self._joined(depth, "and") if word == "or" else self._negation(depth)
            operands.append(self._condition(one, position))
        kind = AnyOf if word == "or" else AllOf
        flat: list[ConditionNode] = []
        for operand in operands:
            flat.extend(operand.operands if isinstance(operand, kind) else (operand,))
        return flat[0] if len(flat) == 1 else kind(tuple(flat))

    def _negation(self, depth: int) -> Node:
        if self.tokens[self.at][0] != "not":
            return self._predicate(depth)
        self._check_depth(depth)
        self.at += 1
        position = self.position
        return Negated(self._condition(self._negation(depth + 1), position))

    def _predicate(self, depth: int) -> Node:
        kind, _, position = self.tokens[self.at]
        if kind in ("exists", "missing", "within", "near"):
            self._count_predicate(position)
            return self._place(kind)
        left = self._sum(depth)
        kind = self.tokens[self.at][0]
        if kind in tree.COMPARISONS:
            self._count_predicate(position)
            self.at += 1
            behind = self.position
            right = self._value(self._sum(depth), behind)
            return self._compared(kind, self._value(left, position), right, behind)
        if kind in ("is", "not", "between", "in", *_TEXT_TESTS) and isinstance(left, ValueNode):
            self._count_predicate(position)
            return self._test(left)
        return left

    def _compared(self, operator: str, left: ValueNode, right: ValueNode, position: int) -> Compared:
        if operator not in ("==", "!="):
            for side in (left, right):
                if isinstance(side, Constant) and isinstance(side.value, bool):
                    raise FilterError(
                        f"true and false have no order: {operator} needs a number or a string", position=position
                    )
        return Compared(operator, left, right)

    def _test(self, operand: ValueNode) -> ConditionNode:
        kind, _, position = self.tokens[self.at]
        self.at += 1
        if kind == "is":
            negated = self.accept("not")
            word = str(self.tokens[self.at][1]).lower()
            if word not in _KINDS or self.tokens[self.at][0] not in ("name", "null"):
                raise self.error("expected null, number, string or bool after is", found=True)
            self.at += 1
            return self._negated(negated, Tested(operand, tree.kind_test(TESTED, word)))
        negated = kind == "not"
        if negated:
            kind, _, position = self.tokens[self.at]
            self.at += 1
        try:
            predicate: Predicate
            if kind == "between":
                low = self._literal_or_name()
                self.expect("and")
                predicate = predicate_of(tree.Range, TESTED, low, self._literal_or_name())
            elif kind == "in":
                predicate = predicate_of(tree.Membership, TESTED, tuple(self._list(self._literal_or_name)))
            elif kind in _TEXT_TESTS:
                predicate = predicate_of(tree.StringMatch, TESTED, kind, self._literal_or_name())
            else:
                self.at -= 1
                raise self.error("expected between, in, starts_with, ends_with, contains or like after not", found=True)
        except FilterError as error:
            raise _placed(error, position) from error
        return self._negated(negated, Tested(operand, predicate))

    def literals(self) -> list[Scalar]:
        """Read a list of values in parentheses."""
        return self._list(self.literal)

    def _context_name(self) -> ContextName | None:
        """Read `$name`, if that comes next."""
        name = str(self.tokens[self.at][1])
        return ContextName(name) if self.accept("context") else None

    def _literal_or_name(self) -> Scalar | ContextName:
        return self._context_name() or self.literal()

    def _list(self, read: Callable[[], Item]) -> list[Item]:
        self.expect("(")
        values = [read()]
        while self.accept(","):
            if len(values) == self.limits.list_values:
                limit = self.limits.list_values
                raise FilterError(f"a list of more than {limit} values", position=self.position, limit=limit)
            values.append(read())
        self.expect(")")
        return values

    def _place(self, kind: str) -> Placed:
        position = self.position
        self.at += 1
        if kind in ("exists", "missing"):
            opened = self.accept("(")
            name = self.name()
            if opened:
                self.expect(")")
            return Placed(tree.kind_test(name, kind))
        latitude, longitude, numbers = self._place_arguments(4 if kind == "within" else 3)
        try:
            shape = tree.WithinBox if kind == "within" else tree.NearPoint
            return Placed(predicate_of(shape, latitude, longitude, *numbers))
        except FilterError as error:
            raise _placed(error, position) from error

    def _place_arguments(self, count: int) -> tuple[str, str, list[float | ContextName]]:
        self.expect("(")
        latitude = self.name()
        self.expect(",")
        longitude = self.name()
        numbers: list[float | ContextName] = []
        for _ in range(count):
            self.expect(",")
            numbers.append(self._context_name() or self.number("a number"))
        self.expect(")")
        return latitude, longitude, numbers

    def number(self, what: str) -> float:
        """Read a number; `what` names it in errors."""
        position = self.position
        found = self.literal()
        if isinstance(found, str | bool):
            raise FilterError(f"expected {what}", position=position)
        return found

    # Values --------------------------------------------------------------------------------------------------------

    def _sum(self, depth: int) -> Node:
        return self._arithmetic(depth, ("+", "-"))

    def _arithmetic(self, depth: int, signs: tuple[str, str]) -> Node:
        position = self.position
        left = self._arithmetic(depth, ("*", "/")) if signs == ("+", "-") else self._factor(depth)
        while self.tokens[self.at][0] in signs:
            sign = self.tokens[self.at][0]
            self.at += 1
            behind = self.position
            right = self._arithmetic(depth, ("*", "/")) if signs == ("+", "-") else self._factor(depth)
            left = Arithmetic(sign, self._operand(left, position), self._operand(right, behind))
        return left

    def _operand(self, node: Node, position: int) -> ValueNode:
        found = self._value(node, position)
        if isinstance(found, Constant) and isinstance(found.value, str | bool):
            raise FilterError("sums and products are of numbers", position=position)
        return found

    def _factor(self, depth: int) -> Node:
        kind, value, position = self.tokens[self.at]
        if kind == "(":
            return self._parenthesised(depth)
        self._values += 1
        if self._values > VALUES:
            raise FilterError(f"more than {VALUES} values in one expression", position=position, limit=VALUES)
        if kind == "-":
            if self.tokens[self.at + 1][0] == "literal":
                return Constant(self.literal())
            self._check_depth(depth)
            self.at += 1
            behind = self.position
            return Arithmetic("-", Constant(0), self._operand(self._factor(depth + 1), behind))
        if kind == "literal":
            self.at += 1
            return Constant(value)
        if self.accept("context"):
            return ContextName(str(value))
        if kind == "name" and self.tokens[self.at + 1][0] == "(":
            self._check_depth(depth)
            return self._function(str(value), depth + 1)
        if kind in ("name", "quoted"):
            self.at += 1
            return PresentValue(str(value))
        if kind == "time":
            raise self.error("a time stands in a function only, as in mean(x, 10m)")
        raise self.error("expected a value, an attribute or a function", found=True)

    def _parenthesised(self, depth: int) -> Node:
        self._check_depth(depth)
        self.at += 1
        position = self.position
        inside = self._disjunction(depth + 1)
        self.expect(")")
        is_condition = isinstance(inside, ConditionNode) or (isinstance(inside, Constant) and inside.value is True)
        if self.tokens[self.at][0] == "is" and is_condition:
            words = self.tokens[self.at + 1 : self.at + 3]
            if len(words) < 2 or words[0][0] != "not" or words[1][:2] != ("literal", True):
                raise self.error("only 'is not true' can follow a condition in parentheses")
            self.at += 3
            return NotTrue(self._condition(inside, position))
        return inside

    def _function(self, name: str, depth: int) -> ValueNode:
        if name not in FUNCTIONS:
            hint = " (how many there are is how_many)" if name == "number" else ""
            raise self.error(f"unknown function {name!r}, known are {', '.join(FUNCTIONS)}{hint}")
        position = self.position
        self.at += 1
        if name == "distance":
            latitude, longitude, (south, east) = self._place_arguments(2)
            try:
                predicate_of(tree.NearPoint, latitude, longitude, south, east, 0)
            except FilterError as error:
                raise _placed(error, position) from error
            return Distance(latitude, longitude, south, east)
        self.expect("(")
        found = self._one_argument(name, depth)
        self.expect(")")
        return found

    def _one_argument(self, name: str, depth: int) -> ValueNode:
        position = self.position
        if name in ("last", "told"):
            attribute = self.name()
            return LastValue(attribute) if name == "last" else LastTold(attribute)
        if name == "how_many":
            counted = self.name()
            if not self.accept(","):
                return HowMany(counted, None)
            position = self.position
            condition = self._condition(self._disjunction(depth), position)
            self._check_reading_only(condition, position)
            return HowMany(counted, condition)
        if name == "count" and self.tokens[self.at][0] in (")", "time"):
            # count() and count(10m) count readings, whatever their attributes.
            return Aggregate(name, None, None if self.tokens[self.at][0] == ")" else self.duration(name))
        operand = self._value(self._sum(depth), position)
        if name == "abs":
            return Absolute(operand)
        self._check_reading_only(operand, position)
        return Aggregate(name, operand, self.duration(name) if self.accept(",") else None)

    # Checks --------------------------------------------------------------------------------------------------------

    def _condition(self, node: Node, position: int) -> ConditionNode:
        if isinstance(node, ConditionNode):
            return node
        if isinstance(node, Constant) and node.value is True:
            return AllOf(())
        if isinstance(node, PresentValue):
            raise self.error(f"expected an operator after {node.name!r} (a bool is compared: == true)", found=True)
        raise FilterError("expected a condition here, not a value", position=position)

    def _value(self, node: Node, position: int) -> ValueNode:
        if isinstance(node, ValueNode):
            return node
        raise FilterError("expected a value here, not a condition", position=position)

    def _check_reading_only(self, node: Node, position: int) -> None:
        if expression.looks_back(node):
            raise FilterError("last, told, how_many and aggregates can't stand inside one another", position=position)

    def _check_row_functions(self, node: Node, position: int) -> None:
        used = {one for one in expression.walk(node) if isinstance(one, RowFunction)}
        if len(used) > ROW_FUNCTIONS_MOST:
            raise FilterError(
                f"more than {ROW_FUNCTIONS_MOST} different functions of the row",
                position=position,
                limit=ROW_FUNCTIONS_MOST,
            )

    def _check_depth(self, depth: int) -> None:
        if depth >= self.limits.depth:
            limit = self.limits.depth
            raise FilterError(f"more than {limit} levels deep", position=self.position, limit=limit)

    def _count_predicate(self, position: int) -> None:
        self._predicates += 1
        if self._predicates > self.limits.predicates:
            limit = self.limits.predicates
            raise FilterError(f"more than {limit} predicates", position=position, limit=limit)

    def _negated(self, negated: bool, node: ConditionNode) -> ConditionNode:
        return Negated(node) if negated else node


def checked_duration(what: str, microseconds: int, position: int | None = None) -> int:
    """Return a time if it is above 0 and at most LONGEST_US; raises FilterError."""
    if microseconds <= 0:
        raise FilterError(f"{what} must be longer than 0", position=position)
    if microseconds > LONGEST_US:
        days = LONGEST_US // (86_400 * SECOND)
        raise FilterError(f"{what} may be {days} days at most", position=position, limit=days * 86_400)
    return microseconds


def _placed(error: FilterError, position: int) -> FilterError:
    if error.position is not None:
        return error
    return FilterError(error.reason, position=position, limit=error.limit)
