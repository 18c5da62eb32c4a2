"""Statistical Group Index Matching (Hassan, Song and Huh 2009, section 5.2), vectorised with numpy.

The n filters of one event type are sorted by their first bound and cut into floor(1 + log2 n) groups. Each group is
sorted by the second bound and cut again by the same rule. A publication enters the groups whose loosest bound it
passes. The filters in those groups are verified one predicate at a time, as in the paper's figure 5.

Where the paper is silent or ambiguous:

* Its text enters a group if the value is inside the group's range of bounds. That loses matches, so this follows the
  pseudocode ("may contain").
* It groups by two predicates. Further predicates are only verified.
* It defines no grouping for `x < m or x > M`. Here a group is entered if either of its two bounds is passed.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from bench.workloads import Conditions, text

Rows = npt.NDArray[np.int64]
Values = npt.NDArray[np.float64]
Predicate = tuple[int, float]
"""A greater-than comparison, stored as (index of the value, bound).

It holds if `values[index] > bound`. Each value is an attribute or its negation, so `x < 5` is stored as `-x > -5`.
"""

_PADDING = -1


class Sgim:
    """Matches publications against filters, which are numbered from 0."""

    def __init__(self, filters: list[Conditions]) -> None:
        """Group the filters. Raises ValueError for a filter whose form the SGIM algorithm does not support."""
        self.counts = {"groups": 0, "predicates": 0}
        """Group bounds tested and predicates evaluated, over all calls of `match`."""
        self._terms: dict[tuple[str, int], int] = {}
        types: defaultdict[tuple[int, int, bool], dict[int, list[Predicate]]] = defaultdict(dict)
        for subscription, conditions in enumerate(filters):
            predicates = [
                (self._terms.setdefault((attribute, sign), len(self._terms)), sign * bound)
                for attribute, sign, bound in _comparisons(conditions)
            ]
            types[predicates[0][0], predicates[1][0], conditions[0][1] == "outside"][subscription] = predicates
        signs = [sign for _, sign in self._terms]
        self._types = [_EventType(members, signs, either=either) for (_, _, either), members in types.items()]

    def match(self, publication: dict[str, Any]) -> Rows:
        """Return the matching subscriptions, in no particular order."""
        values = self._values(publication)
        return np.concatenate([np.empty(0, np.int64), *(one.match(values, self.counts) for one in self._types)])

    def naive_predicates(self, publication: dict[str, Any]) -> int:
        """Return the cost of the paper's baseline, which evaluates each filter until its result is known."""
        values, counts = self._values(publication), {"predicates": 0}
        for one in self._types:
            one.verify(np.arange(len(one.subscriptions)), values, counts)
        return counts["predicates"]

    def _values(self, publication: dict[str, Any]) -> Values:
        return np.array([sign * publication.get(attribute, math.nan) for attribute, sign in self._terms])


class _EventType:
    """A group of similar filters that are indexed together.

    Their first two predicates compare the same attributes in the same direction (< or >).
    """

    def __init__(self, members: dict[int, list[Predicate]], signs: list[int], *, either: bool) -> None:
        self._either = either
        shape = max(map(len, members.values())), len(members)
        terms, bounds = np.full(shape, _PADDING), np.zeros(shape)
        for row, predicates in enumerate(members.values()):
            terms[: len(predicates), row], bounds[: len(predicates), row] = zip(*predicates, strict=True)
        self._first, self._second = terms[:2, 0].tolist()
        outer = _groups(np.arange(len(members)), signs[self._first] * bounds[0])
        nested = [_groups(rows, signs[self._second] * bounds[1]) for rows in outer]
        inner = [rows for groups in nested for rows in groups]
        self._outer_bounds = np.array([bounds[0, rows].min() for rows in outer])
        self._inner_bounds = np.array([bounds[1, rows].min() for rows in inner])
        self._outer_sizes = np.array([len(groups) for groups in nested])
        self._inner_sizes = np.array([len(rows) for rows in inner])
        order = np.concatenate(inner)
        self.subscriptions: Rows = np.array(list(members))[order]
        self._terms, self._bounds = terms.take(order, axis=1), bounds.take(order, axis=1)

    def match(self, values: Values, counts: dict[str, int]) -> Rows:
        first = (values[self._first] > self._outer_bounds).repeat(self._outer_sizes)
        second = values[self._second] > self._inner_bounds
        # Count a test of an inner group's bound only if the outer group's bound did not decide the result.
        counts["groups"] += len(self._outer_bounds) + int(np.count_nonzero(first != self._either))
        entered = first | second if self._either else first & second
        return self.subscriptions[self.verify(np.flatnonzero(entered.repeat(self._inner_sizes)), values, counts)]

    def verify(self, rows: Rows, values: Values, counts: dict[str, int]) -> Rows:
        """Evaluate the candidate filters in `rows` against a publication's `values`, and return those that match."""
        matched = []
        for terms, bounds in zip(self._terms, self._bounds, strict=True):
            term = terms[rows]
            finished = term == _PADDING
            if finished.any():
                matched.append(rows[finished])
                rows, term = rows[~finished], term[~finished]
            counts["predicates"] += len(rows)
            holds = values[term] > bounds[rows]
            if self._either:
                matched.append(rows[holds])
            rows = rows[holds != self._either]
        return np.concatenate(matched if self._either else [*matched, rows])


def _groups(rows: Rows, keys: Values) -> list[Rows]:
    ordered = rows[np.argsort(keys[rows], kind="stable")]
    size = math.ceil(len(rows) / len(rows).bit_length())  # the bit length is floor(1 + log2 n)
    return [ordered[begin : begin + size] for begin in range(0, len(rows), size)]


def _comparisons(conditions: Conditions) -> Iterator[tuple[str, int, float]]:
    """Yield (attribute, 1, bound) for `attribute > bound`, and (attribute, -1, bound) for `attribute < bound`."""
    operators = [operator for _, operator, _, _ in conditions]
    if set(operators) != {"inside"} and operators not in (["outside"], ["<", ">"]):
        raise ValueError(f"SGIM takes only the filters of the sgim workloads, not {text(conditions)}")
    for attribute, operator, operand, second in conditions:
        sign = 1 if operator in ("inside", ">") else -1
        yield attribute, sign, float(operand)
        if operator in ("inside", "outside"):
            yield attribute, -sign, float(second)
