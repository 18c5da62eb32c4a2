"""A fold: the state behind one subscription, one row for each key, and the clock that makes rows due.

Rows are judged at a reading's own time, timers by the fold's clock, which is a little behind: a reading that comes late
still stops an alarm about silence. At one moment what is due comes first, then the reading; a reading of time t is in a
window for [t, t + length). Within a row time never goes back: what comes out of order counts as of the row's time. (A
row that has nothing to remember is removed, and its time with it.)

    best effort   readings are taken as they come
    ordered       they wait until the clock has reached them, and are taken by time, publisher, instance and sequence
    at            an attribute is their time; the clock is the latest of these times minus `late`, and only readings
                  move it

The connection point calls `take` with each match and `advance` with its clock, which it keeps still while matches can't
come.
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
from cluster.folding.rows import Arrival, FoldBudget, FoldLimits, Rule, Told
from cluster.folding.silence import SilenceRow, SilenceRule, WatchedConditionRule, WatchedRow
from cluster.folding.top import TopRow, TopRule
from cluster.folding.windows import NEVER
from cluster.language.context import NO_CONTEXT, Context

AnyRow = ConditionRow | SilenceRow | WatchedRow | TopRow | QuotaRow | PeriodRow | OnlyRow | ReportRow | RunningReportRow
FARTHEST_US = 1 << 61
"""Before 1970: 73,000 years. What is farther away has no room on the wire."""
AHEAD_US = 60 * SECOND
"""So far ahead of the clock on the wall an attribute may say that a reading was made. One sensor with a wrong clock
would close everybody's windows."""
FOLD_SIZE, CHARACTER_SIZE = 1500, 70
"""What a fold without rows takes in memory, about, and more for each character of its rule."""
TIMERS_FEW = 64
"""So many timers are never too many, however few rows there are."""
ONE_KEY = key_of_values(())
FORMAT = 1

_attributes = msgspec.msgpack.Decoder(dict[str, Any])


class FoldState(msgspec.Struct, array_like=True):
    """A fold as data. format: FORMAT of the release that wrote it. pause: see `Fold.pause`. parts: its limit."""

    format: int
    query: str
    told: int
    clock_us: int
    is_full: bool
    rows: dict[Key, AnyRow]
    waiting: list[tuple[int, Arrival]]
    pause: tuple[int, int] = (0, 0)
    parts: int = 0


RowStep = tuple[int, Arrival | None]
"""What a row has taken, and at which time: a reading, or with None its timer."""


@dataclass(slots=True)
class FoldChanges:
    """What has changed in a fold since it was last saved.

    rows:    by key, the steps that the row has taken; None if it is new, gone or changed in another way.
    waiting: readings that have begun to wait for the clock, with their time; None for those that wait no more.
    """

    rows: dict[Key, list[RowStep] | None]
    waiting: dict[Arrival, int | None]

    def step(self, key: Key, at_us: int, arrival: Arrival | None) -> None:
        """Note a step of a row."""
        steps = self.rows.setdefault(key, [])
        if steps is not None:
            steps.append((at_us, arrival))


_state_of_bytes = msgspec.msgpack.Decoder(FoldState)


class Fold:
    """The state behind one subscription.

    told:    how many things it has told; their numbers are 1 to this.
    clock_us: what is due up to here was done. keyless: readings without the attributes of their key or time.
    size:    about how many bytes it takes with all rows.
    last_key: of the reading that was taken last; None if it has no row yet.
    changes: where the fold is kept on disk (`records.py`); else None.
    _timers: (due, key), the earliest first; `_scheduled` has the one that counts for each key. It may be too early,
             never too late.
    _waiting: where it is ordered, what the clock has not reached.
    """

    def __init__(
        self,
        query: Query,
        since_us: int,
        limits: FoldLimits | None = None,
        budget: FoldBudget | None = None,
        context: Context = NO_CONTEXT,
    ) -> None:
        """since_us: when it begins, by the fold's clock; budget: what it shares with other folds.

        context: the values of `$names`; its owner may change them at any time.
        """
        self.query = query
        self.limits = limits or FoldLimits()
        self.rows: dict[Key, AnyRow] = {}
        self.told = self.keyless = self.size = 0
        self._own_size = FOLD_SIZE + CHARACTER_SIZE * len(query.text)
        self.clock_us = 0 if query.at is not None else since_us
        self._budget = budget or FoldBudget(self.limits.keys, NEVER)
        self._weigh_itself()
        self._context = context
        self._rule = _rule_of(query, self.limits, context)
        self._per = query.per if query.per is not None and query.per.parts else None
        self.last_key: Key | None = None
        self.changes: FoldChanges | None = None
        self._is_full = False
        self._timers: list[tuple[int, Key]] = []
        self._scheduled: dict[Key, int] = {}
        self._waiting: list[tuple[int, str, int, int, Arrival, dict[str, Any], bool]] = []
        self._sweep_us = since_us + self.limits.forget_us
        for key in query.expected_keys():
            row = self._rule.new(since_us)
            self._rule.expect(row)
            self._keep(key, row)

    # What comes ----------------------------------------------------------------------------------------------------

    def take(self, arrival: Arrival, attributes: dict[str, Any], now_us: int) -> list[Told]:
        """Take a reading that matches the subscription's filter; return what it makes the fold tell.

        now_us: the clock on the wall. Raises: RefusedError where the fold's answer would be wrong from here on.
        """
        clock_us = self.clock_us
        told: list[Told] = []
        if self.query.at is None:
            own_us = min(arrival.time_us, now_us)
        else:
            own = attributes.get(self.query.at)
            if own is None or isinstance(own, str | bool) or not -FARTHEST_US < own * SECOND <= now_us + AHEAD_US:
                self.keyless += 1
                return told
            own_us = round(own * SECOND)
            if not self.query.ordered:
                told = self._pass(own_us - (self.query.late or 0))
        is_late = own_us < clock_us
        self.last_key = None
        if self.query.ordered and not is_late:
            place = (own_us, arrival.publisher, arrival.instance, arrival.sequence, arrival, attributes, False)
            heappush(self._waiting, place)
            if self.changes is not None:
                self.changes.waiting[arrival] = own_us
            if self.query.at is not None:
                told = self._pass(own_us - (self.query.late or 0))
            elif len(self._waiting) > self.limits.parts:
                told = self._next_waiting()  # before its time, and nothing is lost
        else:
            told += self._fold(own_us, arrival, attributes, is_late)
        return self._numbered(told)

    def advance(self, clock_us: int) -> list[Told]:
        """Do what is due up to this time of the fold's clock; return what that makes the fold tell."""
        if self.query.at is not None:
            return []
        return self._numbered(self._pass(clock_us))

    def pause(self, begin_us: int, end_us: int) -> None:
        """Leave a time in which no reading could come out of `silent`, `lasting` and `ended_for`."""
        if self.query.at is not None or end_us <= begin_us:
            return
        self._rule.set_pause((begin_us, end_us))
        for key, row in self.rows.items():
            if self._rule.postpone(row, end_us - begin_us) and self.changes is not None:
                self.changes.rows[key] = None

    def current(self) -> list[Told]:
        """Return what holds now, as if it was told anew."""
        told = []
        for key, row in self.rows.items():
            for one in self._rule.current(row):
                one.key = None if self._per is None else key
                told.append(one)
        return self._numbered(told)

    def describe(self, key: Key | None, now_us: int) -> str:
        """Say how the row of a key stands, for people. key: as `last_key`."""
        if key is None:
            return "it waits for its turn, or lacks what 'per' or 'at' names"
        row = self.rows.get(key)
        if row is None:
            row = self._rule.new(now_us)
        return self._rule.describe(row, now_us)

    @property
    def due_us(self) -> int:
        """When `advance` has something to do, at the earliest; NEVER if only a reading can change anything."""
        if self.query.at is not None:
            return NEVER
        timer = self._timers[0][0] if self._timers else NEVER
        return min(timer, self._waiting[0][0], self._sweep_us) if self._waiting else min(timer, self._sweep_us)

    # Inside --------------------------------------------------------------------------------------------------------

    def _pass(self, clock_us: int) -> list[Told]:
        """Let the clock go on to this time, and do what is due.

        That may be something although the clock stands still: a late reading has made it due in the past.
        """
        clock_us = max(clock_us, self.clock_us)
        told: list[Told] = []
        while self._waiting and self._waiting[0][0] <= clock_us:
            told += self._next_waiting()
        told += self._fire(clock_us)
        self.clock_us = clock_us
        if clock_us >= self._sweep_us:
            self._forget(clock_us)
        return told

    def _next_waiting(self) -> list[Told]:
        own_us, _, _, _, arrival, attributes, _ = heappop(self._waiting)
        if self.changes is not None:
            self.changes.waiting[arrival] = None
        return self._fire(own_us) + self._fold(own_us, arrival, attributes, False)

    def _fire(self, until_us: int) -> list[Told]:
        """Do what is due in all rows up to this time, in its order."""
        told: list[Told] = []
        while self._timers and self._timers[0][0] <= until_us:
            due_us, key = heappop(self._timers)
            if self._scheduled.get(key) != due_us:
                continue
            del self._scheduled[key]
            row = self.rows[key]
            if row.due_us == due_us:
                told += self._fire_row(row, key)
                if self._rule.is_empty(row):
                    self._remove(key, row)
                    continue
                self._weigh(row)
            self._schedule(key, row)
        return told

    def _fire_row(self, row: AnyRow, key: Key) -> list[Told]:
        if self.changes is not None:
            self.changes.step(key, row.due_us, None)
        row.time_us = max(row.time_us, row.due_us)
        told = self._rule.fire(row, row.due_us)
        for one in told:
            one.key = None if self._per is None else key
        return told

    def _fold(self, own_us: int, arrival: Arrival, attributes: dict[str, Any], is_late: bool) -> list[Told]:
        """Take a reading into its row."""
        key = ONE_KEY if self._per is None else self._per.key(attributes, arrival.publisher)
        if key is None:
            self.keyless += 1
            return []
        self.last_key = key
        known = self.rows.get(key)
        row: AnyRow = known if known is not None else self._rule.new(own_us)
        before: list[Told] = []
        at_us = own_us
        if not self._rule.by_clock:
            at_us = max(own_us, row.time_us)
            while row.due_us <= at_us:
                before += self._fire_row(row, key)
        row.time_us = max(row.time_us, at_us)
        told = self._rule.take(row, arrival, attributes, at_us)
        for one in told:
            one.late = is_late
            if self._per is not None:
                one.key = key
        is_empty = self._rule.is_empty(row)
        if known is None and not is_empty and not (len(self.rows) < self.limits.keys and self._budget.has_room):
            told = [] if self._is_full else [Told("full", at_us, key=key)]
            self._is_full = True
        elif known is None and not is_empty:
            self._keep(key, row)
        elif known is not None and is_empty:
            self._remove(key, row)
        elif known is not None:
            if self.changes is not None:
                self.changes.step(key, at_us, arrival)
            self._weigh(row)
            self._schedule(key, row)
        return before + told if before else told

    def _weigh_itself(self) -> None:
        self.size += self._own_size
        self._budget.add(0, self._own_size)

    def _keep(self, key: Key, row: AnyRow) -> None:
        self.rows[key] = row
        if self.changes is not None:
            self.changes.rows[key] = None
        self._budget.add(1, 0)
        self._weigh(row)
        self._schedule(key, row)

    def _remove(self, key: Key, row: AnyRow) -> None:
        del self.rows[key]
        if self.changes is not None:
            self.changes.rows[key] = None
        self._scheduled.pop(key, None)
        self.size -= row.size
        self._budget.add(-1, -row.size)

    def _weigh(self, row: AnyRow) -> None:
        size = self._rule.size(row)
        if size != row.size:
            self.size += size - row.size
            self._budget.add(0, size - row.size)
            row.size = size

    def _schedule(self, key: Key, row: AnyRow) -> None:
        if row.due_us < self._scheduled.get(key, NEVER):
            self._scheduled[key] = row.due_us
            heappush(self._timers, (row.due_us, key))
            if len(self._timers) > 4 * len(self.rows) + TIMERS_FEW:
                # Most are of rows that are gone, or due at another time: a flapping condition makes one each time.
                self._scheduled = {key: row.due_us for key, row in self.rows.items() if row.due_us < NEVER}
                self._timers = [(due_us, key) for key, due_us in self._scheduled.items()]
                heapify(self._timers)

    def _forget(self, clock_us: int) -> None:
        """Remove the rows of keys of which nothing has come for long, and for which nothing is due."""
        self._sweep_us = clock_us + self.limits.forget_us // 8
        before_us = clock_us - self.limits.forget_us
        for key, row in [one for one in self.rows.items() if one[1].time_us <= before_us]:
            if row.due_us == NEVER and self._rule.forgettable(row):
                self._remove(key, row)

    def _numbered(self, told: list[Told]) -> list[Told]:
        for one in told:
            self.told += 1
            one.number = self.told
        return told

    def close(self) -> None:
        """Give back what the fold takes of the budget that it shares."""
        self._budget.add(-len(self.rows), -self.size)
        self.rows, self.size, self._timers, self._scheduled, self._waiting = {}, 0, [], {}, []

    # As data -------------------------------------------------------------------------------------------------------

    def head(self) -> FoldState:
        """Return the state without rows and waiting readings."""
        pause, parts = self._rule.pause, self.limits.parts
        return FoldState(FORMAT, self.query.text, self.told, self.clock_us, self._is_full, {}, [], pause, parts)

    def waiting(self) -> list[tuple[int, Arrival]]:
        """Return the readings that wait for the clock, each with its time, in order."""
        return [(one[0], one[4]) for one in sorted(self._waiting, key=lambda one: one[:4])]

    def encoded(self) -> bytes:
        """Return the state as bytes, for `restore`."""
        return msgspec.msgpack.encode(msgspec.structs.replace(self.head(), rows=self.rows, waiting=self.waiting()))

    def restore(self, state: bytes) -> None:
        """Take up an encoded state, as `resume` does."""
        self.resume(_state_of_bytes.decode(state), {})

    def resume(self, found: FoldState, steps: Mapping[Key, list[RowStep]]) -> None:
        """Take up a state of the same query, and the steps that its rows took later; timers are made from the rows.

        Raises: ValueError for a state that is another query's, or in a format that this release does not know.
        """
        if found.format != FORMAT or found.query != self.query.text:
            raise ValueError("the state is of another query or format")
        if steps:
            self._repeat(found, steps)
        self.close()
        self._weigh_itself()
        self._rule.set_pause(found.pause)
        self.told, self.clock_us, self._is_full = found.told, found.clock_us, found.is_full
        if self.query.at is None:
            self._sweep_us = found.clock_us  # or a fold that is resumed every few days would never forget a key
        for key, row in found.rows.items():
            row.size = 0
            self._keep(key, row)
        for own_us, one in found.waiting:
            attributes = _attributes.decode(one.payload)
            heappush(self._waiting, (own_us, one.publisher, one.instance, one.sequence, one, attributes, False))

    def _repeat(self, found: FoldState, steps: Mapping[Key, list[RowStep]]) -> None:
        """Have rows take their steps again, under the limit of that time. What they tell was told then."""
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
