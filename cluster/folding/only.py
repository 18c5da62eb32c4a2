"""`only`: gives each reading for which a condition holds that may look back.

While nothing was told of a key, `told(x)` has no value. A reading that has x is given then: it is what later ones are
compared with.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.folding.compiled import RowMemory
from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, Told
from cluster.folding.windows import Kept
from cluster.language.context import Context


class OnlyRow(FoldRow, array_like=True, tag=16):
    """has_told: something was given."""

    has_told: bool = False
    memory: list[Kept] = msgspec.field(default_factory=list)


class OnlyRule(Rule):
    """Tells "reading"."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.only is not None
        self._memory = RowMemory(query.only, most=limits.parts, context=context)
        self._only = self._memory.compile(query.only)
        self._told_names = self._memory.told_names

    def new(self, at_us: int) -> OnlyRow:
        """Return the row of a new key."""
        return OnlyRow(time_us=at_us, memory=self._memory.new())

    def take(self, row: OnlyRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading."""
        if self._memory.used:
            self._memory.expire(row.memory, at_us)
            self._memory.add(row.memory, attributes, at_us)
        holds = self._only(attributes, row.memory)
        if holds is None and self._told_names and not row.has_told:
            holds = all(attributes.get(name) is not None for name in self._told_names)
        if holds is not True:
            return []
        if self._memory.used:
            row.has_told = True
            self._memory.told(row.memory)
        return [Told("reading", at_us, arrival)]

    def is_empty(self, row: OnlyRow) -> bool:
        """Tell whether a new row would do as well."""
        return not self._memory.used

    def describe(self, row: OnlyRow, now_us: int) -> str:
        """Say that the reading was left out."""
        return "its condition does not hold for this reading"

    def size(self, row: OnlyRow) -> int:
        """Return about how many bytes the row takes."""
        return ROW_SIZE + self._memory.size(row.memory)
