"""The covering forest: a matching algorithm that arranges filters in trees, from broad to narrow.

It is the algorithm of the CUPUS broker (D4.5.1, 4.4.1).

A filter covers another if every publication that matches the other matches it too. Each node covers its children and
has one parent, and no sibling covers another. A publication that fails a node skips the node's subtree.

The forest is built incrementally, as in the paper. Equal filters share a node, which the paper leaves open. Filters are
conjunctions of equalities and ranges.
"""

from dataclasses import dataclass, field
from typing import Any

from bench.papers.boxes import Box, bounding_box
from bench.workloads import Conditions, text


@dataclass(slots=True)
class Node:
    """One distinct filter."""

    box: Box
    subscriptions: list[int]
    children: list[Node] = field(default_factory=list)


class Forest:
    """Matches publications against filters, which are numbered from 0."""

    def __init__(self, filters: list[Conditions]) -> None:
        """Build the forest. Raises ValueError for a filter that is not one interval per attribute (a box)."""
        self.roots: list[Node] = []
        self.counts = {"nodes": 0, "predicates": 0}
        """Nodes visited and predicates evaluated, over all calls of `match`."""
        for subscription, conditions in enumerate(filters):
            box = bounding_box(conditions)
            if len(box) != len(conditions):
                raise ValueError(f"the forest takes only equalities and ranges, not {text(conditions)}")
            self._add(subscription, box)

    def _add(self, subscription: int, box: Box) -> None:
        siblings = self.roots
        while parent := next((node for node in siblings if covers(node.box, box)), None):
            if parent.box == box:
                parent.subscriptions.append(subscription)
                return
            siblings = parent.children
        new = Node(box, [subscription])
        others: list[Node] = []
        for node in siblings:
            (new.children if covers(box, node.box) else others).append(node)
        siblings[:] = [*others, new]

    def match(self, publication: dict[str, Any]) -> list[int]:
        """Return the matching subscriptions, in no particular order."""
        found: list[int] = []
        predicates = 0
        visited = list(self.roots)
        for node in visited:  # grows during the loop
            for attribute, (low, high) in node.box.items():
                predicates += 1
                value = publication.get(attribute)
                if value is None or not low <= value <= high:
                    break
            else:
                found += node.subscriptions
                visited += node.children
        self.counts["nodes"] += len(visited)
        self.counts["predicates"] += predicates
        return found


def covers(wide: Box, narrow: Box) -> bool:
    """Return whether every publication in `narrow` is in `wide`."""
    for attribute, (low, high) in wide.items():
        inner = narrow.get(attribute)
        if inner is None or inner[0] < low or high < inner[1]:
            return False
    return True
