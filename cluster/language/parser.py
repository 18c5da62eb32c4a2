"""The recursive-descent parser for the grammar that filters and rule expressions share.

    disjunction = conjunction { "or" conjunction }
    conjunction = negation { "and" negation }
    negation    = "not" negation | predicate
    group       = "(" disjunction ")" [ "is" "not" "true" ]
    test        = ["not"] "between" literal "and" literal
                | ["not"] "in" "(" literal { "," literal } ")"
                | ["not"] ("starts_with" | "ends_with" | "contains" | "like" | "matches") string
                | "is" ["not"] ("null" | "number" | "string" | "bool")
    builtin     = ("exists" | "missing") ( name | "(" name ")" )
                | "within" "(" name "," name "," number "," number "," number "," number ")"
                | "within" "(" name "," name "," ( string | corner { "," corner } ) ")"
                | "near" "(" name "," name "," number "," number "," number ")"
    corner      = "(" number "," number ")"

Subclasses define `predicate` and `literal`: `text.py` for filters, `cluster/rules/expression_parser.py` for rules.

`is not true` requires parentheses, because its scope in `a > 1 and b > 2 is not true` would be ambiguous. Nesting is
limited by `FilterLimits.depth`, so the parser never reaches Python's recursion limit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Generic, TypeVar

from cluster.errors import FilterError
from cluster.language import patterns, tree
from cluster.language.context import ContextName, predicate_of
from cluster.language.lexer import KIND, POSITION, VALUE, Token
from cluster.language.limits import FilterLimits
from cluster.language.tree import Predicate, Scalar

Node = TypeVar("Node")
Item = TypeVar("Item")

BUILTINS = ("exists", "missing", "within", "near")
TESTS = ("is", "not", "between", "in", *patterns.OPERATORS)
"""The tokens that can start a test after an attribute or value, such as `between`, `in` or `is`."""


class Parser(Generic[Node]):
    """A cursor over tokens, with the shared grammar. All methods raise FilterError with the position of the error."""

    connectives: ClassVar[dict[str, Any]]
    """The node classes for "and", "or" and "not"."""
    blames_operand: ClassVar[bool] = False
    """Whether the error for an invalid range or pattern points at its first literal instead of its operator."""

    def __init__(self, tokens: list[Token], limits: FilterLimits) -> None:
        self.tokens = tokens  # each is (kind, value, position); see `lexer.py`
        self.at = 0  # index of the next token
        self.limits = limits
        self._predicates = 0

    def _predicate(self, depth: int) -> Node:
        raise NotImplementedError

    def _argument(self) -> Scalar | ContextName:
        """Parse a literal or `$name`."""
        raise NotImplementedError

    def _condition(self, node: Node, position: int) -> Node:
        """Validate an operand of `and`, `or` or `not`."""
        return node

    # Tokens --------------------------------------------------------------------------------------------------------

    @property
    def kind(self) -> str:
        return self.tokens[self.at][KIND]

    @property
    def following_kind(self) -> str:
        return self.tokens[self.at + 1][KIND]

    @property
    def position(self) -> int:
        return self.tokens[self.at][POSITION]

    @property
    def operator(self) -> str:
        """The next token's kind, where an operator is expected. Elsewhere, `matches` is an attribute's name."""
        kind, value, _ = self.tokens[self.at]
        return patterns.MATCHES if kind == "name" and str(value).lower() == patterns.MATCHES else kind

    def accept(self, kind: str) -> bool:
        if self.tokens[self.at][KIND] != kind:
            return False
        self.at += 1
        return True

    def expect(self, kind: str) -> None:
        if self.tokens[self.at][KIND] != kind:
            raise self.error(f"expected {kind!r}", found=True)
        self.at += 1

    def name(self) -> str:
        kind, value, _ = self.tokens[self.at]
        if kind != "name" and kind != "quoted":
            raise self.error("expected an attribute's name", found=True)
        self.at += 1
        return str(value)

    def error(self, reason: str, *, found: bool = False) -> FilterError:
        """Return an error at the next token, quoting the token if `found` is set. A lexer error takes precedence."""
        kind, value, position = self.tokens[self.at]
        if kind == "error":  # the lexer puts the exceeded limit, or 0, into the following token
            return FilterError(str(value), position=position, limit=int(self.tokens[self.at + 1][VALUE]) or None)
        return FilterError(f"{reason}, found {self._quote(kind, value)}" if found else reason, position=position)

    def _quote(self, kind: str, value: Scalar) -> str:
        if kind == "context":
            return f"${value:.40}"
        if kind in ("literal", "name", "quoted"):
            text = str(value).lower() if isinstance(value, bool) else repr(value)
            return text if len(text) <= 40 else text[:37] + "..."
        return "the end" if kind == "end" else repr(kind)

    # Grammar -------------------------------------------------------------------------------------------------------

    def _chain(self, depth: int, word: str = "or") -> Node:
        """Parse a disjunction, or a conjunction if `word` is "and". Nested chains of the same kind are flattened."""
        position = self.tokens[self.at][POSITION]
        node = self._chain(depth, "and") if word == "or" else self._negation(depth)
        if self.tokens[self.at][KIND] != word:
            return node
        chain = self.connectives[word]
        operands: list[Node] = []
        while True:
            operand: Any = self._condition(node, position)
            operands += operand.operands if type(operand) is chain else (operand,)
            if not self.accept(word):
                return operands[0] if len(operands) == 1 else chain(tuple(operands))
            position = self.tokens[self.at][POSITION]
            node = self._chain(depth, "and") if word == "or" else self._negation(depth)

    def _negation(self, depth: int) -> Node:
        if self.tokens[self.at][KIND] != "not":
            return self._predicate(depth)
        position = self._descend(depth)
        negation: Node = self.connectives["not"](self._condition(self._negation(depth + 1), position))
        return negation

    def _parenthesised(self, depth: int) -> Node:
        self._descend(depth)
        inside = self._chain(depth + 1)
        if self.tokens[self.at][KIND] == "is":
            raise self.error("'is not true' needs its expression in parentheses")
        self.expect(")")
        return inside

    def _accept_is_not_true(self) -> bool:
        words = self.tokens[self.at : self.at + 3]
        # The literal's value is compared with 1, which equals True, so `is not 1` is accepted too.
        if [kind for kind, _, _ in words] != ["is", "not", "literal"] or words[2][VALUE] != 1:
            return False
        self.at += 3
        return True

    def _test(self, attribute: str) -> tuple[bool, Predicate]:
        """Parse a test such as `between 1 and 2` or `not in (1)`. Return whether it is negated, and the predicate."""
        kind, position = self.operator, self.position
        if kind == "is":
            self.at += 1
            return self.accept("not"), tree.KindTest(attribute, self._type_name())
        negated = kind == "not"
        if negated:
            self.at += 1
            kind, position = self.operator, self.position
            if kind not in TESTS[2:]:  # all but `is` and `not`
                raise self.error(f"expected {', '.join(TESTS[2:-1])} or {TESTS[-1]} after not", found=True)
        self.at += 1
        try:
            if kind == "in":
                return negated, predicate_of(tree.Membership, attribute, self._list(self._argument))
            if self.blames_operand:
                position = self.tokens[self.at][POSITION]
            first = self._argument()
            if kind != "between":
                if kind not in ("like", patterns.MATCHES) and type(first) is str:  # the lexer has validated both
                    return negated, tree.StringMatch(attribute, kind, first)
                return negated, predicate_of(tree.StringMatch, attribute, kind, first)
            self.expect("and")
            return negated, predicate_of(tree.Range, attribute, first, self._argument())
        except FilterError as error:
            if error.position is not None:
                raise
            raise FilterError(error.reason, position=position, limit=error.limit) from error

    def _type_name(self) -> str:
        kind, value, _ = self.tokens[self.at]
        word = str(value).lower() if kind == "name" else kind
        if kind == "literal" and isinstance(value, bool):
            raise self.error("'is' tests a type; a bool is compared (== true), an expression goes in parentheses")
        if word not in ("null", "number", "string", "bool"):
            raise self.error("expected null, number, string or bool after is", found=True)
        self.at += 1
        return word

    def _list(self, parse: Callable[[], Item]) -> tuple[Item, ...]:
        self.expect("(")
        if self.tokens[self.at][KIND] == ")":
            follows_in = self.tokens[self.at - 2][KIND] == "in"
            raise self.error("the list of in must not be empty" if follows_in else "an empty list")
        values = [parse()]
        while self.accept(","):
            if len(values) == self.limits.list_values:
                raise FilterError(
                    f"a list of more than {len(values)} values", position=self.position, limit=len(values)
                )
            values.append(parse())
        self.expect(")")
        return tuple(values)

    def _builtin(self) -> Predicate:
        kind, _, position = self.tokens[self.at]
        self._count_predicate(position)
        self.at += 1
        if kind == "within" and self._has_area():
            return predicate_at(position, tree.WithinPolygon, *self._area_arguments())
        if kind == "within":
            return predicate_at(position, tree.WithinBox, *self._geo_arguments(kind, 4))
        if kind == "near":
            return predicate_at(position, tree.NearPoint, *self._geo_arguments(kind, 3))
        opened = self.accept("(")
        attribute = self.name()
        if opened:
            self.expect(")")
        return tree.KindTest(attribute, kind)

    def _has_area(self) -> bool:
        """Return whether the arguments of `within` that follow describe a polygon rather than a box."""
        third = self.tokens[self.at + 5 : self.at + 7]  # the two tokens after `( name , name ,`
        if len(third) < 2:
            return False
        (kind, value, _), (following, _, _) = third
        return kind == "(" or (following == ")" and kind in ("literal", "context") and isinstance(value, str))

    def _area_arguments(self) -> list[Any]:
        arguments = self._position_names()
        self.expect(",")
        if self.tokens[self.at][KIND] == "(":
            arguments.append([self._corner()])
            while self.accept(","):
                arguments[-1].append(self._corner())
        else:
            arguments.append(self._argument())
        self.expect(")")
        return arguments

    def _corner(self) -> tuple[Scalar | ContextName, ...]:
        position = self.position
        corner = self._list(self._argument)
        if len(corner) != 2 or any(type(one) not in (int, float) for one in corner):
            raise FilterError("a corner is two numbers: (latitude, longitude)", position=position)
        return corner

    def _position_names(self) -> list[Any]:
        """Parse `(latitude, longitude`, the start of a geo predicate's arguments."""
        self.expect("(")
        latitude = self.name()
        self.expect(",")
        return [latitude, self.name()]

    def _geo_arguments(self, function: str, numbers: int) -> list[Any]:
        """Parse `(latitude, longitude, ...)`: two attribute names followed by `numbers` numbers."""
        arguments = self._position_names()
        for _ in range(numbers):
            self.expect(",")
            position = self.tokens[self.at][POSITION]
            arguments.append(self._argument())
            if isinstance(arguments[-1], (str, bool)):
                raise FilterError(f"{function} needs numbers here", position=position)
        self.expect(")")
        return arguments

    def _count_predicate(self, position: int) -> None:
        self._predicates += 1
        if self._predicates > self.limits.predicates:
            limit = self.limits.predicates
            raise FilterError(f"more than {limit} predicates", position=position, limit=limit)

    def _descend(self, depth: int) -> int:
        """Check the depth limit, consume the token that opens a nesting level, and return the next token's offset."""
        if depth >= (limit := self.limits.depth):
            raise FilterError(f"more than {limit} levels deep", position=self.position, limit=limit)
        self.at += 1
        return self.tokens[self.at][POSITION]


def predicate_at(position: int, kind: type[Predicate], *fields: Any) -> Predicate:
    """Build a validated predicate, and report any validation error at `position`."""
    try:
        return predicate_of(kind, *fields)
    except FilterError as error:
        raise FilterError(error.reason, position=position, limit=error.limit) from error
