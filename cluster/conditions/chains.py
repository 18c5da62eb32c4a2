"""Validates named rules (conditions) that consume each other's results. A cycle would loop forever and is rejected."""

from collections.abc import Mapping

from cluster.errors import RefusedError
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.text import tree_of_text
from cluster.language.tree import Comparison, Membership, walk
from cluster.messages import Definition
from cluster.wire.results import NAME_ATTRIBUTE


def check_sources(definition: Definition, known: Mapping[str, Definition]) -> None:
    """Validate the dependencies of a named rule (condition).

    Its `of` list names the other conditions whose results it consumes.

    Raises:
        RefusedError: `of` forms a cycle or names an unknown condition, or the filter selects a condition without `of`.
    """
    circle = _cycle(definition, known)
    if circle:
        raise RefusedError(f"conditions cannot depend on each other in a cycle: {' of '.join(circle)}", code="circle")
    for name in definition.of:
        if name not in known:
            raise RefusedError(f"'of' names {name!r}, and there is no such condition", code="unknown")
    for name in () if definition.of else _asked_for(definition.filter):
        if name in known:
            reason = f"only a condition that is defined with of={name!r} gets the results of {name!r}"
            raise RefusedError(reason, code="of")


def _cycle(definition: Definition, known: Mapping[str, Definition]) -> list[str]:
    """Return the conditions that form a dependency cycle with `definition`, or [] if there is none."""
    paths = [[definition.name, source] for source in definition.of]
    seen = set()
    while paths:
        path = paths.pop()
        last = path[-1]
        if last == definition.name:
            return path
        if last in known and last not in seen:
            seen.add(last)
            paths += [[*path, source] for source in known[last].of]
    return []


def _asked_for(filter: str) -> list[str]:
    """Return the condition names that a filter tests for with `condition == ...` or `condition in (...)`."""
    values: list[object] = []
    for node, _ in walk(tree_of_text(filter, WIDEST_LIMITS)):
        if isinstance(node, Comparison) and (node.attribute, node.operator) == (NAME_ATTRIBUTE, "=="):
            values.append(node.value)
        elif isinstance(node, Membership) and node.attribute == NAME_ATTRIBUTE:
            values += node.values
    return [one for one in values if isinstance(one, str)]
