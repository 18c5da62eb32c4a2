"""Parses the text of a filter into a syntax tree. It extends the grammar in `parser.py` with this production:

    predicate = name ("==" | "=" | "!=" | "<>" | "<" | "<=" | ">" | ">=") literal
              | name test | builtin | group | "true"

The text `*` is short for `true`, which matches every publication. In a template (`context.py`), `$name` can replace
any literal.
"""

from __future__ import annotations

import re
from typing import Any, ClassVar

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.context import ContextName
from cluster.language.lexer import POSITION, Token, tokens_of
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.parser import BUILTINS, TESTS, Parser, predicate_at
from cluster.language.patterns import topic_pattern_fault
from cluster.language.printer import literal_text
from cluster.language.tree import Scalar, Tree

THEN = "then"
"""After a complete filter, this word starts the subscription's rule. Anywhere else it is an attribute name."""
_TRUE: list[Token] = [("literal", True, 0), ("end", "", 0)]
_EVERYTHING_THEN = re.compile(r"\s*\*\s*(?=then\b)", re.IGNORECASE)
_TOPIC_PATTERN = re.compile(r"""\s*+["']?(#|[^\s"'`<>=()/]*+/[^\s"'`<>=()]*+)["']?(?:\s*+\Z|\s++(?:then|and|or)\b)""")
"""Finds an MQTT topic filter in place of a filter's first predicate. No valid filter begins like this."""


def tree_of_text(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Tree:
    """Parse the text of a filter, in linear time.

    Raises:
        FilterError: The text is malformed or exceeds a limit. The error has the character offset.
    """
    return _FilterParser(text, limits, allows_context=False).parse(allows_rule=False)[0]


def template_of_text(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Tree:
    """Parse the text of a filter that may contain `$names`. Raises FilterError like `tree_of_text`."""
    return _FilterParser(text, limits, allows_context=True).parse(allows_rule=False)[0]


def filter_and_rule(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> tuple[Tree, int | None]:
    """Parse a subscription's filter. Return its tree, and the offset of the rule after `then` (None without a rule).

    Raises FilterError like `tree_of_text`.
    """
    everything = _EVERYTHING_THEN.match(text)
    if everything is not None:
        return tree.EVERYTHING, everything.end() + len(THEN)
    return _FilterParser(text, limits, allows_context=True).parse(allows_rule=True)


class _FilterParser(Parser[Tree]):
    connectives: ClassVar[dict[str, Any]] = {"and": tree.And, "or": tree.Or, "not": tree.Not}
    blames_operand = True

    def __init__(self, text: str, limits: FilterLimits, *, allows_context: bool) -> None:
        Parser.__init__(self, _TRUE if text.strip() == "*" else tokens_of(text, limits), limits)
        self._allows_context = allows_context
        self._text = text

    def parse(self, *, allows_rule: bool) -> tuple[Tree, int | None]:
        if self.kind == "end":
            raise self.error("an empty filter")
        try:
            found = self._chain(0)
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

    def _is_then(self, at: int) -> bool:
        kind, value, _ = self.tokens[at]
        return kind == "name" and str(value).lower() == THEN

    def _predicate(self, depth: int) -> Tree:
        kind, value, position = self.tokens[self.at]
        if kind == "name" or kind == "quoted":
            self._count_predicate(position)
            self.at += 1
            return self._on_attribute(str(value))
        if kind in BUILTINS:
            return self._builtin()
        if kind == "(":
            inside = self._parenthesised(depth)
            if self.kind != "is":
                return inside
            if self._accept_is_not_true():
                return tree.IsNotTrue(inside)
            self.at += 1
            raise self.error("only 'is not true' can follow parentheses")
        if kind not in ("literal", "context"):
            raise self.error("expected a predicate", found=True)
        if value is True and (self.following_kind in ("end", "and", "or", ")") or self._is_then(self.at + 1)):
            self.at += 1
            return tree.EVERYTHING
        raise self.error("the attribute must be on the left of the operator, and the value on the right")

    def _on_attribute(self, attribute: str) -> Tree:
        kind, _, _ = self.tokens[self.at]
        if kind in tree.COMPARISONS:
            self.at += 1
            value = self._argument()
            if isinstance(value, (bool, ContextName)):
                return predicate_at(self.tokens[self.at - 1][POSITION], tree.Comparison, attribute, kind, value)
            return tree.Comparison(attribute, kind, value)  # the lexer has validated the name and the value
        if self.operator not in TESTS:
            raise self.error(f"expected an operator after {attribute!r} (a bool is compared: == true)", found=True)
        negated, predicate = self._test(attribute)
        return tree.Not(predicate) if negated else predicate

    def _argument(self) -> Scalar | ContextName:
        kind, value, _ = self.tokens[self.at]
        if kind == "literal" or (kind == "context" and self._allows_context):
            self.at += 1
            return value if kind == "literal" else ContextName(str(value))
        if kind == "context":
            raise self.error(f"${value:.40} has no value here: only a client's own subscriptions have a context")
        if kind == "name" and str(value).lower() in ("nan", "inf", "infinity"):
            raise self.error("NaN and infinities are refused")
        if kind in ("name", "quoted"):
            raise self.error(
                "an attribute is compared with a value, not with another attribute (put strings in quotes)"
            )
        if kind == "null":
            raise self.error("null cannot be compared; ask for it with 'is null'")
        raise self.error("expected a value", found=True)
