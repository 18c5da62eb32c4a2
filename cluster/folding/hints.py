"""Finds rule expressions that can never be true, such as `temp - last(temp) > 5`.

The broker accepts such a rule, and returns the hint as a warning. The analysis is incomplete but never wrong. It writes
each comparison as a linear combination, and uses what is known about functions that include the current reading:
`last(x)` equals x, `max(x)` is at least x, and `min(x)` is at most x.
"""

from __future__ import annotations

import math
from fractions import Fraction

from cluster.folding import expression
from cluster.folding.expression import (
    Absolute,
    Aggregate,
    AllOf,
    AnyOf,
    Arithmetic,
    Compared,
    ConditionNode,
    Constant,
    HowMany,
    LastValue,
    PresentValue,
    ValueNode,
)
from cluster.folding.printer import expression_text
from cluster.folding.query import Query
from cluster.language.printer import name_text

Linear = dict[ValueNode | None, Fraction]
"""The nonzero coefficients of a linear combination, by term. The constant is stored under None."""
_FLIPPED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "==": "==", "!=": "!="}


def never_true(query: Query) -> str:
    """Return a hint if one of a rule's expressions, or one alternative of it, can never be true. Otherwise ""."""
    for condition in (query.when, query.until, query.only, query.urgent):
        if condition is not None and (hint := _hint(condition)):
            return hint
    return ""


def _hint(node: ConditionNode) -> str:
    if isinstance(node, AllOf | AnyOf):
        hint = next(filter(None, map(_hint, node.operands)), "")
        if not hint and isinstance(node, AllOf) and _contradicts(node):
            return f"{expression_text(node)} is never true: its comparisons contradict each other"
        return hint
    if not isinstance(node, Compared) or _is_possible(node):
        return ""
    hint = f"{expression_text(node)} is never true"
    for one in expression.walk(node):
        if (name := _follows(one)) in _current_names(node):
            assert isinstance(one, LastValue | Aggregate)
            advice = f"includes the current reading; previous({name_text(name)}) is the value before it"
            return f"{hint}: {expression_text(one)} {advice}"
    return hint


def _follows(node: object) -> str:
    """Return the attribute of `last(x)`, `min(x)` or `max(x)`, with or without a window; "" for any other node."""
    if isinstance(node, LastValue):
        return node.name
    if isinstance(node, Aggregate) and node.function in ("last", "min", "max"):
        return node.operand.name if isinstance(node.operand, PresentValue) else ""
    return ""


def _current_names(node: expression.Node) -> set[str]:
    """Return the attributes that a comparison needs from the current reading.

    If one of them is missing, the comparison evaluates to unknown.
    """
    if isinstance(node, PresentValue):
        return {node.name}
    if isinstance(node, Compared | Arithmetic | Absolute):
        return {name for child in expression.children(node) for name in _current_names(child)}
    return set()


def _difference(node: Compared) -> Linear:
    return _linear(Arithmetic("-", node.left, node.right), _current_names(node))


def _linear(node: ValueNode, current: set[str]) -> Linear:
    if isinstance(node, Constant) and isinstance(node.value, int | float) and not isinstance(node.value, bool):
        return _sum({}, {None: Fraction(1)}, Fraction(node.value))
    if (name := _follows(node)) in current:
        if isinstance(node, Aggregate) and node.function != "last":
            # The term `node` now stands for the distance from the current value to the extreme, which is not negative.
            return {PresentValue(name): Fraction(1), node: Fraction(1 if node.function == "max" else -1)}
        return {PresentValue(name): Fraction(1)}
    if isinstance(node, Absolute) and not _linear(node.operand, current):
        return {}
    if isinstance(node, Arithmetic):
        left, right = _linear(node.left, current), _linear(node.right, current)
        if node.operator in "+-":
            return _sum(left, right, Fraction(1 if node.operator == "+" else -1))
        if node.operator == "/" and (not left or left == right):
            return {None: Fraction(1)} if left else {}
        if right.keys() == {None}:
            return _sum({}, left, right[None] if node.operator == "*" else 1 / right[None])
        if node.operator == "*" and left.keys() <= {None}:
            return _sum({}, right, left.get(None, Fraction(0)))
    return {node: Fraction(1)}


def _sum(one: Linear, other: Linear, factor: Fraction) -> Linear:
    total = {term: one.get(term, 0) + factor * other.get(term, 0) for term in one | other}
    return {term: coefficient for term, coefficient in total.items() if coefficient}


def _is_possible(node: Compared) -> bool:
    if isinstance(node.left, Constant) and isinstance(node.right, Constant):
        return True  # no reader expects such a comparison to depend on the readings
    terms, current = _difference(node), _current_names(node)
    lowest: Fraction | float = terms.pop(None, Fraction(0))
    highest = lowest
    for term, coefficient in terms.items():
        is_count = isinstance(term, HowMany) or (isinstance(term, Aggregate) and term.function in ("count", "increase"))
        may_be_negative = not (is_count or isinstance(term, Absolute) or _follows(term) in current)
        if coefficient > 0 or may_be_negative:
            highest = math.inf
        if coefficient < 0 or may_be_negative:
            lowest = -math.inf
    return {
        ">": highest > 0,
        ">=": highest >= 0,
        "<": lowest < 0,
        "<=": lowest <= 0,
        "==": lowest <= 0 <= highest,
        "!=": not lowest == highest == 0,
    }[node.operator]


def _contradicts(node: AllOf) -> bool:
    """Return whether a conjunction bounds one value from above and below so that no number fits."""
    lower: dict[ValueNode, tuple[float, bool]] = {}  # the bound, and whether it is strict
    upper: dict[ValueNode, tuple[float, bool]] = {}  # the negated bound, and whether it is strict
    for one in node.operands:
        if not isinstance(one, Compared):
            continue
        term, operator, bound = one.left, one.operator, one.right
        if isinstance(term, Constant):
            term, operator, bound = bound, _FLIPPED[operator], term
        if not isinstance(bound, Constant) or isinstance(bound.value, str | bool):
            continue
        if operator in (">", ">=", "=="):
            lower[term] = max(lower.get(term, (-math.inf, False)), (bound.value, operator == ">"))
        if operator in ("<", "<=", "=="):
            upper[term] = max(upper.get(term, (-math.inf, False)), (-bound.value, operator == "<"))
    return any(
        (lower[term][0], lower[term][1] or upper[term][1]) > (-upper[term][0], False) for term in lower.keys() & upper
    )
