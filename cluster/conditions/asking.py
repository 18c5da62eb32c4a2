"""Whether a subscriber's filter asks for a condition's result, or only happens to match its attributes."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from cluster.errors import FilterError
from cluster.language.context import NEVER_TRUE
from cluster.language.evaluate import evaluate
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.tree import And, Or, Tree
from cluster.wire.results import NAME_ATTRIBUTE


@lru_cache(maxsize=1024)
def accepted_tree(spelling: str) -> Tree:
    """Return the tree of a filter that a connection point has accepted."""
    try:
        return read_filter(spelling, WIDEST_LIMITS).tree
    except FilterError:
        return NEVER_TRUE  # the subscription was updated to a shared rule while the result was underway


def asks_for(filter: Tree, result: dict[str, Any]) -> bool:
    """Tell whether a result matches by an alternative of the filter that needs the attribute `condition`."""
    if not evaluate(filter, result):
        return False
    if isinstance(filter, And | Or):
        return any(asks_for(operand, result) for operand in filter.operands)
    return not evaluate(filter, {name: value for name, value in result.items() if name != NAME_ATTRIBUTE})
