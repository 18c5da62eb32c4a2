"""The `show` rule: emits aggregates instead of readings, once per period (`every`) or on each reading.

Periods are aligned to the Unix epoch, like Spark's windows. Each period has a *pane* of partial aggregates, and a
report merges the panes of [end - within, end). Readings are assigned by their timestamp; a reading whose period was
already reported counts in the oldest open period. Empty windows are not reported.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.folding.compiled import RowMemory
from cluster.folding.expression import Aggregate
from cluster.folding.query import Query
from cluster.folding.rows import ROW_SIZE, Arrival, FoldLimits, FoldRow, Rule, RuleResult, seconds_text
from cluster.folding.windows import NEVER, Accumulator, Tally
from cluster.language.context import Context


class ReportRow(FoldRow, array_like=True, tag=17):
    """The per-key state of a `show` rule, which reports aggregates periodically. Periods are numbered from 1970."""

    panes: dict[int, list[Tally]] = msgspec.field(default_factory=dict)
    """The partial aggregates of each period."""
    reported: int = 0
    """The first period that has not been reported yet."""


class ReportRule(Rule):
    """Emits a "report" with the window's aggregates at the end of each period."""

    by_clock = True

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.show is not None
        assert query.every is not None
        self._every_us = query.every
        self._panes = (query.within or query.every) // query.every
        memory = RowMemory(limit=limits.parts, context=context)
        self._shown = [
            (
                one.name,
                one.aggregate.function,
                None if one.aggregate.operand is None else memory.compile(one.aggregate.operand),
            )
            for one in query.show
        ]

    def new(self, at_us: int) -> ReportRow:
        return ReportRow(time_us=at_us, reported=0)

    def take(self, row: ReportRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        """Add a reading to the partial aggregates of its period."""
        period = max(at_us // self._every_us, row.reported)
        pane = row.panes.get(period)
        if pane is None:
            pane = row.panes[period] = [Tally() for _ in self._shown]
            row.due_us = min(row.due_us, (period + 1) * self._every_us)
        for tally, (_, function, operand) in zip(pane, self._shown, strict=True):
            value = 1 if operand is None else operand(attributes, [])
            if function == "count":
                value = None if value is None else 1
            if type(value) is int or type(value) is float:
                tally.add(value)
        return []

    def fire(self, row: ReportRow, at_us: int) -> list[RuleResult]:
        """Close a period, and emit the aggregates of the window that ends with it."""
        end = at_us // self._every_us
        row.reported = end
        begin = end - self._panes
        joined = [Tally() for _ in self._shown]
        for period in sorted(row.panes):
            if period < begin + 1:
                # No later window includes this pane.
                pane = row.panes.pop(period)
                if period < begin:
                    continue
            elif period < end:
                pane = row.panes[period]
            else:
                break
            for total, tally in zip(joined, pane, strict=True):
                total.join(tally)
        row.due_us = max(min(row.panes) + 1, end + 1) * self._every_us if row.panes else NEVER
        values = {name: tally.result(function) for tally, (name, function, _) in zip(joined, self._shown, strict=True)}
        return [RuleResult("report", at_us, values=values)]

    def is_empty(self, row: ReportRow) -> bool:
        return not row.panes

    def describe(self, row: ReportRow, now_us: int) -> str:
        return f"it is counted, and the next report comes in {seconds_text(row.due_us - now_us)}"

    def size(self, row: ReportRow) -> int:
        """Estimate the memory used by the key's state, in bytes."""
        return ROW_SIZE + 250 * len(row.panes) * len(self._shown)


class RunningReportRow(FoldRow, array_like=True, tag=18):
    """The per-key state of a `show` rule without `every`: its running aggregates."""

    memory: list[Accumulator] = msgspec.field(default_factory=list)


class RunningReportRule(Rule):
    """Emits a "report" with the updated aggregates after each reading."""

    def __init__(self, query: Query, limits: FoldLimits, context: Context) -> None:
        assert query.show is not None
        nodes = [Aggregate(one.aggregate.function, one.aggregate.operand, query.within) for one in query.show]
        self._memory = RowMemory(*nodes, limit=limits.parts, context=context)
        self._shown = [(one.name, self._memory.compile(node)) for one, node in zip(query.show, nodes, strict=True)]

    def new(self, at_us: int) -> RunningReportRow:
        return RunningReportRow(time_us=at_us, memory=self._memory.new())

    def take(self, row: RunningReportRow, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        self._memory.expire(row.memory, at_us)
        self._memory.add(row.memory, attributes, at_us)
        return [
            RuleResult("report", at_us, values={name: value(attributes, row.memory) for name, value in self._shown})
        ]

    def is_empty(self, row: RunningReportRow) -> bool:
        """Return False, so that the key's state is kept: its aggregates include at least one reading."""
        return False

    def describe(self, row: RunningReportRow, now_us: int) -> str:
        return "each reading triggers a report of the aggregates so far"

    def size(self, row: RunningReportRow) -> int:
        return ROW_SIZE + self._memory.size(row.memory)
