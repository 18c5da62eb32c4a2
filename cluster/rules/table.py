"""Holds a rule's state for each key (its *row*), charges the rows to a memory budget, and logs their changes.

The table has no clock. Its callers, such as `running.py`, decide at which time a reading or timer applies.

As a client's memory budget fills, its largest consumers give way first, so that one key cannot starve the others:

    1/2     windows that grow are summarised (`windows.py`)
    3/4     long reorder buffers release their oldest readings early; all reorder buffers do so at 7/8
    7/8     a large row that grows must shed state, or is discarded, unless its alarm is active
    15/16   new keys are refused
    1       any row that grows must shed state, or is discarded

Each loss is reported by a "full" result. A loss that can recur with every reading is reported once a minute, with a
count.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import Any

from msgspec.structs import replace

from cluster.errors import RefusedError
from cluster.rules.condition import ConditionRow
from cluster.rules.keys import Key, key_of_values, key_values
from cluster.rules.only import OnlyRow
from cluster.rules.periods import PeriodRow
from cluster.rules.quota import QuotaRow
from cluster.rules.report import ReportRow, RunningReportRow
from cluster.rules.rows import BYTES_SETTING, RuleBudget, RuleInput, RuleLimits, RuleResult, RuleType, full
from cluster.rules.silence import SilenceRow, WatchedRow
from cluster.rules.skips import REASONS, Skips
from cluster.rules.top import TopRow
from cluster.rules.windows import NEVER
from cluster.rules.zone_alarm import ZoneRow

AnyRow = (
    ConditionRow
    | SilenceRow
    | WatchedRow
    | TopRow
    | QuotaRow
    | PeriodRow
    | OnlyRow
    | ReportRow
    | RunningReportRow
    | ZoneRow
)

SUMMARY_FILL, BUFFER_FILL, LARGE_FILL, KEY_FILL = 1 / 2, 3 / 4, 7 / 8, 15 / 16  # see the table above
LARGE_ROW_SIZE = 4096  # bytes
LONG_BUFFER = 16  # readings
SMALL_ROW_SIZE, SMALL_GROWTH = 1024, 32
"""A key's state of up to SMALL_ROW_SIZE bytes may always grow by SMALL_GROWTH bytes, even if memory is short.

Such growth occurs when the key's newest reading has a longer number.
"""
NOTICE_GAP_US = 60_000_000
"""The minimum interval between "full" notices about the same kind of data loss."""
KEYS_IGNORED = "new keys are ignored"
SUMMARISED = "long windows are summarised, so a value can stay in its window 1 % too long"

RowStep = tuple[int, RuleInput | None]
"""One input to a key's state, for replay: its time, and the reading or None for a timer."""


@dataclass(slots=True)
class RuleChanges:
    """The changes to a rule's state since it was last persisted."""

    rows: dict[Key, list[RowStep] | None]
    """The readings and timers applied to each changed key, or None if its state must be rewritten or deleted whole."""
    waiting: dict[RuleInput, int | None]
    """The timestamp of each reading added to the reorder buffer, or None for a reading removed from it."""
    clocks: dict[Key, None] = field(default_factory=dict)
    """The keys whose event-time clock has changed or was deleted."""
    timelines: dict[Key, None] = field(default_factory=dict)
    """The same for the timelines of forwarded keys."""
    has_new_outage: bool = False
    """Whether there was an outage, which would wrongly extend the timers in a replay of the inputs before it."""

    def log_input(self, key: Key, at_us: int, arrival: RuleInput | None) -> None:
        """Record that a reading, or a timer if `arrival` is None, was applied to a key's state."""
        steps = self.rows.setdefault(key, [])
        if steps is not None:
            steps.append((at_us, arrival))


class RowTable:
    """The rows of one running rule. If it `is_keyed`, by `per` with attributes, its results name their key."""

    def __init__(self, rule: RuleType, limits: RuleLimits, budget: RuleBudget, *, is_keyed: bool) -> None:
        self.rule = rule
        self.limits = limits
        self.budget = budget
        self.rows: dict[Key, AnyRow] = {}
        self.size = 0
        """The estimated bytes that the rule has charged to the budget."""
        self.is_full = False
        """Whether the rule has refused a key, and emitted "full", since it last accepted one."""
        self.has_refused = False
        """Whether the rule has lost data at a limit since the flag was last reset."""
        self._has_discarded = False
        """Whether a key's state was discarded for lack of memory.

        New keys then wait for more free space than usual, or they would be discarded too.
        """
        self._losses: dict[str, tuple[int, int]] = {}
        """For each kind of data loss: when the subscriber was last notified, and the number of losses since."""
        self.changes: RuleChanges | None = None
        """Changes that are not yet persisted; None if the rule is not durable."""
        self.skips = Skips()
        self._is_keyed = is_keyed

    def take(
        self, key: Key, at_us: int, arrival: RuleInput, attributes: dict[str, Any], *, is_late: bool, fire_until_us: int
    ) -> list[RuleResult]:
        """Fire the key's timers up to `fire_until_us`, apply a reading at `at_us`, and return the results."""
        stored = self.rows.get(key)
        row: AnyRow = stored if stored is not None else self.rule.new(at_us)
        timer_results: list[RuleResult] = []
        while row.due_us <= fire_until_us:
            timer_results += self._fire(key, row)
        row.time_us = max(row.time_us, at_us)
        try:
            results = self.rule.take(row, arrival, attributes, at_us)
        except RefusedError as error:
            if not self._is_keyed:
                raise
            return timer_results + self._discard(key, at_us, f"folding.parts ({error.reason})")
        for result in results:
            result.late = is_late
        self.with_key(key, results)
        is_empty = self.rule.is_empty(row)
        if stored is None and not is_empty and (setting := self._limit_on_new_keys()):
            results = self._refuse_key(key, arrival, at_us, setting)
        elif stored is None and not is_empty:
            self.is_full = self._has_discarded = False
            self.add_row(key, row)
        elif stored is not None and is_empty:
            self.remove(key)
        elif stored is not None:
            if self.changes is not None:
                self.changes.log_input(key, at_us, arrival)
            if self._update_size(key, row) and self.budget.fill >= SUMMARY_FILL:
                results += self._shrink(key, row, arrival, at_us)
        return timer_results + results if timer_results else results

    def _refuse_key(self, key: Key, arrival: RuleInput, at_us: int, setting: str) -> list[RuleResult]:
        if self.is_full:
            self._losses.setdefault(KEYS_IGNORED, (arrival.time_us, 0))  # it was reported before a restart
        notices = self._report_loss(key, arrival, at_us, KEYS_IGNORED, setting, at_once=not self.is_full)
        self.is_full = True
        self.skips.add("full", REASONS["full"])
        return notices

    def _limit_on_new_keys(self) -> str:
        """Return the name of the setting that forbids a new key, or "" if there is space for one."""
        if len(self.rows) >= self.limits.keys:
            return "folding.keys"
        if self.budget.fill >= (BUFFER_FILL if self._has_discarded and self._is_keyed else KEY_FILL):
            return BYTES_SETTING
        return "" if self.budget.has_capacity else "folding.client_keys"

    def nearest_limit(self) -> tuple[float, str]:
        """Return how close the rule is to ignoring new keys at a limit of its own or its client's, and the setting."""
        return max(
            (len(self.rows) / self.limits.keys, "folding.keys"),
            (self.budget.key_fill, "folding.client_keys"),
            (self.budget.own_fill / KEY_FILL, "folding.client_bytes"),
        )

    def _shrink(self, key: Key, row: AnyRow, arrival: RuleInput, at_us: int) -> list[RuleResult]:
        """Reduce a row that has just grown as far as the budget requires, and return the results."""
        size = row.size
        results: list[RuleResult] = []
        if self.rule.summarise(row):
            self.record_edit(key)
            results += self._report_loss(key, arrival, at_us, SUMMARISED, f"half of {BYTES_SETTING}")
        is_large = row.size > LARGE_ROW_SIZE and (self.rule.is_evictable(row) or isinstance(row, PeriodRow))
        if row.size < size or self.budget.fill < (LARGE_FILL if is_large else 1):
            return results
        self._record_refusal(BYTES_SETTING)
        results += self.with_key(key, self.rule.shed(row, at_us))
        self.record_edit(key)
        if key in self.rows and row.size >= size:  # shedding freed nothing
            self._has_discarded = True
            results += self._discard(key, at_us, BYTES_SETTING)
        return results

    def _discard(self, key: Key, at_us: int, setting: str) -> list[RuleResult]:
        """Discard a key's state at a limit. Return a "full" notice for each of its active alarms, and at least one."""
        alarms = []
        if key in self.rows:
            alarms = [one for one in self.rule.current(self.rows[key]) if one.what in ("entered", "silent")]
            self.remove(key)
        notice = partial(full, at_us, "the key's state was discarded", setting)
        return self.with_key(key, [replace(notice(state=one.what), zone=one.zone) for one in alarms] or [notice()])

    def buffer_overflows(self, length: int) -> bool:
        """Return whether a reorder buffer of `length` readings must release its oldest reading to save memory."""
        return self.budget.fill >= (BUFFER_FILL if length > LONG_BUFFER else LARGE_FILL)

    def report_overflow(
        self, key: Key, arrival: RuleInput, at_us: int, setting: str = BYTES_SETTING
    ) -> list[RuleResult]:
        """Return a "full" notice that the reorder buffer has overflowed, unless one was sent recently."""
        return self._report_loss(
            key, arrival, at_us, "readings are processed without waiting for earlier ones", setting
        )

    def _report_loss(
        self, key: Key, arrival: RuleInput, at_us: int, loss: str, setting: str, *, at_once: bool = False
    ) -> list[RuleResult]:
        """Count one data loss, and return a "full" notice for the subscriber unless one was sent recently."""
        self._record_refusal(setting)
        reported_us, count = self._losses.get(loss, (NEVER, 0))
        if not at_once and abs(arrival.time_us - reported_us) < NOTICE_GAP_US:
            self._losses[loss] = reported_us, count + 1
            return []
        self._losses[loss] = arrival.time_us, 0
        return self.with_key(key, [full(at_us, loss, setting, count=count + 1)])

    def _record_refusal(self, setting: str) -> None:
        if setting in ("folding.keys", "folding.client_keys", BYTES_SETTING):
            self.has_refused = True
        if setting == BYTES_SETTING:
            self.budget.record_refusal()

    @property
    def is_half_full(self) -> bool:
        """Whether the rule or its client uses at least half of a limit on keys or bytes."""
        return max(len(self.rows) / self.limits.keys, self.budget.key_fill, self.budget.fill) >= SUMMARY_FILL

    def fire(self, key: Key) -> list[RuleResult]:
        row = self.rows[key]
        results = self._fire(key, row)
        if self.rule.is_empty(row):
            self.remove(key)
        else:
            self._update_size(key, row)
        return results

    def _fire(self, key: Key, row: AnyRow) -> list[RuleResult]:
        if self.changes is not None:
            self.changes.log_input(key, row.due_us, None)
        row.time_us = max(row.time_us, row.due_us)
        return self.with_key(key, self.rule.fire(row, row.due_us))

    def with_key(self, key: Key, results: list[RuleResult]) -> list[RuleResult]:
        """Set the key of each result, and return the results."""
        for one in results:
            if one.zone is not None:
                one.key = key_of_values((*key_values(key), one.zone))
            elif self._is_keyed:
                one.key = key
        return results

    def add_row(self, key: Key, row: AnyRow) -> None:
        self.rows[key] = row
        self.mark_for_snapshot(key)
        self.budget.add(1, 0)
        self._update_size(key, row)

    def remove(self, key: Key) -> None:
        row = self.rows.pop(key)
        self.mark_for_snapshot(key)
        self.budget.add(-1, 0)
        self.charge(-row.size)

    def mark_for_snapshot(self, key: Key) -> None:
        """Mark a row to be persisted in full, after a change that a replay of its inputs would not reproduce."""
        if self.changes is not None:
            self.changes.rows[key] = None

    def record_quiet(self, keys: list[Key], growth: int) -> None:
        """Account for quiet readings (`RuleType.take_quiet`), by which these keys' rows have grown in total."""
        if self.changes is not None:
            self.changes.rows.update(dict.fromkeys(filter(self.rows.__contains__, keys)))
        if growth:
            self.charge(growth)

    def record_edit(self, key: Key) -> None:
        """Account for a row that was changed by something other than a reading or a timer."""
        row = self.rows[key]
        if self.rule.is_empty(row):
            self.remove(key)
        else:
            self.mark_for_snapshot(key)
            self._update_size(key, row)

    def charge(self, size: int) -> None:
        """Charge bytes to the rule and its budget. A negative amount releases them."""
        self.size += size
        self.budget.add(0, size)

    def _update_size(self, key: Key, row: AnyRow) -> bool:
        """Charge the change in a row's size, and return whether the row has grown significantly."""
        growth = self.rule.size(row) + len(key) - row.size
        if not growth:
            return False
        self.charge(growth)
        row.size += growth
        return growth > (SMALL_GROWTH if row.size <= SMALL_ROW_SIZE else 0)

    def close(self) -> None:
        """Discard all rows, and release the rule's share of the budget."""
        self.budget.add(-len(self.rows), -self.size)
        self.rows.clear()
        self.size = 0
