"""`at_most`, `within`: gives the first n readings of each key in each period. Periods are counted from 1970, UTC."""

from __future__ import annotations

from typing import Any

from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, Told, seconds_text
from cluster.folding.windows import NEVER
from cluster.language.context import Context


class QuotaRow(FoldRow, array_like=True, tag=14):
    """given: how many readings, in the period that ends at `due_us`."""

    given: int = 0


class QuotaRule(Rule):
    """Tells "reading"."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.at_most is not None
        assert query.within is not None
        self._at_most, self._within_us = query.at_most, query.within

    def new(self, at_us: int) -> QuotaRow:
        """Return the row of a new key."""
        return QuotaRow(time_us=at_us)

    def take(self, row: QuotaRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading."""
        if row.due_us == NEVER:
            row.given, row.due_us = 0, (at_us // self._within_us + 1) * self._within_us
        if row.given == self._at_most:
            return []
        row.given += 1
        return [Told("reading", at_us, arrival)]

    def fire(self, row: QuotaRow, at_us: int) -> list[Told]:
        """End the period."""
        row.given, row.due_us = 0, NEVER
        return []

    def is_empty(self, row: QuotaRow) -> bool:
        """Tell whether nothing was given in the present period."""
        return not row.given

    def describe(self, row: QuotaRow, now_us: int) -> str:
        """Say what was given, and when the period ends."""
        return (
            f"{row.given} of {self._at_most} were given; the next period begins in {seconds_text(row.due_us - now_us)}"
        )

    def size(self, row: QuotaRow) -> int:
        """Return about how many bytes the row takes."""
        return ROW_SIZE
