"""Holds a rule's state for each key (its *row*), charges the rows to a memory budget, and logs their changes.

The table has no clock. Its callers, `fold.py` and `event_time.py`, decide at which time a reading or timer applies.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from cluster.folding.condition import ConditionRow
from cluster.folding.keys import Key
from cluster.folding.only import OnlyRow
from cluster.folding.periods import PeriodRow
from cluster.folding.quota import QuotaRow
from cluster.folding.report import ReportRow, RunningReportRow
from cluster.folding.rows import Arrival, FoldBudget, FoldLimits, Rule, RuleResult
from cluster.folding.silence import SilenceRow, WatchedRow
from cluster.folding.skips import REASONS, Skips
from cluster.folding.top import TopRow

AnyRow = ConditionRow | SilenceRow | WatchedRow | TopRow | QuotaRow | PeriodRow | OnlyRow | ReportRow | RunningReportRow

RowStep = tuple[int, Arrival | None]
"""One input to a key's state, for replay: its time, and the reading or None for a timer."""


@dataclass(slots=True)
class FoldChanges:
    """The changes to a rule's state since it was last persisted."""

    rows: dict[Key, list[RowStep] | None]
    """The readings and timers applied to each changed key, or None if its state must be rewritten or deleted whole."""
    waiting: dict[Arrival, int | None]
    """The timestamp of each reading added to the reorder buffer, or None for a reading removed from it."""
    clocks: dict[Key, None] = field(default_factory=dict)
    """The keys whose event-time clock has changed or was deleted."""

    def step(self, key: Key, at_us: int, arrival: Arrival | None) -> None:
        """Record that a reading, or a timer if `arrival` is None, was applied to a key's state."""
        steps = self.rows.setdefault(key, [])
        if steps is not None:
            steps.append((at_us, arrival))


class RowTable:
    """The rows of one running rule.

    Args:
        is_keyed: Whether the rule has `per` with attributes, so that its results name their key.
    """

    def __init__(self, rule: Rule, limits: FoldLimits, budget: FoldBudget, *, is_keyed: bool) -> None:
        self.rule = rule
        self.limits = limits
        self.budget = budget
        self.rows: dict[Key, AnyRow] = {}
        self.size = 0
        """The estimated bytes that the rule has charged to the budget."""
        self.is_full = False
        """Whether the rule has emitted "full"."""
        self.changes: FoldChanges | None = None
        """Changes that are not yet persisted; None if the rule is not durable."""
        self.skips = Skips()
        self._is_keyed = is_keyed

    def take(
        self, key: Key, at_us: int, arrival: Arrival, attributes: dict[str, Any], *, is_late: bool, fire_until_us: int
    ) -> list[RuleResult]:
        """Fire the key's timers up to `fire_until_us`, apply a reading at `at_us`, and return the results."""
        known = self.rows.get(key)
        row: AnyRow = known if known is not None else self.rule.new(at_us)
        before: list[RuleResult] = []
        while row.due_us <= fire_until_us:
            before += self._fire(key, row)
        row.time_us = max(row.time_us, at_us)
        results = self.rule.take(row, arrival, attributes, at_us)
        for one in results:
            one.late = is_late
        self.keyed(key, results)
        is_empty = self.rule.is_empty(row)
        if known is None and not is_empty and not (len(self.rows) < self.limits.keys and self.budget.has_capacity):
            results = [] if self.is_full else [RuleResult("full", at_us, key=key)]
            self.is_full = True
            self.skips.add("full", REASONS["full"])
        elif known is None and not is_empty:
            self.keep(key, row)
        elif known is not None and is_empty:
            self.remove(key)
        elif known is not None:
            if self.changes is not None:
                self.changes.step(key, at_us, arrival)
            self._update_size(row)
        return before + results if before else results

    def fire(self, key: Key) -> list[RuleResult]:
        """Fire the key's next timer, and return the results."""
        row = self.rows[key]
        results = self._fire(key, row)
        if self.rule.is_empty(row):
            self.remove(key)
        else:
            self._update_size(row)
        return results

    def _fire(self, key: Key, row: AnyRow) -> list[RuleResult]:
        if self.changes is not None:
            self.changes.step(key, row.due_us, None)
        row.time_us = max(row.time_us, row.due_us)
        return self.keyed(key, self.rule.fire(row, row.due_us))

    def keyed(self, key: Key, results: list[RuleResult]) -> list[RuleResult]:
        """Set the key of each result, and return the results."""
        if self._is_keyed:
            for one in results:
                one.key = key
        return results

    def keep(self, key: Key, row: AnyRow) -> None:
        self.rows[key] = row
        self.rewrite(key)
        self.budget.add(1, 0)
        self._update_size(row)

    def remove(self, key: Key) -> None:
        row = self.rows.pop(key)
        self.rewrite(key)
        self.budget.add(-1, 0)
        self.charge(-row.size)

    def rewrite(self, key: Key) -> None:
        """Record that a key's row has changed in a way that replaying its readings and timers would not repeat."""
        if self.changes is not None:
            self.changes.rows[key] = None

    def charge(self, size: int) -> None:
        """Charge bytes to the rule and its budget. A negative amount releases them."""
        self.size += size
        self.budget.add(0, size)

    def _update_size(self, row: AnyRow) -> None:
        size = self.rule.size(row)
        if size != row.size:
            self.charge(size - row.size)
            row.size = size

    def close(self) -> None:
        """Discard all rows, and release the rule's share of the budget."""
        self.budget.add(-len(self.rows), -self.size)
        self.rows.clear()
        self.size = 0
