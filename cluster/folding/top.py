"""`top`, `by`, `within`, `distinct`: gives a reading when it becomes one of the first k of a window.

Each reading is given once: on arrival, or later, when better ones have left the window. Of equal ones the newer comes
first. With `distinct` each value of an attribute has one place, by its best reading.

A row keeps only the readings that can still be among the first k. Newer readings leave the window later; so a reading
is removed once k newer ones rank at least as high. With `distinct` these must have k different values, and one newer
reading with the same value is enough. Of n readings in random order about k(1 + ln(n/k)) are kept.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import Any

import msgspec

from cluster.folding.compiled import RowMemory
from cluster.folding.keys import Key, key_of_values
from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, Told, overflow, size_of
from cluster.folding.windows import NEVER
from cluster.language.context import Context
from cluster.language.tree import INTEGER_LOWEST


class Candidate(msgspec.Struct, array_like=True):
    """A reading that can be among the first k.

    score: lower comes first. name: the value of `distinct`. outranked: how many newer ones rank at least as high, where
    each reading is a name of its own; else `outranked_by` has their names.
    """

    score: int | float
    time_us: int
    arrival: Arrival
    given: bool = False
    outranked: int = 0
    name: Key = b""
    outranked_by: set[Key] = msgspec.field(default_factory=set)


_score = attrgetter("score")


class TopRow(FoldRow, array_like=True, tag=13):
    """candidates: the best first. bytes: what their readings take."""

    candidates: list[Candidate] = msgspec.field(default_factory=list)
    bytes: int = 0


class TopRule(Rule):
    """Tells "reading", with its rank."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.top is not None
        assert query.by is not None
        assert query.within is not None
        self._top, self._within_us, self._most = query.top, query.within, limits.parts
        self._distinct = query.distinct
        self._sign = -1 if query.descending else 1
        self._memory = RowMemory(most=limits.parts, context=context)
        self._by = self._memory.compile(query.by)

    def new(self, at_us: int) -> TopRow:
        """Return the row of a new key."""
        return TopRow(time_us=at_us)

    def take(self, row: TopRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading; one without a number to rank it by, or without a name, does not compete."""
        value = self._by(attributes, [])
        if type(value) is not int and type(value) is not float:
            return []
        score = self._sign * value
        new = Candidate(score if score >= INTEGER_LOWEST else float(score), at_us, arrival)  # msgpack has no lower int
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
        if len(candidates) > self._most:
            raise overflow("readings compete for a place", self._most)
        row.bytes += size_of(arrival)
        row.due_us = min(row.due_us, at_us + self._within_us)
        return self._judge(row, at_us) if place < self._top or self._distinct is not None else []

    def _remains(self, one: Candidate, new: Candidate) -> bool:
        """Note that a newer reading ranks at least as high; return whether `one` can still be among the first."""
        if self._distinct is None:
            one.outranked += 1
            return one.outranked < self._top
        if one.name == new.name:
            return False
        one.outranked_by.add(new.name)
        return len(one.outranked_by) < self._top

    def fire(self, row: TopRow, at_us: int) -> list[Told]:
        """Remove what has left the window; who follows may be among the first now."""
        begin = at_us - self._within_us
        left = [one for one in row.candidates if one.time_us > begin]
        told: list[Told] = []
        if len(left) < len(row.candidates):
            row.candidates = left
            row.bytes = sum(size_of(one.arrival) for one in left)
            told = self._judge(row, at_us)
        row.due_us = min((one.time_us for one in left), default=NEVER - self._within_us) + self._within_us
        return told

    def _judge(self, row: TopRow, at_us: int) -> list[Told]:
        """Give those of the first k that were not given yet."""
        told = []
        for rank, one in enumerate(self._first(row), 1):
            if not one.given:
                one.given = True
                told.append(Told("reading", at_us, one.arrival, rank=rank))
        return told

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
        """Tell whether the window is empty."""
        return not row.candidates

    def describe(self, row: TopRow, now_us: int) -> str:
        """Say how many compete."""
        return f"it is not among the first {self._top}; {len(row.candidates)} readings can still be"

    def size(self, row: TopRow) -> int:
        """Return about how many bytes the row takes."""
        return ROW_SIZE + row.bytes + 150 * len(row.candidates)

    def current(self, row: TopRow) -> list[Told]:
        """Return the first k, in order."""
        return [Told("reading", row.time_us, one.arrival, rank=rank) for rank, one in enumerate(self._first(row), 1)]
