"""The `show` rule: emits aggregates instead of readings, once per period (`every`) or on each reading.

`spans.py` defines the periods. Each period has a *pane* of partial aggregates, and a report merges the panes of
[end - within, end). Readings are assigned by their timestamp; a reading whose period was already reported counts in the
oldest open period. Empty windows are not reported. With `every N readings`, a period ends with its Nth reading.

A counter's step between two readings belongs to the period of the later reading, so the increases of consecutive
periods add up to the total. A step that is held (`counter_steps.py`) belongs to the period of the reading after that.
"""

from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.rules.compiled import RowMemory, accepted
from cluster.rules.counter_steps import CounterPart, Values
from cluster.rules.expression import Aggregate
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import (
    ROW_SIZE,
    ExpressionRule,
    RuleInput,
    RuleLimits,
    RuleResult,
    RuleType,
    SavedRow,
    seconds_text,
)
from cluster.rules.spans import Calendar, Months, ReadingCount, length_of
from cluster.rules.summary import Pane, summary_in
from cluster.rules.windows import NEVER, Accumulator, Endpoints, Number, Tally, context_of, size_of_value
from cluster.wire.reserved import SUMMARY

BY_TIME = ("first", "last", "increase")
"""The aggregates that depend on the order of the readings."""
PANE_SIZE = 180
"""Estimated memory in bytes of a pane without its aggregates."""
COUNTER_SIZE, BASELINE_SIZE = 200, 120  # the same for a pane's `CounterPart`, and for an entry of `counters`
PANES_DICT_SIZE, BOTH_DICTS_SIZE = 280, 500  # the same for a row's `panes` alone, and with its `counters`


class ReportRow(SavedRow, array_like=True, tag=17):
    """The per-key state of a `show` rule, which reports aggregates periodically. Periods are numbered from 1970."""

    panes: dict[int, Pane] = msgspec.field(default_factory=dict)
    """The partial aggregates of each period."""
    first_open: int = 0
    """The first period that has not been reported yet."""
    counters: dict[int, Values | Number] = msgspec.field(default_factory=dict)
    """The baseline of each `increase`, by position in the report: the counter's last values before the stored panes."""
    readings: int = 0
    """With `every N readings`: the number of readings so far."""
    text_size: int = 0
    """The extra bytes needed for the longest string that `first` or `last` has stored, compared with a number."""


class ReportRule(RuleType):
    """Emits a "report" with the window's aggregates at the end of each period."""

    by_clock = True

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.show is not None
        assert parsed.every is not None
        self._period_length = length_of(parsed.every)
        self._calendar = None if isinstance(parsed.every, ReadingCount) else Calendar(parsed.every, parsed.timezone)
        self._reports_start = parsed.timezone is not None or isinstance(parsed.every, Months)
        self._window_periods = length_of(parsed.within or parsed.every) // self._period_length
        memory = RowMemory(limit=limits.parts, context=context)
        self._aggregates = [  # (name, function, compiled operand) of each aggregate; `count()` has no operand
            (name, call.function, None if call.operand is None else memory.compile(call.operand))
            for call, name in map(msgspec.structs.astuple, parsed.show)
        ]
        self._counters = [index for index, (_, function, _) in enumerate(self._aggregates) if function == "increase"]
        self._pane_size = PANE_SIZE + sum(one.size for one in self.new_pane()) + COUNTER_SIZE * len(self._counters)
        self._strings_per_pane = 2 * sum(function in ("first", "last") for _, function, _ in self._aggregates)

    def new(self, at_us: int) -> ReportRow:
        return ReportRow(time_us=at_us)

    def new_pane(self) -> Pane:
        return [Endpoints() if function in BY_TIME else Tally() for _, function, _ in self._aggregates]

    def take(self, row: ReportRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        """Add a reading to the partial aggregates of its period."""
        calendar = self._calendar
        reading_period = row.readings // self._period_length if calendar is None else calendar.period(at_us)
        period = max(reading_period, row.first_open)
        pane = row.panes.get(period)
        if pane is None:
            pane = row.panes[period] = self.new_pane()
            if calendar is not None:
                row.due_us = min(row.due_us, calendar.start_us(period + 1))
        if SUMMARY in attributes and self._merge_summary(row, pane, attributes, at_us):
            return []
        for partial, (_, function, operand) in zip(pane, self._aggregates, strict=True):
            value = accepted(function, 1 if operand is None else operand(attributes, []))
            if value is None:
                continue
            if isinstance(partial, Tally):
                partial.add(value)
            elif reading_period == period:  # a counter's value from a reported period would look like a reset
                partial.add(function, value, at_us)
                if type(value) is str:
                    row.text_size = max(row.text_size, size_of_value(value) - size_of_value(0))
        if calendar is not None:
            return []
        row.readings += 1
        return [] if row.readings % self._period_length else [self._close_window(row, period + 1, at_us)]

    def _merge_summary(self, row: ReportRow, pane: Pane, attributes: dict[str, Any], at_us: int) -> bool:
        """Add a gateway's summary to a pane. Return False for a reading, or for aggregates of another rule."""
        summary = summary_in(attributes)
        if summary is None or list(map(type, summary.pane)) != list(map(type, pane)):
            return False
        summary.shift(at_us)
        for total, partial, (_, function, _) in zip(pane, summary.pane, self._aggregates, strict=True):
            if isinstance(total, Tally):
                total.join(partial)  # type: ignore[arg-type]
            else:
                total.merge(function, partial)  # type: ignore[arg-type]
                longest = max(size_of_value(total.first), size_of_value(total.last))
                row.text_size = max(row.text_size, longest - size_of_value(0))
        return True

    def inputs(self, attributes: dict[str, Any]) -> list[Any]:
        """Return the value that a reading adds to each aggregate, or None where it adds nothing."""
        return [accepted(function, 1 if one is None else one(attributes, [])) for _, function, one in self._aggregates]

    def add_inputs(self, pane: Pane, values: list[Any], at_us: int) -> None:
        """Add a reading's `inputs` to a pane."""
        for partial, value, (_, function, _) in zip(pane, values, self._aggregates, strict=True):
            if value is None:
                continue
            if isinstance(partial, Tally):
                partial.add(value)
            else:
                partial.add(function, value, at_us)

    def fire(self, row: ReportRow, at_us: int) -> list[RuleResult]:
        """Close a period, and emit the aggregates of the window that ends with it."""
        assert self._calendar is not None, "a period of N readings has no timer"
        # Not the period that contains `at_us`, because a clock change can skip a whole period.
        end = max(min(row.panes), row.first_open) + 1
        report = self._close_window(row, end, at_us)
        if self._reports_start:
            report.since_us = self._calendar.start_us(end - self._window_periods)
        row.due_us = self._calendar.start_us(max(min(row.panes), end) + 1) if row.panes else NEVER
        return [report]

    def _close_window(self, row: ReportRow, end: int, at_us: int) -> RuleResult:
        """Report the window that ends just before period `end`, and drop the panes that no later window includes."""
        row.first_open = end
        begin = end - self._window_periods
        joined = self.new_pane()
        for index in self._counters:
            joined[index] = Endpoints(counter=_baseline(row, index))
        for period in sorted(row.panes):
            if period >= end:
                break
            pane = row.panes[period] if period > begin else self._pop_pane(row, period)
            if period >= begin:
                self._join(joined, pane)
        values = {
            name: total.result(function) for total, (name, function, _) in zip(joined, self._aggregates, strict=True)
        }
        return RuleResult("report", at_us, values=values)

    def _join(self, joined: Pane, later: Pane) -> None:
        for total, partial, (_, function, _) in zip(joined, later, self._aggregates, strict=True):
            if isinstance(total, Tally):
                total.join(partial)  # type: ignore[arg-type]
            else:
                total.join(function, partial)  # type: ignore[arg-type]

    def _pop_pane(self, row: ReportRow, period: int) -> Pane:
        """Remove and return a pane. Each counter's last values are kept as the baseline for `increase`."""
        pane = row.panes.pop(period)
        for index in self._counters:
            partial, baseline = pane[index], _baseline(row, index)
            assert isinstance(partial, Endpoints)
            baseline.extend(partial.counter_part())
            if baseline.context:
                row.counters[index] = baseline.context
        return pane

    def period_end(self, at_us: int) -> int:
        return NEVER if self._calendar is None else self._calendar.end_us(at_us)

    def is_empty(self, row: ReportRow) -> bool:
        return not row.panes and not row.counters

    def retention_us(self, row: ReportRow) -> int:
        return NEVER if self._counters or self._calendar is None else 0

    def describe(self, row: ReportRow, now_us: int) -> str:
        if self._calendar is None:
            remaining = self._period_length - row.readings % self._period_length
            return f"it is counted, and the next report comes in {remaining} readings"
        return f"it is counted, and the next report comes in {seconds_text(row.due_us - now_us)}"

    def size(self, row: ReportRow) -> int:
        pane_size = self._pane_size + row.text_size * self._strings_per_pane
        dicts_size = BOTH_DICTS_SIZE + BASELINE_SIZE * len(row.counters) if row.counters else PANES_DICT_SIZE
        return ROW_SIZE + dicts_size + pane_size * len(row.panes)


def _baseline(row: ReportRow, index: int) -> CounterPart:
    """Return a part without steps, which ends with a counter's values before the stored panes."""
    return CounterPart(tail=context_of(row.counters.get(index)))


class RunningReportRow(SavedRow, array_like=True, tag=18):
    memory: list[Accumulator] = msgspec.field(default_factory=list)


class RunningReportRule(ExpressionRule):
    """Emits a "report" with the updated aggregates after each reading."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.show is not None
        assert not isinstance(parsed.within, Months)
        nodes = [Aggregate(one.aggregate.function, one.aggregate.operand, parsed.within) for one in parsed.show]
        self._memory = RowMemory(*nodes, limit=limits.parts, context=context)
        self._aggregates = [
            (one.name, self._memory.compile(node)) for one, node in zip(parsed.show, nodes, strict=True)
        ]

    def new(self, at_us: int) -> RunningReportRow:
        return RunningReportRow(time_us=at_us, memory=self._memory.new())

    def take(
        self, row: RunningReportRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int
    ) -> list[RuleResult]:
        self._memory.expire(row.memory, at_us)
        self._memory.add(row.memory, attributes, at_us)
        values = {name: value(attributes, row.memory) for name, value in self._aggregates}
        return [RuleResult("report", at_us, values=values)]

    def describe(self, row: RunningReportRow, now_us: int) -> str:
        return "each reading triggers a report of the aggregates so far"

    def size(self, row: RunningReportRow) -> int:
        return ROW_SIZE + self._memory.size(row.memory)
