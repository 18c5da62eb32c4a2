"""Formats a rule expression as canonical text, which parses back to the same nodes."""

from __future__ import annotations

from cluster.language.context import ContextName
from cluster.language.printer import literal_text, name_text
from cluster.language.printer import text_of as filter_text_of
from cluster.language.tree import Not
from cluster.rules.expression import (
    TESTED,
    Absolute,
    Aggregate,
    AllOf,
    AnyOf,
    Arithmetic,
    Compared,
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
    Selected,
    Tested,
)
from cluster.rules.spans import span_text

_JOIN, _COMPARE, _ADD, _MULTIPLY, _FACTOR = range(5)
"""Precedence levels, lowest first."""


def expression_text(node: Node) -> str:
    return _text(node)[0]


def _text(node: Node) -> tuple[str, int]:
    if isinstance(node, Constant):
        return literal_text(node.value), _FACTOR
    if isinstance(node, ContextName):
        return literal_text(node), _FACTOR
    if isinstance(node, PresentValue):
        return name_text(node.name), _FACTOR
    if isinstance(node, Arithmetic):
        level = _ADD if node.operator in "+-" else _MULTIPLY
        # The parser stores -x as 0 - x. A constant is excluded, because `-5` would parse back as a single constant.
        if node.operator == "-" and node.left == Constant(0) and not isinstance(node.right, Constant):
            return "-" + _inside(node.right, _FACTOR), _FACTOR
        # Operators associate to the left, so a right operand of the same precedence needs parentheses: a - (b - c).
        return f"{_inside(node.left, level)} {node.operator} {_inside(node.right, level + 1)}", level
    if isinstance(node, Compared):
        return f"{_inside(node.left, _ADD)} {node.operator} {_inside(node.right, _ADD)}", _COMPARE
    if isinstance(node, Tested):
        return f"{_inside(node.operand, _ADD)}{_tail(node, negated=False)}", _COMPARE
    if isinstance(node, Placed):
        return filter_text_of(node.predicate), _COMPARE
    if isinstance(node, Negated):
        if isinstance(node.operand, Tested):
            return f"{_inside(node.operand.operand, _ADD)}{_tail(node.operand, negated=True)}", _COMPARE
        return f"not {_inside(node.operand, _COMPARE)}", _COMPARE
    if isinstance(node, AnyOf):
        return " or ".join(expression_text(one) for one in node.operands), _JOIN
    if isinstance(node, AllOf):
        # `or` and `and` share one precedence level here, so `_inside` would not add these parentheses.
        inside = [
            f"({expression_text(one)})" if isinstance(one, AnyOf) else expression_text(one) for one in node.operands
        ]
        return " and ".join(inside) or "true", _JOIN if inside else _COMPARE
    if isinstance(node, NotTrue):
        return f"({expression_text(node.operand)}) is not true", _COMPARE
    if isinstance(node, Selected):
        return f"{expression_text(node.operand)} where {expression_text(node.condition)}", _JOIN
    return _function(node), _FACTOR


def _function(node: Absolute | Distance | LastValue | LastTold | Aggregate | HowMany) -> str:
    if isinstance(node, Absolute):
        return f"abs({expression_text(node.operand)})"
    if isinstance(node, Distance):
        place = f"{literal_text(node.to_latitude)}, {literal_text(node.to_longitude)}"
        return f"distance({name_text(node.latitude)}, {name_text(node.longitude)}, {place})"
    if isinstance(node, LastValue):
        return f"last({name_text(node.name)})"
    if isinstance(node, LastTold):
        return f"told({name_text(node.name)})"
    if isinstance(node, HowMany):
        condition = "" if node.condition is None else f", {expression_text(node.condition)}"
        return f"how_many({name_text(node.name)}{condition})"
    operand = [] if node.operand is None else [expression_text(node.operand)]
    span = [] if node.span is None else [span_text(node.span)]
    return f"{node.function}({', '.join(operand + span)})"


def _inside(node: Node, level: int) -> str:
    text, own = _text(node)
    return text if own >= level else f"({text})"


def _tail(node: Tested, *, negated: bool) -> str:
    """Format a predicate without the value that it tests, such as ` in (1, 2)`."""
    return filter_text_of(Not(node.predicate) if negated else node.predicate).removeprefix(TESTED)
