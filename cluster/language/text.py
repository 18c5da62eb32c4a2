"""Parses the text of a filter into a syntax tree, with the grammar in `parser.py`.

The text `*` is short for `true`, which matches every publication. In a template (`context.py`), `$name` can replace
any literal.
"""

import re
from typing import Any, ClassVar, get_args

from cluster.errors import FilterError
from cluster.language import expression, terms, tree
from cluster.language.expression import (
    ConditionNode,
    ValueNode,
)
from cluster.language.lexer import KIND, POSITION, Token, tokens_of
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.parser import BUILTINS, TESTS, Parser, built_at
from cluster.language.patterns import topic_pattern_fault
from cluster.language.printer import literal_text
from cluster.language.tree import Scalar, Tree
from cluster.language.variables import ContextName

THEN = "then"
"""After a complete filter, this word starts the subscription's rule. Anywhere else it is an attribute name."""
_TREES = frozenset(get_args(Tree))
_TRUE: list[Token] = [("literal", True, 0), ("end", "", 0)]
_EVERYTHING_THEN = re.compile(r"\s*\*\s*(?=then\b)", re.IGNORECASE)
_TOPIC_PATTERN = re.compile(r"""\s*+["']?(#|[^\s"'`<>=()/]*+/[^\s"'`<>=()]*+)["']?(?:\s*+\Z|\s++(?:then|and|or)\b)""")
"""Finds an MQTT topic filter in place of a filter's first predicate."""
_HYPHENATED = re.compile(r"[\w.]++(?:-[\w.]++)++(?!\()")


def tree_of_text(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Tree:
    """Parse the text of a filter, in linear time.

    Raises:
        FilterError: The text is malformed or exceeds a limit. The error has the character offset.
    """
    return _FilterParser(text, limits, allows_context=False).parse(allows_rule=False)[0]


def template_of_text(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Tree:
    """Parse the text of a filter that may contain `$names`. Raises FilterError like `tree_of_text`."""
    return _FilterParser(text, limits, allows_context=True).parse(allows_rule=False)[0]


def filter_and_rule(
    text: str, limits: FilterLimits = DEFAULT_LIMITS, *, is_plain: bool = False
) -> tuple[Tree, int | None]:
    """Parse a subscription's filter. Return its tree, and the offset of the rule after `then` (None without a rule).

    Raises FilterError like `tree_of_text`. With `is_plain`, each predicate must test an attribute against literals.
    """
    everything = _EVERYTHING_THEN.match(text)
    if everything is not None:
        return tree.EVERYTHING, everything.end() + len(THEN)
    return _FilterParser(text, limits, allows_context=True, is_plain=is_plain).parse(allows_rule=True)


class _FilterParser(Parser[Tree]):
    connectives: ClassVar[dict[str, Any]] = {
        "and": tree.And,
        "or": tree.Or,
        "not": tree.Not,
        "is not true": tree.IsNotTrue,
    }
    max_values = terms.MAX_VALUES
    blames_operand = True

    def __init__(self, text: str, limits: FilterLimits, *, allows_context: bool, is_plain: bool = False) -> None:
        Parser.__init__(self, _TRUE if text.strip() == "*" else tokens_of(text, limits), limits)
        self._allows_context = allows_context
        self._is_plain = is_plain
        self._text = text
        if is_plain:
            self._stop_at_arithmetic()

    def _stop_at_arithmetic(self) -> None:
        """End the tokens at the first operator, so that a topic such as `t?a in (- 1)` or `t?----` stays a topic."""
        for at, (kind, _, position) in enumerate(self.tokens):
            if kind in expression.SIGNS and not (kind == "-" and self._text[position + 1 : position + 2].isdigit()):
                self.tokens[at:] = [("error", f"unexpected {kind!r}", position), ("limit", 0, position)]
                return

    def parse(self, *, allows_rule: bool) -> tuple[Tree, int | None]:
        if self.tokens[0][KIND] == "end":
            raise self.error("an empty filter")
        try:
            found = self._condition(self._chain(0), self.tokens[0][POSITION])
        except FilterError:
            topics = _TOPIC_PATTERN.match(self._text)
            if topics is None or topic_pattern_fault(topics[1]):
                raise
            reason = f"a filter tests attributes; to select topics, write: topic matches {literal_text(topics[1])}"
            raise FilterError(reason, position=topics.start(1)) from None
        kind, _, position = self.tokens[self.at]
        if kind == "end":
            return found, None
        if allows_rule and self._is_then(self.at):
            return found, position + len(THEN)
        if kind == "is":
            raise self.error("'is not true' needs its expression in parentheses")
        raise self.error("expected and, or, or the end", found=True)

    def name(self) -> str:
        # As a subtraction, `battery-level < 20` would never match, and a subscriber cannot always be sent a warning.
        if self.kind == "name" and (found := _HYPHENATED.match(self._text, self.position)):
            raise self.error(
                f"ambiguous hyphen: write `{found[0]:.60}` for one attribute, put strings in quotes, "
                "or put spaces around the - to subtract"
            )
        return super().name()

    def _is_then(self, at: int) -> bool:
        kind, value, _ = self.tokens[at]
        return kind == "name" and str(value).lower() == THEN

    def _predicate(self, depth: int) -> Tree | ValueNode:
        kind, name, position = self.tokens[self.at]
        if kind == "name" or kind == "quoted":
            if (plain := self._on_attribute(str(name), position)) is not None:
                return plain
            if self._is_at_has_position():
                return self._builtin()
        elif kind in BUILTINS:
            return self._builtin()
        elif kind not in ("(", "-", "literal", "context", "path"):
            raise self.error("expected a predicate", found=True)
        return super()._predicate(depth)

    def _on_attribute(self, attribute: str, position: int) -> Tree | None:
        """Parse the usual predicate, an attribute against literals, without building an expression. Else None."""
        tokens, start = self.tokens, self.at
        operator = tokens[start + 1][KIND]
        if operator in tree.COMPARISONS:
            kind, _, value_at = tokens[start + 2]
            if (
                kind == "literal"
                or kind == "context"
                or (kind == "-" and self._text[value_at + 1 : value_at + 2].isdigit())
            ):
                self.at += 2
                value: Any = self._argument()
                if tokens[self.at][KIND] not in expression.SIGNS:
                    self._count_predicate(position)
                    if type(value) is bool:
                        return built_at(value_at, tree.comparison, attribute, operator, value)
                    return tree.Comparison(attribute, operator, value)  # the lexer has validated the name and the value
        else:
            self.at += 1
            if operator in TESTS or (operator := self.operator) in TESTS:
                self._count_predicate(position)
                negated, predicate = self._test(attribute, operator)
                return tree.Not(predicate) if negated else predicate
        self.at = start
        return None

    def _condition(self, node: Tree | ValueNode, position: int) -> Tree:
        if type(node) in _TREES:  # several times faster than `isinstance`
            return node  # type: ignore[return-value]
        self._values = 0  # `true` was counted as a value
        return super()._condition(node, position)

    def _right_side(self, left: ValueNode, operator: str, depth: int) -> ValueNode:
        position = self.position
        right = self._sum(depth)
        if reason := terms.mistaken_literal(left, operator, self._text[position : self.position].rstrip()):
            raise FilterError(reason, position=position)
        return right

    def _leaf(self, node: ConditionNode, position: int) -> Tree:
        if self._is_plain:
            raise FilterError("expected an attribute, an operator and a value", position=position)
        self._values, self._computes = 0, True
        self._count_predicate(position, expression.operations(node))
        return built_at(position, terms.tree_of_condition, node)

    def _argument(self) -> Scalar | ContextName:
        kind, value, _ = self.tokens[self.at]
        if kind == "literal":
            self.at += 1
            return value
        if kind == "context" and not self._allows_context:
            raise self.error(f"${value:.40} has no value here: only a client's own subscriptions have a context")
        if kind in ("name", "quoted"):
            raise self.error("this test works with a value, not with another attribute (put strings in quotes)")
        return self.literal() if kind == "-" else super()._argument()
