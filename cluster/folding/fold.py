"""Runs one subscription's stateful rule, such as an alarm: keeps state per grouping key, and fires the keys' timers.

Readings are evaluated at their own timestamp. Timers fire on the rule's clock, which lags slightly, so a delayed
reading can still prevent a silence alarm. At equal times, timers fire before the reading is processed. A reading with
timestamp t is in a window during [t, t + length). Time is monotonic per key: an out-of-order reading is processed at
the key's latest time, unless the key's row was empty and has been removed.

There are three time modes:

    default   readings are processed in arrival order
    ordered   readings are buffered until the clock reaches them, and processed by (time, publisher, instance, sequence)
    at        event time comes from an attribute; the clock is the latest event time minus `late` (a watermark)

The connection point calls `take` with each matching publication and `advance` with the time. It stops the clock while
matches cannot be delivered.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import Any

import msgspec

from cluster.errors import RefusedError
from cluster.folding.condition import ConditionRow, ConditionRule
from cluster.folding.keys import Key, key_of_values
from cluster.folding.lexer import SECOND
from cluster.folding.only import OnlyRow, OnlyRule
from cluster.folding.periods import PeriodRow, PeriodRule
from cluster.folding.query import Query
from cluster.folding.quota import QuotaRow, QuotaRule
from cluster.folding.report import ReportRow, ReportRule, RunningReportRow, RunningReportRule
from cluster.folding.rows import Arrival, FoldBudget, FoldLimits, Rule, RuleResult
from cluster.folding.silence import SilenceRow, SilenceRule, WatchedConditionRule, WatchedRow
from cluster.folding.top import TopRow, TopRule
from cluster.folding.windows import NEVER
from cluster.language.context import NO_CONTEXT, Context

AnyRow = ConditionRow | SilenceRow | WatchedRow | TopRow | QuotaRow | PeriodRow | OnlyRow | ReportRow | RunningReportRow
FARTHEST_US = 1 << 61
"""How far before 1970 an event time may be (73,000 years). Earlier times do not fit the wire format."""
AHEAD_US = 60 * SECOND
"""How far an event time may be ahead of the wall clock. Otherwise one sensor's bad clock would close every window."""
FOLD_SIZE, CHARACTER_SIZE = 1500, 70
"""Estimated memory of a rule without keys, in bytes: a fixed part, and a part per character of the rule's text."""
TIMER_SLACK = 64
"""A rule's timer heap is rebuilt, to drop stale entries, when its size exceeds 4 * keys + this number."""
ONE_KEY = key_of_values(())
FORMAT = 1

_attributes = msgspec.msgpack.Decoder(dict[str, Any])


class FoldState(msgspec.Struct, array_like=True):
    format: int
    query: str
    told: int
    """Number of results emitted so far."""
    clock_us: int
    is_full: bool
    rows: dict[Key, AnyRow]
    waiting: list[tuple[int, Arrival]]
    pause: tuple[int, int] = (0, 0)
    """Start and end of the most recent outage, during which no reading could reach the rule; see `Fold.pause`."""
    parts: int = 0


RowStep = tuple[int, Arrival | None]
"""One input to a key's state, for replay: its time, and the reading or None for a timer."""


@dataclass(slots=True)
class FoldChanges:
    """The changes to a rule's state since it was last persisted."""

    rows: dict[Key, list[RowStep] | None]
    """The readings and timers applied to each changed key, or None if its state must be rewritten or deleted whole."""
    waiting: dict[Arrival, int | None]
    """The timestamp of each reading added to the reorder buffer, or None for a reading removed from it."""

    def step(self, key: Key, at_us: int, arrival: Arrival | None) -> None:
        """Record that a reading, or a timer if `arrival` is None, was applied to a key's state."""
        steps = self.rows.setdefault(key, [])
        if steps is not None:
            steps.append((at_us, arrival))


_state_of_bytes = msgspec.msgpack.Decoder(FoldState)


class Fold:
    """The running state of one subscription's rule.

    Args:
        since_us: The start time on the rule's clock.
        budget: A memory budget shared with other rules.
        context: The values of `$names`. The caller may modify the mapping at any time.
    """

    def __init__(
        self,
        query: Query,
        since_us: int,
        limits: FoldLimits | None = None,
        budget: FoldBudget | None = None,
        context: Context = NO_CONTEXT,
    ) -> None:
        self.query = query
        self.limits = limits or FoldLimits()
        self.rows: dict[Key, AnyRow] = {}
        self.emitted = self.keyless = self.size = 0
        """Number of results emitted so far, which is also the latest result's sequence number."""
        self._own_size = FOLD_SIZE + CHARACTER_SIZE * len(query.text)
        self.clock_us = 0 if query.at is not None else since_us
        """The rule's clock. All timers up to this time have fired."""
        self._budget = budget or FoldBudget(self.limits.keys, NEVER)
        self._charge_base_size()
        self._context = context
        self._rule = _rule_of(query, self.limits, context)
        self._per = query.per if query.per is not None and query.per.parts else None
        self.last_key: Key | None = None
        """The key of the most recent reading; None if that reading is buffered or has no key."""
        self.changes: FoldChanges | None = None
        """Changes that are not yet persisted; None if the rule is not durable."""
        self._is_full = False
        self._timers: list[tuple[int, Key]] = []
        """A heap of (due time, key). An entry is ignored unless `_scheduled` holds the same time for that key."""
        self._scheduled: dict[Key, int] = {}
        self._waiting: list[tuple[int, str, int, int, Arrival, dict[str, Any], bool]] = []
        """For a rule with the `ordered` option: a heap of the readings buffered until the clock reaches them."""
        self._sweep_us = since_us + self.limits.forget_us
        for key in query.expected_keys():
            row = self._rule.new(since_us)
            self._rule.expect(row)
            self._keep(key, row)

    # Input ---------------------------------------------------------------------------------------------------------

    def take(self, arrival: Arrival, attributes: dict[str, Any], now_us: int) -> list[RuleResult]:
        """Process a reading that matched the subscription's filter, and return the results. `now_us` is wall-clock
        time.

        Raises:
            RefusedError: A state limit was exceeded, so later results would be wrong.
        """
        clock_us = self.clock_us
        results: list[RuleResult] = []
        if self.query.at is None:
            own_us = min(arrival.time_us, now_us)
        else:
            own = attributes.get(self.query.at)
            if own is None or isinstance(own, str | bool) or not -FARTHEST_US < own * SECOND <= now_us + AHEAD_US:
                self.keyless += 1
                return results
            own_us = round(own * SECOND)
            if not self.query.ordered:
                results = self._advance_clock(own_us - (self.query.late or 0))
        is_late = own_us < clock_us
        self.last_key = None
        if self.query.ordered and not is_late:
            place = (own_us, arrival.publisher, arrival.instance, arrival.sequence, arrival, attributes, False)
            heappush(self._waiting, place)
            if self.changes is not None:
                self.changes.waiting[arrival] = own_us
            if self.query.at is not None:
                results = self._advance_clock(own_us - (self.query.late or 0))
            elif len(self._waiting) > self.limits.parts:
                # the buffer is full: process the oldest reading early instead of dropping it
                results = self._next_waiting()
        else:
            results += self._fold(own_us, arrival, attributes, is_late)
        return self._numbered(results)

    def advance(self, clock_us: int) -> list[RuleResult]:
        """Advance the rule's clock, and return the results of the timers and buffered readings that become due."""
        if self.query.at is not None:
            return []
        return self._numbered(self._advance_clock(clock_us))

    def pause(self, begin_us: int, end_us: int) -> None:
        """Extend the rule's silence and alarm timers by the length of an outage, when no reading could arrive."""
        if self.query.at is not None or end_us <= begin_us:
            return
        self._rule.set_pause((begin_us, end_us))
        for key, row in self.rows.items():
            if self._rule.postpone(row, end_us - begin_us) and self.changes is not None:
                self.changes.rows[key] = None

    def current(self) -> list[RuleResult]:
        """Return results that restate the current state, such as active alarms, with new sequence numbers."""
        results = []
        for key, row in self.rows.items():
            for one in self._rule.current(row):
                one.key = None if self._per is None else key
                results.append(one)
        return self._numbered(results)

    def describe(self, key: Key | None, now_us: int) -> str:
        """Describe a key's state for a user who asks why the rule emitted nothing. Take `key` from `last_key`."""
        if key is None:
            return "it is buffered for ordering, or lacks an attribute of 'per' or 'at'"
        row = self.rows.get(key)
        if row is None:
            row = self._rule.new(now_us)
        return self._rule.describe(row, now_us)

    @property
    def due_us(self) -> int:
        """The earliest time at which `advance` may have work to do; NEVER if only a reading can change the state."""
        if self.query.at is not None:
            return NEVER
        timer = self._timers[0][0] if self._timers else NEVER
        return min(timer, self._waiting[0][0], self._sweep_us) if self._waiting else min(timer, self._sweep_us)

    # Timers and rows -----------------------------------------------------------------------------------------------

    def _advance_clock(self, clock_us: int) -> list[RuleResult]:
        """Advance the clock, and process the due timers and buffered readings.

        Timers can be due even if the clock does not move, because a late reading can set one in the past.
        """
        clock_us = max(clock_us, self.clock_us)
        results: list[RuleResult] = []
        while self._waiting and self._waiting[0][0] <= clock_us:
            results += self._next_waiting()
        results += self._fire(clock_us)
        self.clock_us = clock_us
        if clock_us >= self._sweep_us:
            self._evict_idle(clock_us)
        return results

    def _next_waiting(self) -> list[RuleResult]:
        own_us, _, _, _, arrival, attributes, _ = heappop(self._waiting)
        if self.changes is not None:
            self.changes.waiting[arrival] = None
        return self._fire(own_us) + self._fold(own_us, arrival, attributes, False)

    def _fire(self, until_us: int) -> list[RuleResult]:
        """Fire the timers of all keys up to `until_us`, in time order."""
        results: list[RuleResult] = []
        while self._timers and self._timers[0][0] <= until_us:
            due_us, key = heappop(self._timers)
            if self._scheduled.get(key) != due_us:
                continue
            del self._scheduled[key]
            row = self.rows[key]
            if row.due_us == due_us:
                results += self._fire_row(row, key)
                if self._rule.is_empty(row):
                    self._remove(key, row)
                    continue
                self._update_size(row)
            self._schedule(key, row)
        return results

    def _fire_row(self, row: AnyRow, key: Key) -> list[RuleResult]:
        if self.changes is not None:
            self.changes.step(key, row.due_us, None)
        row.time_us = max(row.time_us, row.due_us)
        results = self._rule.fire(row, row.due_us)
        for one in results:
            one.key = None if self._per is None else key
        return results

    def _fold(self, own_us: int, arrival: Arrival, attributes: dict[str, Any], is_late: bool) -> list[RuleResult]:
        """Update the key's state with a reading, and return the results."""
        key = ONE_KEY if self._per is None else self._per.key(attributes, arrival.publisher)
        if key is None:
            self.keyless += 1
            return []
        self.last_key = key
        known = self.rows.get(key)
        row: AnyRow = known if known is not None else self._rule.new(own_us)
        before: list[RuleResult] = []
        at_us = own_us
        if not self._rule.by_clock:
            at_us = max(own_us, row.time_us)
            while row.due_us <= at_us:
                before += self._fire_row(row, key)
        row.time_us = max(row.time_us, at_us)
        results = self._rule.take(row, arrival, attributes, at_us)
        for one in results:
            one.late = is_late
            if self._per is not None:
                one.key = key
        is_empty = self._rule.is_empty(row)
        if known is None and not is_empty and not (len(self.rows) < self.limits.keys and self._budget.has_capacity):
            results = [] if self._is_full else [RuleResult("full", at_us, key=key)]
            self._is_full = True
        elif known is None and not is_empty:
            self._keep(key, row)
        elif known is not None and is_empty:
            self._remove(key, row)
        elif known is not None:
            if self.changes is not None:
                self.changes.step(key, at_us, arrival)
            self._update_size(row)
            self._schedule(key, row)
        return before + results if before else results

    def _charge_base_size(self) -> None:
        self.size += self._own_size
        self._budget.add(0, self._own_size)

    def _keep(self, key: Key, row: AnyRow) -> None:
        self.rows[key] = row
        if self.changes is not None:
            self.changes.rows[key] = None
        self._budget.add(1, 0)
        self._update_size(row)
        self._schedule(key, row)

    def _remove(self, key: Key, row: AnyRow) -> None:
        del self.rows[key]
        if self.changes is not None:
            self.changes.rows[key] = None
        self._scheduled.pop(key, None)
        self.size -= row.size
        self._budget.add(-1, -row.size)

    def _update_size(self, row: AnyRow) -> None:
        size = self._rule.size(row)
        if size != row.size:
            self.size += size - row.size
            self._budget.add(0, size - row.size)
            row.size = size

    def _schedule(self, key: Key, row: AnyRow) -> None:
        if row.due_us < self._scheduled.get(key, NEVER):
            self._scheduled[key] = row.due_us
            heappush(self._timers, (row.due_us, key))
            if len(self._timers) > 4 * len(self.rows) + TIMER_SLACK:
                # Most heap entries are stale (a flapping condition adds one per change), so rebuild the heap.
                self._scheduled = {key: row.due_us for key, row in self.rows.items() if row.due_us < NEVER}
                self._timers = [(due_us, key) for key, due_us in self._scheduled.items()]
                heapify(self._timers)

    def _evict_idle(self, clock_us: int) -> None:
        """Evict the keys that have been idle for `limits.forget_us` and have no pending timer."""
        self._sweep_us = clock_us + self.limits.forget_us // 8
        before_us = clock_us - self.limits.forget_us
        for key, row in [one for one in self.rows.items() if one[1].time_us <= before_us]:
            if row.due_us == NEVER and self._rule.is_evictable(row):
                self._remove(key, row)

    def _numbered(self, results: list[RuleResult]) -> list[RuleResult]:
        for one in results:
            self.emitted += 1
            one.number = self.emitted
        return results

    def close(self) -> None:
        """Discard the state, and release its share of the memory budget."""
        self._budget.add(-len(self.rows), -self.size)
        self.rows, self.size, self._timers, self._scheduled, self._waiting = {}, 0, [], {}, []

    # Serialisation -------------------------------------------------------------------------------------------------

    def head(self) -> FoldState:
        """Return the rule's serialisable state, without the per-key state and the buffered readings."""
        pause, parts = self._rule.pause, self.limits.parts
        return FoldState(FORMAT, self.query.text, self.emitted, self.clock_us, self._is_full, {}, [], pause, parts)

    def waiting(self) -> list[tuple[int, Arrival]]:
        """Return the reorder buffer's contents as (timestamp, reading), in processing order."""
        return [(one[0], one[4]) for one in sorted(self._waiting, key=lambda one: one[:4])]

    def encoded(self) -> bytes:
        """Serialise the whole state, for `restore`."""
        return msgspec.msgpack.encode(msgspec.structs.replace(self.head(), rows=self.rows, waiting=self.waiting()))

    def restore(self, state: bytes) -> None:
        """Load the state from the output of `encoded`. Raises ValueError like `resume`."""
        self.resume(_state_of_bytes.decode(state), {})

    def resume(self, found: FoldState, steps: Mapping[Key, list[RowStep]]) -> None:
        """Load a saved state, replay the inputs logged after it (`steps`), and rebuild the timers.

        Raises:
            ValueError: The state belongs to a different rule, or has an unknown format.
        """
        if found.format != FORMAT or found.query != self.query.text:
            raise ValueError("the state is of another query or format")
        if steps:
            self._replay(found, steps)
        self.close()
        self._charge_base_size()
        self._rule.set_pause(found.pause)
        self.emitted, self.clock_us, self._is_full = found.told, found.clock_us, found.is_full
        if self.query.at is None:
            # otherwise a rule that is restored every few days would never evict idle keys
            self._sweep_us = found.clock_us
        for key, row in found.rows.items():
            row.size = 0
            self._keep(key, row)
        for own_us, one in found.waiting:
            attributes = _attributes.decode(one.payload)
            heappush(self._waiting, (own_us, one.publisher, one.instance, one.sequence, one, attributes, False))

    def _replay(self, found: FoldState, steps: Mapping[Key, list[RowStep]]) -> None:
        """Replay a key's logged readings and timers, under the limits that applied then. Their results were already
        emitted, and are dropped.
        """
        rule = _rule_of(self.query, FoldLimits(parts=found.parts), self._context)
        rule.set_pause(found.pause)
        try:
            for key, taken in steps.items():
                row = found.rows[key]
                for at_us, arrival in taken:
                    row.time_us = max(row.time_us, at_us)
                    if arrival is None:
                        rule.fire(row, at_us)
                    else:
                        rule.take(row, arrival, _attributes.decode(arrival.payload), at_us)
        except RefusedError as error:
            raise ValueError("the steps do not fit their row") from error


def _rule_of(query: Query, limits: FoldLimits, context: Context) -> Rule:
    if query.rule == "when":
        return (
            ConditionRule(query, limits, context)
            if query.silent is None
            else WatchedConditionRule(query, limits, context)
        )
    if query.rule == "show":
        return RunningReportRule(query, limits, context) if query.every is None else ReportRule(query, limits, context)
    rules: dict[str, type[Rule]] = {
        "silent": SilenceRule,
        "top": TopRule,
        "at_most": QuotaRule,
        "every": PeriodRule,
        "only": OnlyRule,
    }
    return rules[query.rule](query, limits, context)  # type: ignore[call-arg]
