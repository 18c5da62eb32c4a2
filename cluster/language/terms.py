"""Terms: the computed values of a filter, which its predicates test like attributes.

A term's name is `tree.TERM` followed by its canonical text. Normalisation, covering and the encoding therefore need not
know about expressions, and filters that differ only in the constant share a term. With brackets for a term:

    temp - setpoint > 2     [temp - setpoint] > 2
    temp > setpoint         [temp > setpoint] == true     a difference would round large integers, and fail for strings
    any(cells) < 3          [any(cells) < 3] == true      two tests of one list may hold for different elements

A term whose value is unknown counts as absent. A term is always computed, so a publisher cannot forge it with an
attribute of the same name.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import islice
from typing import Any

from msgspec.structs import astuple, replace

from cluster.errors import FilterError
from cluster.language import expression, tree
from cluster.language.compiler import Compiler
from cluster.language.expression import (
    TESTED,
    Absolute,
    Arithmetic,
    Compared,
    ConditionNode,
    Constant,
    Element,
    Lowered,
    Negated,
    Node,
    PresentValue,
    Quantified,
    Tested,
    ValueNode,
    children,
    walk,
)
from cluster.language.lexer import PLAIN_NAME, tokens_of
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NUMBER, STRING
from cluster.language.parser import Parser
from cluster.language.predicates import kind_of
from cluster.language.printer import expression_text
from cluster.language.tree import TERM, Comparison, Predicate, Scalar, Tree, is_term
from cluster.language.variables import ContextName, bound_predicate, predicate_of

MAX_VALUES = 64
"""Maximum number of attributes, literals and functions in one comparison of a filter."""

_COMPILER = Compiler({})
_WORDS = re.compile(r"(?!(?:true|false)\Z)[a-z_][\w.]*(?:[-/][\w.]+)*", re.IGNORECASE)
_DATE = re.compile(r"\d+([-/])\d+\1\d+")
_NOT_FINITE = re.compile(r"-?(?:nan|inf|infinity)", re.IGNORECASE)


class Term:
    """A parsed and compiled term."""

    __slots__ = ("_evaluator", "is_condition", "names", "node", "operations", "path")

    def __init__(self, node: Node) -> None:
        self.node = node
        self.names = frozenset(one.name for one in walk(node) if isinstance(one, PresentValue))
        """The single attributes that the term reads. It is unknown if one is absent or null."""
        self.path = node.element.path if isinstance(node, Quantified) else None
        self.is_condition = isinstance(node, ConditionNode)
        self.operations = expression.operations(node)
        self._evaluator = _COMPILER.compile(node)

    def compute(self, attributes: Mapping[str, object]) -> Any:
        """Return the term's value for a publication, or None if it is unknown."""
        return self._evaluator(attributes, None)


@lru_cache(4096)
def term_of(name: str) -> Term:
    """Return the term with this name. Raises FilterError if the name is not that of a term."""
    parser: Parser[ConditionNode] = Parser(tokens_of(name.removeprefix(TERM), WIDEST_LIMITS), WIDEST_LIMITS)
    node = parser.condition_or_value()
    is_computed = isinstance(node, Arithmetic | Absolute | Lowered | Compared | Quantified)
    if parser.kind != "end" or not is_computed or expression.free_elements(node):
        raise FilterError(f"{name!r:.60} is not a computed value")
    return Term(node)


def tested_term(predicate: Predicate) -> str:
    """Return the name of the term that a predicate tests, or "" if it tests attributes."""
    name = getattr(predicate, "attribute", "")
    return name if name < "\1" and is_term(name) else ""


def inputs_of(names: Iterable[str]) -> frozenset[str]:
    """Replace each term among the names by the attributes that it reads. A list appears as its path, with `*`."""
    inputs = set(names)
    for name in list(filter(is_term, inputs)):
        term = term_of(name)
        inputs.remove(name)
        inputs.update(term.names, [term.path] if term.path else ())
    return frozenset(inputs)


def tree_of_condition(node: ConditionNode) -> Tree:
    """Convert a comparison or test to a filter's predicate, with a term if it needs one. Raises FilterError."""
    if isinstance(node, Negated):
        return tree.Not(tree_of_condition(node.operand))
    if isinstance(node, Tested) and isinstance(node.operand, PresentValue):
        return replace(node.predicate, attribute=node.operand.name)
    if next(islice(walk(node), 2 * MAX_VALUES + 1, None), None):  # n values need n - 1 operators and a Quantified
        raise FilterError(f"more than {MAX_VALUES} values in one expression", limit=MAX_VALUES)
    if not any(isinstance(one, PresentValue | Element) for one in walk(node)):
        raise FilterError("a comparison needs an attribute (a name goes in backticks, not in quotes)")
    node = expression.rewritten(node, _simplified)
    match node:
        case Compared(operator, left, Constant(value) | (ContextName() as value)):
            return _applied(predicate_of(Comparison, TESTED, operator, value), left)
        case Tested(operand, predicate):
            return _applied(predicate, operand)
        case Compared(operator, left, right) | Quantified(_, Compared(operator, left, right)):
            written = expression_text(right)
            if mistaken_literal(left, operator, written):
                written = PLAIN_NAME.sub(r"`\g<0>`", written)
            return Comparison(f"{TERM}{expression_text(left)} {operator} {written}", "==", True)
    return Comparison(TERM + expression_text(node), "==", True)


def condition_of(predicate: Predicate) -> Compared | Tested:
    """Return the comparison or test that a predicate on a term stands for, without its Quantified."""
    node: Any = term_of(tested_term(predicate)).node
    if isinstance(node, Compared | Quantified):
        return node.condition if isinstance(node, Quantified) else node
    return Tested(node, replace(predicate, attribute=TESTED))


def bound_term(predicate: Predicate, context: Mapping[str, Scalar]) -> Tree | None:
    """Substitute `$name` variables into a predicate on a term, like `bound_predicate`."""
    node = condition_of(predicate)
    names = [one.name for one in walk(node) if isinstance(one, ContextName)]
    if not all(name in context for name in names):
        return None
    node = expression.rewritten(node, lambda one: Constant(context[one.name]) if type(one) is ContextName else one)
    try:
        if isinstance(node, Compared):
            return tree_of_condition(expression.compared(node.operator, node.left, node.right))
        test = bound_predicate(node.predicate, context)
        return None if test is None else tree_of_condition(expression.with_test(node.operand, test))
    except FilterError as error:
        given = "".join(f" (${name} = {context[name]!r:.40})" for name in dict.fromkeys(names))
        raise FilterError(error.reason + given, limit=error.limit) from error


def mistaken_literal(left: ValueNode, operator: str, right: str) -> str:
    """Return why the text of a comparison's right side looks like a mistyped literal, as in `state == on`, or ""."""
    if right.lower() == "then":
        return f"expected a value before 'then'; for an attribute of that name, write `{right}`"
    if _NOT_FINITE.fullmatch(right):
        return "NaN and infinities are refused"
    if _DATE.fullmatch(right):
        return f'put a date in quotes, as in "{right:.40}"; for arithmetic, put spaces around the operators'
    if operator in ("==", "!=") and isinstance(left, PresentValue | Lowered | Element) and _WORDS.fullmatch(right):
        return f'put strings in quotes, as in "{right:.40}"; to compare with another attribute, write `{right:.40}`'
    return ""


def kind_of_value(node: Node) -> int:
    """Return the only type that a computed value can have."""
    return STRING if isinstance(node, Lowered) else NUMBER


def _simplified(node: Node) -> Node:
    """Compute what is constant and move it to the right, so that the index can use it."""
    operands: Any = children(node)
    if isinstance(node, Arithmetic | Absolute):
        operands = [expression.numeric(one) for one in operands]
    if isinstance(node, Arithmetic | Absolute | Lowered) and all(isinstance(one, Constant) for one in operands):
        value = _COMPILER.compile(node)({}, None)
        return node if value is None else Constant(value)
    match node:
        case Compared(operator, Constant() | ContextName() as left, right):
            return Compared(expression.FLIPPED[operator], right, left)
        case Arithmetic("-", Constant(float(0.0)), right):  # it would be printed as -x, which keeps an integer exact
            return Arithmetic("*", Constant(-1.0), right)
    return node


def _applied(predicate: Predicate, operand: ValueNode) -> Predicate:
    if isinstance(operand, PresentValue):
        return replace(predicate, attribute=operand.name)
    text, kind = expression_text(operand), kind_of_value(operand)
    values = predicate.values if isinstance(predicate, tree.Membership) else astuple(predicate)[-1:]
    for value in () if isinstance(predicate, tree.KindTest) else values:
        if not isinstance(value, ContextName) and kind_of(value) != kind:
            raise FilterError(f"{text:.60} is {'text' if kind == STRING else 'a number'}, but {value!r:.40} is not")
    return replace(predicate, attribute=TERM + text)
