"""A filter as a box: one closed interval for each attribute that it bounds."""

import math
from typing import Any

from bench.workloads import Conditions

Box = dict[str, tuple[Any, Any]]
"""The lowest and the highest value by attribute: two numbers, or two strings."""


def bounding_box(conditions: Conditions) -> Box:
    """Return the bounding box of a filter: the range of values that it allows for each attribute.

    Conditions that are not an interval are left out, so the box contains every match.
    """
    box: Box = {}
    for attribute, operator, operand, second in conditions:
        if operator == "==":
            box[attribute] = operand, operand
        elif operator == "between":
            box[attribute] = operand, second
        elif operator == "inside":
            box[attribute] = _above(operand), _below(second)
        elif operator in ("<", "<="):
            box[attribute] = -math.inf, _below(operand) if operator == "<" else operand
        elif operator in (">", ">="):
            box[attribute] = _above(operand) if operator == ">" else operand, math.inf
    return box


def _above(bound: float | str) -> float:
    return math.nextafter(float(bound), math.inf)


def _below(bound: float | str) -> float:
    return math.nextafter(float(bound), -math.inf)
