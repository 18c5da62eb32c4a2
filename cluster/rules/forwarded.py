"""Runs a rule without `at` on readings that a gateway or link (the *forwarder*) may deliver late.

Such a reading counts at the time at which the first broker accepted it, so a backlog gives the results of live
delivery. The hard case is a timer, because a key without readings may be quiet, or its forwarder may be cut off with
readings that would cancel the timer. A timer that is due therefore waits for one of two proofs:

* a later reading of its key, which fires the timer first;
* the forwarder's report that it has delivered everything up to that time (`confirm`).

`silent` needs no proof, so that it reports a cut. It fires when the timeout has passed since the last reading arrived.
Nor does a key wait if it has readings from several publishers, because one cut would stop the others' results.

A device can move to another gateway, which then overtakes the first one's backlog. A reading that is much older than
the one on which an alarm rests therefore does not end that alarm.

A forwarded key keeps its own timeline. The first broker went on while this one was down or stalled, so that timeline
has no outages. Three scales of time therefore meet here. They are equal until the wall clock jumps or the broker stops:

    rule time    = wall-clock time - `skew_us`              the scale of the rule's timers, and of returned results
    a key's time = wall-clock time - `Timeline.shift_us`    the scale of the key's state (its row)
"""

from collections.abc import Callable
from typing import Any

import msgspec

from cluster.payloads.reading_time import first_accepted_s
from cluster.rules.durations import SECOND
from cluster.rules.keys import Key
from cluster.rules.needs import SKEW_US, combines_devices, reach_us
from cluster.rules.outages import Outages
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleInput, RuleResult, seconds_text
from cluster.rules.table import RowTable
from cluster.rules.windows import NEVER
from cluster.wire.results import SCOPE_ATTRIBUTE

TIMELINE_SIZE, TIME_SIZE = 300, 120
"""Estimated memory in bytes of a key's timeline, and of the time of a key without a row."""
ROWLESS_FILL = 1 / 4
"""The times of keys without a row are dropped at this share of the budget, before they displace any state."""
NO_OUTAGES = Outages()


class Timeline(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Relates the times in the row of a forwarded key to the broker's clocks."""

    forwarder: str
    """The publisher whose progress the key's timers wait for, or "" if they do not wait."""
    shift_us: int
    """Wall-clock time minus the key's time."""
    lag_us: int
    """The rule time at which the key's newest reading arrived, minus that reading's time, to within a second."""


def forwarded_us(arrival: RuleInput, attributes: dict[str, Any]) -> int | None:
    """Return when the first broker accepted a reading, or None unless it was forwarded."""
    if SCOPE_ATTRIBUTE in attributes:
        return None  # a condition's result repeats the stamp of a reading that may be much older
    first_s = first_accepted_s(attributes, arrival.time_us / SECOND)
    return None if first_s is None else round(first_s * SECOND)


def accepted_us(arrival: RuleInput) -> int:
    """Return when the first broker accepted a reading, which may be this one."""
    return forwarded_us(arrival, msgspec.msgpack.decode(arrival.payload)) or arrival.time_us


class ForwardedKeys:
    """The keys of one rule that have had a forwarded reading since their row was created."""

    def __init__(self, parsed: ParsedRule, table: RowTable) -> None:
        self._table = table
        self._rule = table.rule
        self._silent_us = parsed.silent or 0
        self._combines_devices = combines_devices(parsed)
        self._reach_us = reach_us(parsed)
        self._may_wait = parsed.rule != "every"  # its timer only releases readings that have arrived
        self.timelines: dict[Key, Timeline] = {}
        self.waiting: dict[str, dict[Key, None]] = {}
        """The keys with a timer that is due but lacks proof, by forwarder."""
        self._is_alarm = parsed.when is not None
        self._rowless_newest_us: dict[Key, int] = {}
        """The wall-clock time of the newest reading of keys that need no row. It only sets `late`, and is not saved."""

    def take(
        self, key: Key, arrival: RuleInput, attributes: dict[str, Any], arrived_us: int, clock_us: int, skew_us: int
    ) -> list[RuleResult]:
        """Process a reading that arrived at the rule time `arrived_us`. `clock_us` is the rule's clock."""
        row, former = self._table.rows.get(key), self.timelines.get(key)
        first_us = forwarded_us(arrival, attributes)
        forwarder = arrival.publisher if first_us is not None and self._may_wait else ""
        if self._combines_devices and row is not None and (former is None or former.forwarder != forwarder):
            forwarder = ""  # the key has several publishers, so its timers wait for none of them
        shift_us = skew_us if former is None else former.shift_us
        reading_us = (arrival.time_us if first_us is None else first_us) - shift_us  # on the key's timeline
        newest_us = reading_us if row is None else max(reading_us, row.time_us)
        if first_us is not None and newest_us - reading_us > SKEW_US:  # newer readings have overtaken it
            age_us = self._rule.evidence_us(row, lambda reading: accepted_us(reading) - shift_us) - reading_us
            if age_us > SKEW_US:
                self._add_outdated(key, attributes, age_us)
                return []
        offset_us = shift_us - skew_us  # rule time minus the key's time
        latency_us = max(arrived_us - newest_us - offset_us, 0)
        lag_us = offset_us + latency_us // SECOND * SECOND  # whole seconds, so that jitter causes no write per reading
        if former is None and row is not None:
            self._table.mark_for_snapshot(key)  # a replay of its logged inputs would now ignore the outages
        self._remove_wait(key)
        self.set_timeline(key, Timeline(forwarder, shift_us, lag_us))
        is_behind_row = reading_us < newest_us and reading_us + offset_us < clock_us
        is_late = is_behind_row or self._rowless_newest_us.get(key, 0) - SKEW_US > reading_us + shift_us
        # In a report, the reading keeps its time and fires no timer. In other rules, a key's time never goes back.
        at_us, until_us = (reading_us, -NEVER) if self._rule.by_clock else (newest_us, newest_us)
        results = self._on_timeline(
            key,
            skew_us,
            lambda: self._table.take(key, at_us, arrival, attributes, is_late=is_late, fire_until_us=until_us),
        )
        for result in results:
            if result.what == "back":  # the first reading of a backlog is older than the `silent` that the cut caused
                result.at_us = max(result.at_us, result.since_us + self._silent_us)
        if self._is_alarm and key not in self._table.rows:
            self._record_rowless(key, reading_us + shift_us)
        return results

    def _record_rowless(self, key: Key, wall_us: int) -> None:
        if key not in self._rowless_newest_us:
            if len(self._rowless_newest_us) >= self._table.limits.parts or self._table.budget.fill >= ROWLESS_FILL:
                self._table.charge(-sum(TIME_SIZE + len(one) for one in self._rowless_newest_us))
                self._rowless_newest_us.clear()
            self._table.charge(TIME_SIZE + len(key))
        self._rowless_newest_us[key] = max(self._rowless_newest_us.get(key, 0), wall_us)

    def _add_outdated(self, key: Key, attributes: dict[str, Any], age_us: int) -> None:
        """Count a reading in the windows that still cover it, or skip it. The key's alarm and forwarder stay."""
        row = self._table.rows[key]
        if age_us < self._reach_us and not self._table.is_half_full:
            self._rule.add_to_windows(row, attributes, row.time_us)
            self._table.record_edit(key)
        else:
            self._table.skips.add("late", f"it is {seconds_text(age_us)} older than the reading behind its key's alarm")

    def due_us(self, key: Key, skew_us: int) -> int:
        """Return when `fire` has work to do for the key, in rule time, or NEVER."""
        row, timeline = self._table.rows[key], self.timelines[key]
        if row.due_us == NEVER:
            return NEVER
        if not timeline.forwarder:
            is_proven = row.due_us <= row.time_us  # by a later reading; otherwise the timer lags like the readings
            return row.due_us + (timeline.shift_us - skew_us if is_proven else timeline.lag_us)
        silence_us = self._rule.silence_due_us(row)
        silence_us = NEVER if silence_us == NEVER else silence_us + timeline.lag_us
        return silence_us if self.waits(key) else min(silence_us, row.due_us + timeline.shift_us - skew_us)

    def fire(self, key: Key, now_us: int, skew_us: int) -> list[RuleResult]:
        """Fire the key's next timer, which is due at the rule time `now_us`, or make it wait for proof."""
        row, timeline = self._table.rows[key], self.timelines[key]
        if not timeline.forwarder or row.due_us <= row.time_us:  # a later reading is proof, but has fired no report
            return self._on_timeline(key, skew_us, lambda: self._table.fire(key))
        self._remove_wait(key)
        if self._rule.silence_due_us(row) + timeline.lag_us <= now_us:
            # The row's time stays, so that a backlog still counts at its own times.
            self._table.mark_for_snapshot(key)
            return self._on_timeline(key, skew_us, lambda: self._table.with_key(key, self._rule.fire_silence(row)))
        self.waiting.setdefault(timeline.forwarder, {})[key] = None
        return []

    def confirm(self, key: Key, until_us: int, skew_us: int) -> list[RuleResult]:
        """Fire the key's timers up to the wall-clock time up to which its forwarder has delivered everything."""
        self._remove_wait(key)
        results: list[RuleResult] = []
        while key in self.timelines and self._table.rows[key].due_us + self.timelines[key].shift_us <= until_us:
            results += self._on_timeline(key, skew_us, lambda: self._table.fire(key))
        return results

    def _on_timeline(self, key: Key, skew_us: int, action: Callable[[], list[RuleResult]]) -> list[RuleResult]:
        """Change a key's row on its own timeline."""
        outages = self._rule.outages
        self._rule.set_outages(NO_OUTAGES)
        try:
            return self.in_rule_time(key, action(), skew_us)
        finally:
            self._rule.set_outages(outages)
            if key not in self._table.rows:
                self.remove(key)

    def in_rule_time(self, key: Key, results: list[RuleResult], skew_us: int) -> list[RuleResult]:
        """Convert the times of a key's results from its timeline, if it has one, and return the results."""
        if offset_us := self.offset_us(key, skew_us):
            for one in results:
                one.at_us += offset_us
                one.since_us += offset_us if one.since_us else 0
        return results

    def offset_us(self, key: Key, skew_us: int) -> int:
        """Return rule time minus the key's time."""
        return self.timelines[key].shift_us - skew_us if key in self.timelines else 0

    def waits(self, key: Key) -> bool:
        """Return whether the key has a timer that waits for proof."""
        return key in self.timelines and key in self.waiting.get(self.timelines[key].forwarder, ())

    def _remove_wait(self, key: Key) -> None:
        if self.waits(key):
            forwarder = self.timelines[key].forwarder
            del self.waiting[forwarder][key]
            if not self.waiting[forwarder]:
                del self.waiting[forwarder]

    def set_timeline(self, key: Key, timeline: Timeline) -> None:
        former = self.timelines.get(key)
        if former is None:
            self._table.charge(TIMELINE_SIZE)
        self.timelines[key] = timeline
        if timeline != former and self._table.changes is not None:
            self._table.changes.timelines[key] = None

    def remove(self, key: Key) -> None:
        """Delete a key's timeline, if it has one."""
        self._remove_wait(key)
        if self.timelines.pop(key, None) is not None:
            self._table.charge(-TIMELINE_SIZE)
            if self._table.changes is not None:
                self._table.changes.timelines[key] = None
