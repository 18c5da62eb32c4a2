"""The recursive-descent parser for the grammar that filters and rule expressions share.

    disjunction = conjunction { "or" conjunction }
    conjunction = negation { "and" negation }
    negation    = "not" negation | predicate
    predicate   = sum ( ("==" | "!=" | "<" | "<=" | ">" | ">=") sum | test ) | builtin | group | "true"
    sum         = product { ("+" | "-") product }
    product     = factor { ("*" | "/") factor }
    factor      = "-" factor | literal | name | "(" sum ")" | function
    function    = ("abs" | "lower") "(" sum ")" | ("any" | "all") "(" ( name | path ) ")"
    group       = "(" disjunction ")" [ "is" "not" "true" ]
    test        = ["not"] "between" literal "and" literal
                | ["not"] "in" "(" literal { "," literal } ")"
                | ["not"] ("starts_with" | "ends_with" | "contains" | "like" | "matches") string
                | "is" ["not"] ("null" | "number" | "string" | "bool")
    builtin     = ("exists" | "missing") ( name | "(" name ")" )
                | "within" "(" name "," name "," number "," number "," number "," number ")"
                | "within" "(" name "," name "," ( string | corner { "," corner } ) ")"
                | "near" "(" name "," name "," number "," number "," number ")"
                | "has_position" "(" name "," name ")"
    corner      = "(" number "," number ")"

`$name` can replace any literal. A name is a function only before `(`, so functions are not reserved words. `text.py`
turns each comparison into a filter's predicate, and `cluster/rules/expression_parser.py` adds functions.

`is not true` requires parentheses, because its scope in `a > 1 and b > 2 is not true` would be ambiguous. Nesting is
limited by `FilterLimits.depth`, so the parser never reaches Python's recursion limit.
"""

from collections.abc import Callable
from typing import Any, ClassVar, cast

from cluster.errors import FilterError
from cluster.language import expression, patterns, tree
from cluster.language.expression import (
    TESTED,
    AllOf,
    AnyOf,
    Arithmetic,
    ConditionNode,
    Constant,
    Negated,
    NotTrue,
    Placed,
    PresentValue,
    ValueNode,
)
from cluster.language.lexer import KIND, NOT_A_NUMBER, POSITION, VALUE, Token
from cluster.language.limits import FilterLimits
from cluster.language.tree import Predicate, Scalar
from cluster.language.variables import ContextName, predicate_of

BUILTINS = ("exists", "missing", "within", "near")
TESTS = ("is", "not", "between", "in", *patterns.OPERATORS)
"""The tokens that can start a test after an attribute or value, such as `between`, `in` or `is`."""
_NO_VALUE = {
    "null": "null cannot be compared; ask for it with 'is null'",
    "time": "not a number: a duration is allowed only as a function argument in a rule, as in mean(x, 10m)",
    "path": "a name with * stands for the elements of a list, and belongs in any() or all()",
    "+": NOT_A_NUMBER,
}


class Parser[Condition]:
    """A cursor over tokens, with the shared grammar. All methods raise FilterError with the position of the error."""

    connectives: ClassVar[dict[str, Any]] = {"and": AllOf, "or": AnyOf, "not": Negated, "is not true": NotTrue}
    """The node classes of the logical operators."""
    functions: ClassVar[tuple[str, ...]] = expression.FUNCTIONS
    max_values: ClassVar[int] = 256
    """Maximum number of values in one expression. Evaluation can recurse once per value."""
    blames_operand: ClassVar[bool] = False
    """Whether the error for an invalid range or pattern points at its first literal instead of its operator."""
    _computes = False  # whether operations were counted as predicates

    def __init__(self, tokens: list[Token], limits: FilterLimits) -> None:
        self.tokens = tokens  # each is (kind, value, position); see `lexer.py`
        self.at = 0  # index of the next token
        self.limits = limits
        self._predicates = self._values = 0

    def condition_or_value(self) -> Condition | ValueNode:
        """Parse a condition or a value, up to the first token that cannot continue it."""
        return self._chain(0)

    def _leaf(self, node: ConditionNode, position: int) -> Condition:
        """Convert a comparison or test that has just been parsed to the parser's type of condition."""
        return cast("Condition", node)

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
        if kind in ("literal", "name", "quoted", "path", "time"):
            text = str(value).lower() if isinstance(value, bool) else repr(value)
            return text if len(text) <= 40 else text[:37] + "..."
        return "the end" if kind == "end" else repr(kind)

    # Grammar -------------------------------------------------------------------------------------------------------

    def _chain(self, depth: int, word: str = "or") -> Condition | ValueNode:
        """Parse a disjunction, or a conjunction if `word` is "and". Nested chains of the same kind are flattened."""
        position = self.tokens[self.at][POSITION]
        node = self._chain(depth, "and") if word == "or" else self._negation(depth)
        if self.tokens[self.at][KIND] != word:
            return node
        chain = self.connectives[word]
        operands: list[Condition] = []
        while True:
            operand: Any = self._condition(node, position)
            operands += operand.operands if type(operand) is chain else (operand,)
            if not self.accept(word):
                return operands[0] if len(operands) == 1 else chain(tuple(operands))
            position = self.tokens[self.at][POSITION]
            node = self._chain(depth, "and") if word == "or" else self._negation(depth)

    def _negation(self, depth: int) -> Condition | ValueNode:
        if self.tokens[self.at][KIND] != "not":
            return self._predicate(depth)
        position = self._descend(depth)
        negation: Condition = self.connectives["not"](self._condition(self._negation(depth + 1), position))
        return negation

    def _condition(self, node: Condition | ValueNode, position: int) -> Condition:
        if not isinstance(node, ValueNode):
            return node
        if isinstance(node, Constant) and node.value is True:
            return cast("Condition", self.connectives["and"](()))
        if isinstance(node, PresentValue):
            raise self.error(f"expected an operator after {node.name!r} (a bool is compared: == true)", found=True)
        if self.kind == "error":
            raise self.error("")
        raise FilterError("expected a condition here, not a value", position=position)

    def _value(self, node: Condition | ValueNode, position: int) -> ValueNode:
        if isinstance(node, ValueNode):
            return node
        raise FilterError("expected a value here, not a condition", position=position)

    def _numeric(self, node: Condition | ValueNode, position: int) -> ValueNode:
        return built_at(position, expression.numeric, self._value(node, position))

    def _predicate(self, depth: int) -> Condition | ValueNode:
        kind, _, position = self.tokens[self.at]
        if kind in BUILTINS or self._is_at_has_position():
            return self._leaf(Placed(self._builtin()), position)
        left = self._arithmetic(depth)
        kind = self.operator
        if kind in TESTS and isinstance(left, ValueNode):
            self._count_predicate(position)
            negated, predicate = self._test(TESTED, kind)
            return self._leaf(built_at(position, expression.with_test, left, predicate, negated=negated), position)
        if kind not in tree.COMPARISONS:
            return left
        self._count_predicate(position)
        self.at += 1
        left, right_at = self._value(left, position), self.position
        right = self._right_side(left, kind, depth)
        if self.kind in tree.COMPARISONS:
            raise self.error("comparisons cannot be chained: join them with and, or use between")
        return self._leaf(built_at(right_at, expression.compared, kind, left, right), position)

    def _right_side(self, left: ValueNode, operator: str, depth: int) -> ValueNode:
        return self._sum(depth)

    def _sum(self, depth: int) -> ValueNode:
        position = self.position
        return self._value(self._arithmetic(depth), position)

    def _arithmetic(self, depth: int, signs: tuple[str, str] = ("+", "-")) -> Condition | ValueNode:
        """Parse a sum, or a product if `signs` is `("*", "/")`."""
        position = self.position
        left = self._arithmetic(depth, ("*", "/")) if "+" in signs else self._factor(depth)
        while (sign := self.kind) in signs:
            self.at += 1
            right_at = self.position
            right = self._arithmetic(depth, ("*", "/")) if "+" in signs else self._factor(depth)
            left = Arithmetic(sign, self._numeric(left, position), self._numeric(right, right_at))
        return left

    def _factor(self, depth: int) -> Condition | ValueNode:
        kind, value, position = self.tokens[self.at]
        if kind == "(":
            return self._group(depth)
        self._values += 1
        if self._values > (limit := self.max_values):
            raise FilterError(f"more than {limit} values in one expression", position=position, limit=limit)
        if kind == "-" and self.following_kind != "literal":
            position = self._descend(depth)
            return Arithmetic("-", Constant(0), self._numeric(self._factor(depth + 1), position))
        if kind in ("-", "literal", "context"):
            argument = self._argument()
            return argument if isinstance(argument, ContextName) else Constant(argument)
        if kind == "name" and self.following_kind == "(":
            self._descend(depth)
            return self._function(str(value), position, depth + 1)
        if kind in ("name", "quoted"):
            return PresentValue(self.name())
        raise self._no_value("expected a value")

    def _function(self, name: str, position: int, depth: int) -> ValueNode:
        function = name.lower()
        if remedy := {"distance": "near", "in_zone": "within"}.get(name):
            raise FilterError(
                f"{name} works only in a rule, after 'then'; in a filter, use {remedy}", position=position
            )
        if function not in expression.FUNCTIONS:
            raise FilterError(f"unknown function {name!r}, known are {', '.join(self.functions)}", position=position)
        self.expect("(")
        operand: ValueNode
        if function in expression.QUANTIFIERS:
            if self.kind == "*":
                raise self.error(f"a name that starts with * needs backticks, as in {function}(`*.temp`)")
            path = self.tokens[self.at][VALUE]
            operand = PresentValue(str(path) if self.accept("path") else self.name())
            if self.kind != ")":
                raise self.error(f"expected ')' after the list's name, as in {function}(cells) < 3", found=True)
        else:
            operand = self._sum(depth)
        self.expect(")")
        return expression.called(function, operand)

    def literal(self) -> Scalar:
        """Parse a string, a bool or a number with an optional minus sign."""
        kind, value, position = self.tokens[self.at]
        if kind == "literal":
            self.at += 1
            return value
        self.at += kind == "-"
        kind, value, _ = self.tokens[self.at]
        if kind != "literal":
            raise self._no_value("expected a value")
        if isinstance(value, (str, bool)):
            raise self.error("a minus sign must be followed by a number")
        self.at += 1
        return -value if -value >= tree.INTEGER_LOWEST else built_at(position, tree.literal, -value)

    def _argument(self) -> Scalar | ContextName:
        value = self.tokens[self.at][1]
        return ContextName(str(value)) if self.accept("context") else self.literal()

    def _no_value(self, expected: str) -> FilterError:
        hint = _NO_VALUE.get(self.kind)
        return self.error(hint or expected, found=hint is None)

    def _group(self, depth: int) -> Condition | ValueNode:
        position = self._descend(depth)
        inside = self._chain(depth + 1)
        if self.tokens[self.at][KIND] == "is":
            raise self.error("'is not true' needs its expression in parentheses")
        self.expect(")")
        if self.tokens[self.at][KIND] != "is":
            return inside
        is_condition = not isinstance(inside, ValueNode) or (isinstance(inside, Constant) and inside.value is True)
        if not is_condition:
            return inside
        if not self._accept_is_not_true():
            self.at += self.blames_operand
            raise self.error("only 'is not true' can follow a condition in parentheses")
        return cast("Condition", self.connectives["is not true"](self._condition(inside, position)))

    def _accept_is_not_true(self) -> bool:
        words = self.tokens[self.at : self.at + 3]
        # The literal's value is compared with 1, which equals True, so `is not 1` is accepted too.
        if [kind for kind, _, _ in words] != ["is", "not", "literal"] or words[2][VALUE] != 1:
            return False
        self.at += 3
        return True

    def _test(self, attribute: str, kind: str) -> tuple[bool, Predicate]:
        """Parse a test such as `between 1 and 2` or `not in (1)`. Return whether it is negated, and the predicate."""
        position = self.tokens[self.at][POSITION]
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
                if self.kind in ("name", "quoted"):
                    raise self.error("expected '(' after in (to search a list, write any(tags) == 'x')", found=True)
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

    def _list[Item](self, parse: Callable[[], Item]) -> tuple[Item, ...]:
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

    def _is_at_has_position(self) -> bool:
        """Return whether a call of `has_position` follows. Without `(`, that word is an attribute's name."""
        kind, value, _ = self.tokens[self.at]
        return kind == "name" and self.following_kind == "(" and str(value).lower() == "has_position"

    def _builtin(self) -> Predicate:
        kind, _, position = self.tokens[self.at]
        self._count_predicate(position)
        self.at += 1
        if kind == "name":  # the only builtin that is no keyword
            return tree.HasPosition(*self._geo_arguments("has_position", 0))
        if kind == "within" and self._has_area():
            return built_at(position, predicate_of, tree.WithinPolygon, *self._area_arguments())
        if kind == "within":
            return built_at(position, predicate_of, tree.WithinBox, *self._geo_arguments(kind, 4))
        if kind == "near":
            return built_at(position, predicate_of, tree.NearPoint, *self._geo_arguments(kind, 3))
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

    def _count_predicate(self, position: int, count: int = 1) -> None:
        self._predicates += count
        if self._predicates > self.limits.predicates:
            limit = self.limits.predicates
            counted = " (arithmetic operators and functions count too)" if self._computes else ""
            raise FilterError(f"more than {limit} predicates{counted}", position=position, limit=limit)

    def _descend(self, depth: int) -> int:
        """Check the depth limit, consume the token that opens a nesting level, and return the next token's offset."""
        if depth >= (limit := self.limits.depth):
            raise FilterError(f"more than {limit} levels deep", position=self.position, limit=limit)
        self.at += 1
        return self.tokens[self.at][POSITION]


def built_at[Item](position: int, build: Callable[..., Item], *fields: Any, **options: Any) -> Item:
    """Call a validating constructor, and report its error at `position`."""
    try:
        return build(*fields, **options)
    except FilterError as error:
        raise FilterError(error.reason, position=position, limit=error.limit) from error
