"""The `top` rule (with `by`, `within` and `distinct`): emits a reading when it enters the top k of a sliding window.

A reading is emitted at most once: on arrival, or later when better readings expire. Ties go to the newer reading. With
`distinct`, only the best reading for each value of an attribute is ranked.

Only readings that can still reach the top k are stored. Newer readings expire later, so a reading is dropped once k
newer ones rank at least as high. With `distinct`, those must have k different values, or one of them the same value.
For n readings in random order, about k(1 + ln(n/k)) are stored.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import Any

import msgspec

from cluster.folding.compiled import RowMemory
from cluster.folding.keys import Key, key_of_values
from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, RuleResult, overflow, size_of
from cluster.folding.windows import NEVER
from cluster.language.context import Context
from cluster.language.tree import INTEGER_LOWEST


class Candidate(msgspec.Struct, array_like=True):
    """A stored reading that can still reach the top k."""

    score: int | float
    """The sort key. Lower scores rank higher."""
    time_us: int
    arrival: Arrival
    given: bool = False
    outranked: int = 0
    """The number of newer readings that rank at least as high as this one. Unused with the `distinct` option."""
    name: Key = b""
    """With `distinct station`, for example, this reading's station, encoded as bytes."""
    outranked_by: set[Key] = msgspec.field(default_factory=set)
    """With `distinct station`, for example, the stations that have a newer reading ranked at least this high."""


_score = attrgetter("score")


class TopRow(FoldRow, array_like=True, tag=13):
    """The per-key state of a `top` rule: the candidates, best first, and the estimated size of their readings."""

    candidates: list[Candidate] = msgspec.field(default_factory=list)
    bytes: int = 0


class TopRule(Rule):
    """Emits a "reading" result, with its rank, when a reading enters the top k."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.top is not None
        assert query.by is not None
        assert query.within is not None
        self._top, self._within_us, self._limit = query.top, query.within, limits.parts
        self._distinct = query.distinct
        self._sign = -1 if query.descending else 1
        self._memory = RowMemory(limit=limits.parts, context=context)
        self._by = self._memory.compile(query.by)

    def new(self, at_us: int) -> TopRow:
        return TopRow(time_us=at_us)

    def take(self, row: TopRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        """Rank a reading. It is ignored if its score is not a number, or if it lacks the `distinct` attribute."""
        value = self._by(attributes, [])
        if type(value) is not int and type(value) is not float:
            return []
        score = self._sign * value
        # msgpack cannot encode lower integers
        new = Candidate(score if score >= INTEGER_LOWEST else float(score), at_us, arrival)
        if self._distinct is not None:
            named = attributes.get(self._distinct)
            if named is None:
                return []
            new.name = key_of_values((named,))
        candidates = row.candidates
        place = bisect_left(candidates, new.score, key=_score)
        if place < len(candidates):
            kept = [one for one in candidates[place:] if self._remains(one, new)]
            if len(kept) < len(candidates) - place:
                row.bytes -= sum(size_of(one.arrival) for one in candidates[place:]) - sum(
                    size_of(one.arrival) for one in kept
                )
            candidates[place:] = [new, *kept]
        else:
            candidates.append(new)
        if len(candidates) > self._limit:
            raise overflow("readings compete for a place", self._limit)
        row.bytes += size_of(arrival)
        row.due_us = min(row.due_us, at_us + self._within_us)
        return self._emit_new(row, at_us) if place < self._top or self._distinct is not None else []

    def _remains(self, one: Candidate, new: Candidate) -> bool:
        """Note that a `new` reading ties or beats the stored reading `one`. Return whether `one` can still be top k."""
        if self._distinct is None:
            one.outranked += 1
            return one.outranked < self._top
        if one.name == new.name:
            return False
        one.outranked_by.add(new.name)
        return len(one.outranked_by) < self._top

    def fire(self, row: TopRow, at_us: int) -> list[RuleResult]:
        begin = at_us - self._within_us
        left = [one for one in row.candidates if one.time_us > begin]
        results: list[RuleResult] = []
        if len(left) < len(row.candidates):
            row.candidates = left
            row.bytes = sum(size_of(one.arrival) for one in left)
            results = self._emit_new(row, at_us)
        row.due_us = min((one.time_us for one in left), default=NEVER - self._within_us) + self._within_us
        return results

    def _emit_new(self, row: TopRow, at_us: int) -> list[RuleResult]:
        results = []
        for rank, one in enumerate(self._first(row), 1):
            if not one.given:
                one.given = True
                results.append(RuleResult("reading", at_us, one.arrival, rank=rank))
        return results

    def _first(self, row: TopRow) -> list[Candidate]:
        if self._distinct is None:
            return row.candidates[: self._top]
        names: set[Key] = set()
        first = []
        for one in row.candidates:
            if one.name not in names:
                names.add(one.name)
                first.append(one)
                if len(first) == self._top:
                    break
        return first

    def is_empty(self, row: TopRow) -> bool:
        return not row.candidates

    def describe(self, row: TopRow, now_us: int) -> str:
        return f"it is not among the first {self._top}; {len(row.candidates)} readings can still be"

    def size(self, row: TopRow) -> int:
        return ROW_SIZE + row.bytes + 150 * len(row.candidates)

    def current(self, row: TopRow) -> list[RuleResult]:
        return [
            RuleResult("reading", row.time_us, one.arrival, rank=rank) for rank, one in enumerate(self._first(row), 1)
        ]
