"""Conditions that take the results of others (`of`). A circle would feed itself for ever, so it is refused."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.errors import RefusedError
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.text import tree_of_text
from cluster.language.tree import Comparison, Membership, walk
from cluster.messages import Definition
from cluster.wire.results import NAME_ATTRIBUTE


def check_sources(definition: Definition, known: Mapping[str, Definition]) -> None:
    """Raise RefusedError if the definition closes a circle, names an unknown condition, or lacks a needed `of`."""
    circle = _circle(definition, known)
    if circle:
        raise RefusedError(f"conditions cannot take each other's results: {' of '.join(circle)}", code="circle")
    for name in definition.of:
        if name not in known:
            raise RefusedError(f"'of' names {name!r}, and there is no such condition", code="unknown")
    for name in () if definition.of else _asked_for(definition.filter):
        if name in known:
            reason = f"only a condition that is defined with of={name!r} gets the results of {name!r}"
            raise RefusedError(reason, code="of")


def _circle(definition: Definition, known: Mapping[str, Definition]) -> list[str]:
    """Return the names on a way along `of` from the definition back to itself; empty if there is none."""
    ways = [[definition.name, source] for source in definition.of]
    seen = set()
    while ways:
        way = ways.pop()
        last = way[-1]
        if last == definition.name:
            return way
        if last in known and last not in seen:
            seen.add(last)
            ways += [[*way, source] for source in known[last].of]
    return []


def _asked_for(filter: str) -> list[str]:
    """Return the texts with which a filter compares the attribute `condition` for equality."""
    values: list[object] = []
    for node, _ in walk(tree_of_text(filter, WIDEST_LIMITS)):
        if isinstance(node, Comparison) and (node.attribute, node.operator) == (NAME_ATTRIBUTE, "=="):
            values.append(node.value)
        elif isinstance(node, Membership) and node.attribute == NAME_ATTRIBUTE:
            values += node.values
    return [one for one in values if isinstance(one, str)]
