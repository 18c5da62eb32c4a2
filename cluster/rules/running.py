"""Runs one subscription's stateful rule, such as an alarm: keeps state per grouping key, and fires the keys' timers.

Readings are evaluated at their own timestamp. Timers fire on the rule's clock, which lags slightly, so a delayed
reading can still prevent a silence alarm. At equal times, timers fire before the reading is processed. A reading with
timestamp t is in a window during [t, t + length). Time is monotonic per key: an out-of-order reading is processed at
the key's latest time, unless the key's row was empty and has been removed.

There are three time modes:

    default   readings are processed in arrival order
    ordered   readings are buffered until the clock reaches them, and processed by (time, publisher, instance, sequence)
    at        the timestamp comes from an attribute, and each key has its own clock (`event_time.py`)

Without `at`, a reading's timestamp is the time at which the first broker accepted it; see `forwarded.py`.

The connection point calls `take` with each matching publication and `advance` with the time. It stops the clock while
matches cannot be delivered. Callers use wall-clock time. Internally the rule uses *rule time*, which is wall-clock time
minus the *skew*: the sum of the wall clock's jumps (`step`) and, for some rules, of the outages (`pause`). If the clock
is set forward by an hour, the skew grows by an hour, so no timer fires early.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from heapq import heapify, heappop, heappush
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.language.context import NO_CONTEXT, Context
from cluster.language.tree import Scalar
from cluster.language.zones import Zones, zones_of
from cluster.messages.erasures import ErasureRequest
from cluster.payloads.device_messages import PUBLISHER, listed_name
from cluster.payloads.reading_time import EDGE_TIME, ORIGIN_TIME
from cluster.rules.clocks import ASSUMED, KeyClock
from cluster.rules.event_time import BUFFERED_SIZE, EventTime, timestamp_us
from cluster.rules.forwarded import ForwardedKeys, Timeline, accepted_us, forwarded_us
from cluster.rules.gateways import Gateways
from cluster.rules.keys import ALL_BUCKETS, Key, bucket_bit, key_of_values, key_values
from cluster.rules.kinds import rule_of, states_of
from cluster.rules.needs import ValueCheck, alarms_on_absence, key_needs, unfit_name
from cluster.rules.outages import Outages
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleBudget, RuleInput, RuleLimits, RuleResult, decode_attributes, size_of
from cluster.rules.saved_state import FORMAT, SavedRuleState, decode_state, query_of, replay_steps
from cluster.rules.side_messages import SideMessages
from cluster.rules.silence import WatchedRow, eviction_of
from cluster.rules.skips import REASONS, clears_retained, value_text
from cluster.rules.spans import Months, ReadingCount
from cluster.rules.table import SUMMARY_FILL, RowStep, RowTable
from cluster.rules.top import TopRow
from cluster.rules.windows import NEVER
from cluster.wire.content import CONTENT, PLAIN_HEADS

RULE_SIZE, CHARACTER_SIZE = 1500, 70
"""Estimated memory of a rule without keys, in bytes: a fixed part, and a part per character of the rule's text."""
TIMER_SLACK = 64
"""A rule's timer heap is rebuilt, to drop stale entries, when its size exceeds 4 * scheduled keys + this number."""
EVICTION_PAUSE_US = 60_000_000
"""The longest time between two batches of silent keys that are evicted."""
ONE_KEY = key_of_values(())  # the key of all readings if the rule does not group them
_PLAIN_CONTENT = f"{next(iter(PLAIN_HEADS))}{{}}"  # stands in for the content of a publication that is not from MQTT
_BUFFERED_ORDER, _BUFFERED_KEY = itemgetter(slice(4)), itemgetter(5)  # parts of an entry of `_reorder_buffer`


class RunningRule:
    """The running state of one subscription's rule.

    Args:
        since_us: The wall-clock time at which the rule starts.
        budget: A memory budget shared with other rules.
        context: The values of `$names`. The caller may modify the mapping at any time.
        zones: As in `use_zones`.
    """

    def __init__(
        self,
        parsed: ParsedRule,
        since_us: int,
        limits: RuleLimits | None = None,
        budget: RuleBudget | None = None,
        context: Context = NO_CONTEXT,
        zones: bytes = b"",
    ) -> None:
        self.parsed = parsed
        self.text = parsed.text
        """The canonical text, which takes long to build."""
        self._query = query_of(self.text)
        self.limits = limits or RuleLimits()
        self.emitted = 0
        """Number of results emitted so far, which is also the latest result's sequence number."""
        self.clock_us = since_us
        """The rule time up to which all timers have fired."""
        self._skew_us = self._former_skew_us = 0
        """Wall-clock time minus rule time, now and before the latest step of the wall clock."""
        self._stall_us: int | None = None
        """The rule time at which the process stalled, or None if the latest step was not a stall."""
        self._context = context
        self._stops_in_outages = alarms_on_absence(parsed)
        """Whether rule time stands still in an outage. Otherwise, without `at`, the rule's deadlines are postponed."""
        self._outages = Outages()
        self._rule = rule_of(parsed, self.limits, context)
        self.side_messages = SideMessages(parsed)
        self._rule.is_sign_of_life = self.side_messages.is_sign_of_life
        self._per = parsed.per if parsed.per is not None and parsed.per.parts else None
        budget = budget or RuleBudget(self.limits.keys, NEVER)
        self.table = RowTable(self._rule, self.limits, budget, is_keyed=self._per is not None)
        self.rows, self.skips = self.table.rows, self.table.skips
        self._values = ValueCheck(parsed, context)
        self._is_alarm = parsed.rule in ("when", "silent")
        self.last_key: Key | None = None
        """The key of the most recent reading; None if that reading has no key."""
        self.buckets: int | None = None
        """The buckets whose keys this part of a divided condition processes; None for all keys."""
        self.is_space_short: Callable[[], bool] = bool  # `bool()` is False
        """Returns whether half of a limit outside the rule's budget is used, such as that on retained results."""
        self._reset()
        self.use_zones(zones)
        self._next_sweep_us = since_us + self.limits.forget_us  # when to look for idle keys next
        for key in parsed.expected_keys():
            row = self._rule.new(since_us)
            self._rule.expect(row)
            self.table.add_row(key, row)
            if self._event_time is not None:
                self._event_time.add(key, KeyClock(since_us, since_us, ASSUMED))
            self._schedule(key)

    def _reset(self) -> None:
        self.close()
        self.table.charge(RULE_SIZE + CHARACTER_SIZE * len(self.text) + (self.zones.size if self.zones else 0))

    @property
    def zones(self) -> Zones | None:
        return self._rule.zones

    def use_zones(self, packed: bytes) -> None:
        """Supply the zones that `in_zone` names, unless the rule has them. Other zones are ignored."""
        if packed and self.zones is None and (test := self.parsed.zone_test) is not None:
            zones = zones_of(packed)
            if zones.digest == test.digest:
                self._rule.zones = zones
                self.table.charge(zones.size)

    def close(self) -> None:
        """Discard the state, and release its share of the memory budget."""
        self.table.close()
        self._event_time = None if self.parsed.at is None else EventTime(self.parsed, self.table)
        self._forwarded = ForwardedKeys(self.parsed, self.table)
        self.timelines = self._forwarded.timelines  # has the keys whose readings come through a gateway or link
        self.gateways = Gateways(self.parsed.late or 0, self.table) if self.parsed.waits_for_gateways else None
        self._timers: list[tuple[int, Key]] = []
        """A heap of (due time, key). An entry is ignored unless `_scheduled` holds the same time for that key."""
        self._scheduled: dict[Key, int] = {}
        self.timed_steps = 0
        """Counts the work that time has caused: fired timers, buffered readings, and keys checked for idleness."""
        self._reorder_buffer: list[tuple[int, str, int, int, RuleInput, Key]] = []
        """With `ordered` and without `at`: a heap of buffered (time, publisher, instance, sequence, reading, key)."""
        self._waited: dict[Key, range] = {}  # the times in which a key's buffered readings may have been unread
        self._long_silent: list[tuple[Key, int]] = []
        """The idle keys that are kept only because they are silent, each with its row's time. The oldest is last."""

    @property
    def size(self) -> int:
        """The estimated memory of the rule's state, in bytes."""
        return self.table.size

    @property
    def clocks(self) -> Mapping[Key, KeyClock]:
        """The event time of each key; empty unless the rule has `at`."""
        return {} if self._event_time is None else self._event_time.clocks

    # Input ---------------------------------------------------------------------------------------------------------

    def take(self, arrival: RuleInput, attributes: dict[str, Any], now_us: int, waited_us: int = 0) -> list[RuleResult]:
        """Process a reading that matched the subscription's filter and arrives at `now_us`, and return the results.

        If the rule skips the reading, `skips.latest` gives the reason.

        Args:
            waited_us: While readings wait inside the broker, how much later than it was due this one may have been
                accepted. Otherwise 0.

        Raises:
            RefusedError: A state limit was exceeded, so later results would be wrong.
        """
        self.skips.latest = None
        key = self.last_key = self._key_of(attributes, arrival.publisher)
        if key is not None and self.buckets is not None and not self.buckets & bucket_bit(key):
            return []  # it was matched before the key was given to another part, which has it too
        if self._is_alarm and CONTENT in attributes and self._skip_non_reading(key, attributes, arrival.time_us):
            return []
        if key is None:
            needs = key_needs(self.parsed)
            name = unfit_name(needs, attributes)
            problem = "the coordinates are no position" if name is None else value_text(name, attributes)
            self.skips.add("no_key", f"{problem}, so the reading has no key for 'per {self._per}'")
            return []
        unusable = self._values.unusable(attributes)
        if unusable and self._event_time is not None and self._is_alarm and self._values.lacks_fix(attributes):
            # It must not advance its key's time. A tracker reports that it has no fix before it sends its backlog.
            self.skips.add("no_value", self._values.problem(unusable, attributes))
            return []
        # Two keys are evicted, because the new one may need more memory than an old one.
        results = self._evict_silent(2) if self._long_silent and key not in self.rows else []
        if self._event_time is None:
            results += self._take_by_arrival(key, arrival, attributes, now_us - self._skew_us, waited_us)
        else:
            results += self._event_time.take(
                key, arrival, attributes, now_us - self._skew_us, now_us, waited_us, is_usable=unusable is None
            )
            self._schedule(key)
        if unusable is not None and self.skips.latest is None:
            self.skips.add("no_value", self._values.problem(unusable, attributes))
        return self._numbered(results) if results else results

    def allows_quiet(self, size: int) -> bool:
        """Return whether `take_quiet` may be called for readings with `size` bytes of payload."""
        if not self._rule.has_quiet_readings or self.parsed.ordered or self._event_time is not None:
            return False
        is_busy = self.gateways is not None or self.timelines or self._long_silent
        return not is_busy and self.table.budget.fill_with(size) < SUMMARY_FILL  # so that rows may grow unchecked

    def take_quiet(
        self, readings: Iterable[tuple[RuleInput, dict[str, Any]]], now_us: int
    ) -> tuple[list[Key], tuple[RuleInput, dict[str, Any]] | None]:
        """Process readings like `take` while they are *quiet*, which most readings of an alarm are.

        A quiet reading only becomes its key's newest one, and postpones the key's silence.

        Returns the keys of the quiet readings, and the first other reading, which the caller must pass to `take`.
        """
        rows, take, is_empty, buckets = self.rows, self._rule.take_quiet, self._rule.is_empty, self.buckets
        key_of = self._key_of if self._per is None else self._per.key
        skew_us, has_stepped = self._skew_us, self._stall_us is not None or self._former_skew_us != self._skew_us
        since_us, now_us = self._outages.end_us, now_us - skew_us
        keys: list[Key] = []
        grown, other = 0, None
        for arrival, attributes in readings:
            key = key_of(attributes, arrival.publisher)
            at_us = self._rule_time(arrival, now_us) if has_stepped else arrival.time_us - skew_us
            content = attributes.get(CONTENT, _PLAIN_CONTENT)
            is_plain = type(content) is str and len(content) > 2 and content[:2] in PLAIN_HEADS
            is_local = EDGE_TIME not in attributes and ORIGIN_TIME not in attributes
            growth = row = None
            if key is not None and is_plain and is_local and since_us <= at_us <= now_us:
                row = rows.get(key)
                if row is None:  # only a key without a row can belong to another part
                    is_ready = buckets is None or bool(buckets & bucket_bit(key))
                else:  # it must be in order and before any timer; only `take` removes the empty row that an edit leaves
                    is_ready = row.time_us <= at_us < row.due_us and not is_empty(row)
                growth = take(row, arrival, attributes, at_us) if is_ready else None
            if key is None or growth is None:
                other = arrival, attributes
                break
            if row is not None:
                row.time_us = at_us
                row.size += growth
                grown += growth
            keys.append(key)
        if keys:
            self.skips.latest, self.last_key = None, keys[-1]
            self.table.record_quiet(keys, grown)
        return keys, other

    def _skip_non_reading(self, key: Key | None, attributes: dict[str, Any], now_us: int) -> bool:
        """Return whether an alarm skips an MQTT message because it is not a reading, and count it if so."""
        content = attributes[CONTENT]
        if type(content) is str and len(content) > 2 and content[:2] in PLAIN_HEADS:
            return False  # the usual case: a payload without a mark
        if clears_retained(attributes):
            self.skips.add("cleared", REASONS["cleared"])
            return True
        is_used, row = self.side_messages.is_used(attributes), None if key is None else self.rows.get(key)
        is_unwatched = row.silence.newest is None if isinstance(row, WatchedRow) else row is None
        if key is not None and is_unwatched and self.side_messages.record_heartbeat(key, attributes, now_us):
            advice = f"to count them, name their topic in the filter ({value_text('topic', attributes)})"
            self.skips.add("unwatched", f"{REASONS['unwatched']}; {advice}")
        elif not is_used:
            self.skips.add("no_reading", REASONS["no_reading"])
        return not is_used

    def _key_of(self, attributes: Mapping[str, Any], publisher: str) -> Key | None:
        return ONE_KEY if self._per is None else self._per.key(attributes, publisher)

    def _rule_time(self, arrival: RuleInput, now_us: int) -> int:
        own_us = arrival.time_us - self._skew_us
        if self._stall_us is not None:
            # Readings that were accepted during the stall get the time of its start, which keeps them in order.
            own_us = min(arrival.time_us - self._former_skew_us, max(own_us, self._stall_us))
        elif self._former_skew_us != self._skew_us:
            # The reading may have been accepted before the step, or on a machine whose clock was not set.
            former_us = arrival.time_us - self._former_skew_us
            own_us = former_us if abs(now_us - former_us) < abs(now_us - own_us) else own_us
        return own_us

    def _take_by_arrival(
        self, key: Key, arrival: RuleInput, attributes: dict[str, Any], now_us: int, waited_us: int
    ) -> list[RuleResult]:
        own_us = self._rule_time(arrival, now_us)
        if self._stops_in_outages:
            own_us += self._outages.since(own_us)  # the skew includes outages that came after the reading
        own_us = min(own_us, now_us)
        is_late = own_us < self.clock_us
        waited = range(own_us - waited_us, own_us + 1) if waited_us and self.parsed.silent else None
        if waited:
            self._excuse_silence(key, waited)
        if is_late or not self.parsed.ordered:
            return self._apply(key, own_us, arrival, attributes, is_late)
        self._buffer(key, own_us, arrival)
        if waited:  # the key's earlier readings may be buffered too, and have yet to set the deadline
            self._waited[key] = range(self._waited.get(key, waited).start, waited.stop)
        if self.table.changes is not None:
            self.table.changes.waiting[arrival] = own_us
        # If the buffer is full, process the oldest reading early instead of dropping it.
        fire_until_us = self.clock_us if waited else NEVER  # other keys' readings may still be on their way
        if len(self._reorder_buffer) > self.limits.parts:
            return self.table.report_overflow(key, arrival, own_us, "folding.parts") + self._apply_oldest(fire_until_us)
        if self.table.buffer_overflows(len(self._reorder_buffer)):
            return self.table.report_overflow(key, arrival, own_us) + self._apply_oldest(fire_until_us)
        return []

    def _excuse_silence(self, key: Key, waited: range) -> None:
        """Move a silence deadline behind a reading that may have been in its socket by then."""
        row = None if key in self.timelines else self.rows.get(key)
        if row is not None and (due_us := self._rule.silence_due_us(row)) in waited:
            self._rule.postpone_silence(row, waited.stop - due_us)
            self.table.mark_for_snapshot(key)

    def _buffer(self, key: Key, own_us: int, arrival: RuleInput) -> None:
        heappush(self._reorder_buffer, (own_us, arrival.publisher, arrival.instance, arrival.sequence, arrival, key))
        self.table.charge(BUFFERED_SIZE + size_of(arrival) + key.__sizeof__())

    def _unbuffer(self, key: Key, arrival: RuleInput) -> None:
        """Account for a reading that has been taken out of the reorder buffer."""
        self.table.charge(-BUFFERED_SIZE - size_of(arrival) - key.__sizeof__())
        if self.table.changes is not None:
            self.table.changes.waiting[arrival] = None

    def time_of(self, arrival: RuleInput) -> int:
        """Return the time by which the rule orders a reading: its timestamp with `at`, else its acceptance time."""
        if self.parsed.at is None:
            return accepted_us(arrival)
        return timestamp_us(decode_attributes(arrival.payload).get(self.parsed.at)) or 0

    def current(self) -> list[RuleResult]:
        """Return results that restate the current state, such as active alarms, with new sequence numbers."""
        by_key = (self._results_of(key, self._rule.current(row)) for key, row in self.rows.items())
        return self._numbered([one for results in by_key for one in results])

    def _results_of(self, key: Key, results: list[RuleResult]) -> list[RuleResult]:
        return self._forwarded.in_rule_time(key, self.table.with_key(key, results), self._skew_us)

    def describe(self, key: Key, now_us: int) -> str:
        """Describe a key's state for a user who asks why the rule emitted nothing. Take `key` from `last_key`."""
        now_us -= self._skew_us
        buffered = sum(other == key for *_, other in self._reorder_buffer)
        now_us = self._time_of(key, now_us)
        if self._event_time is not None:
            buffered = self._event_time.buffered(key)
        row = self.rows.get(key)
        waiting = f"{buffered:,} readings of its key are buffered, to be processed in time order"
        if buffered and row is None:
            return waiting
        state = self._rule.describe(row or self._rule.new(now_us), now_us)
        if self._forwarded.waits(key):
            state += f"; its timers wait until {self.timelines[key].forwarder!r} has delivered its backlog"
        elif self.gateways is not None and self.awaited:
            state += "; a period waits until the gateways have delivered their backlogs"
        return f"{state}; {waiting}" if buffered else state

    # Time ----------------------------------------------------------------------------------------------------------

    def advance(self, clock_us: int, most: int = NEVER) -> list[RuleResult]:
        """Advance the rule's clock, and return the results of the timers and buffered readings that become due.

        Timers can be due even if the clock does not move, because a late reading can set one in the past.

        Args:
            most: The clock stops after this many timers. `due_us` then shows that more are due.
        """
        clock_us = max(clock_us - self._skew_us, self.clock_us)
        results: list[RuleResult] = []
        while self._reorder_buffer and self._reorder_buffer[0][0] <= clock_us:
            results += self._apply_oldest()
            self.timed_steps += 1
        results += self._fire(clock_us, most)
        if self._timers and self.gateways is None:  # if `most` has left timers unfired, the clock stops at the next
            clock_us = min(clock_us, max(self._timers[0][0], self.clock_us))
        self.clock_us = clock_us
        if clock_us >= self._next_sweep_us:
            results += self._evict_idle(clock_us)
        if self._long_silent and (evicted := self._evict_silent(most)):
            results += evicted
            if len(evicted) >= most:
                self._next_sweep_us = min(self._next_sweep_us, clock_us + EVICTION_PAUSE_US)
        return self._numbered(results)

    @property
    def awaited(self) -> Collection[str]:
        """The gateways and links for whose progress a timer waits."""
        return self._forwarded.waiting.keys() if self.gateways is None else self.gateways.awaited

    def confirm(self, forwarder: str, until_us: int, *, is_assumed: bool = False) -> list[RuleResult]:
        """Fire the timers that wait for a gateway or link, which has delivered everything up to `until_us`.

        If that is only assumed, each key's timers are delayed as much as its newest reading was.
        """
        if self.gateways is not None:
            self.gateways.confirm(forwarder, until_us - self._skew_us, is_assumed)
            return []  # `advance` emits the reports, in batches
        buffered = {key for *_, key in self._reorder_buffer}
        results: list[RuleResult] = []
        for key in [key for key in self._forwarded.waiting.get(forwarder, ()) if key not in buffered]:
            delay_us = self.timelines[key].lag_us - self._forwarded.offset_us(key, self._skew_us) if is_assumed else 0
            results += self._forwarded.confirm(key, until_us - delay_us, self._skew_us)
            self._schedule(key)
        return self._numbered(sorted(results, key=attrgetter("at_us")))

    def finish(self, clock_us: int) -> list[RuleResult]:
        """Like `advance`, at the end of a recording, when no backlog can follow."""
        results = self.advance(clock_us)
        results += [one for forwarder in list(self.awaited) for one in self.confirm(forwarder, clock_us)]
        return results + self.advance(clock_us)

    @property
    def due_us(self) -> int:
        """The earliest wall-clock time at which `advance` may have work to do."""
        due_us = min(self._timers[0][0], self._next_sweep_us) if self._timers else self._next_sweep_us
        if self.gateways is not None:
            due_us = self.gateways.due_us(due_us, self.clock_us)
        return self._skew_us + (min(due_us, self._reorder_buffer[0][0]) if self._reorder_buffer else due_us)

    def pause(self, begin_us: int, end_us: int, grace_us: int = 0) -> None:
        """Exclude an outage, when no reading could arrive, from the rule's silence and alarm timers.

        Args:
            grace_us: Extra time for each key's next reading before it is reported as silent.
        """
        length_us = end_us - begin_us
        if not length_us:
            return
        if self.table.changes is not None:
            self.table.changes.has_new_outage = True
        if grace_us > 0 and self._event_time is None:
            self._postpone_local_keys(self._rule.postpone_silence, grace_us)
        # There are three ways to exclude it. With `at`, or if the clock went back, it counts as a step of the clock.
        # For an alarm on absence, rule time stands still. Otherwise time goes on, and each deadline is postponed.
        if self._event_time is not None or length_us < 0:
            self.step(length_us)
            self.clock_us = min(self.clock_us, end_us - self._skew_us)
            if self._event_time is not None and length_us > 0:
                self._event_time.record_outage(length_us, begin_us, end_us - self._skew_us, grace_us)
                for key in self.clocks:
                    self._schedule(key)
            return
        self._set_outages(self._outages.plus(begin_us - self._skew_us, end_us - self._skew_us))
        if self._stops_in_outages:
            self._outages = self._outages.shifted(-length_us)
            self._skew_us = self._former_skew_us = self._skew_us + length_us
            self._stall_us = None
            self.clock_us = min(self.clock_us, end_us - self._skew_us)
            self._adjust_forwarded(lag_us=grace_us)
        else:
            self._adjust_forwarded(lag_us=grace_us + length_us)
            self._postpone_local_keys(self._rule.postpone, length_us)

    def _postpone_local_keys(self, postpone: Callable[[Any, int], bool], by_us: int) -> None:
        for key, row in self.rows.items():
            if key not in self.timelines and postpone(row, by_us):
                self.table.mark_for_snapshot(key)

    def _set_outages(self, outages: Outages) -> None:
        self._outages = outages
        if not self._stops_in_outages:
            self._rule.set_outages(outages)

    def step(self, by_us: int, stalled_us: int | None = None) -> None:
        """Compensate for a wall clock that was set forward by `by_us`, or back if that is negative.

        Args:
            stalled_us: If the step is a stall of this process, the wall-clock time at which the stall began.
        """
        self._stall_us = None if stalled_us is None else stalled_us - self._skew_us
        self._former_skew_us = self._skew_us
        period = self.parsed.within if self.parsed.rule == "at_most" else self.parsed.every
        if self._event_time is not None or period is None or isinstance(period, ReadingCount):
            self._skew_us += by_us
        elif not isinstance(period, Months):
            # Periods stay aligned with the wall clock, so a step forward ends them. After a step back, whole periods
            # are repeated, so that the rule does not stall until the wall clock has caught up.
            self._skew_us = min(self._skew_us + round(by_us / period) * period, 0)
        # After a step back, the forwarded keys would otherwise stand still until the wall clock has caught up.
        self._adjust_forwarded(shift_us=self._skew_us - self._former_skew_us if by_us < 0 else 0)

    def _adjust_forwarded(self, *, shift_us: int = 0, lag_us: int = 0) -> None:
        """Add to the timelines of the forwarded keys, and schedule their timers by the current skew."""
        for key, one in self.timelines.items():
            self._forwarded.set_timeline(key, Timeline(one.forwarder, one.shift_us + shift_us, one.lag_us + lag_us))
            self._schedule(key)

    def pause_idle_keys(self, until_us: int) -> None:
        """Pause the clocks of idle keys until `until_us`, because backpressure may be delaying their readings."""
        if self._event_time is not None:
            self._skew_us += max(until_us - self.due_us, 0)

    def flush(self, key: Key, until_us: int) -> list[RuleResult]:
        """For a rule with `at`: process a key's buffered readings and timers up to an event time, without waiting."""
        assert self._event_time is not None, "only a rule with `at` has event time"
        return self._numbered(self._event_time.flush(key, until_us))

    def _apply_oldest(self, fire_until_us: int = NEVER) -> list[RuleResult]:
        own_us, _, _, _, arrival, key = heappop(self._reorder_buffer)
        self._unbuffer(key, arrival)
        results = self._fire(min(own_us, fire_until_us))
        results += self._apply(key, own_us, arrival, decode_attributes(arrival.payload), False)
        if (waited := self._waited.pop(key, None)) and own_us < waited[-1]:
            self._waited[key] = waited
            self._excuse_silence(key, waited)
        return results

    def _fire(self, until_us: int, most: int = NEVER) -> list[RuleResult]:
        """Fire the timers of all keys up to the rule time `until_us`, in time order, but at most `most`."""
        results: list[RuleResult] = []
        while most and self._timers and self._timers[0][0] <= until_us:
            due_us, key = heappop(self._timers)
            if self._scheduled.get(key) != due_us:
                continue
            if self.gateways is not None and not self.gateways.try_close(due_us, until_us):
                heappush(self._timers, (due_us, key))
                break
            del self._scheduled[key]
            most -= 1
            self.timed_steps += 1
            if self._due_of(key) <= due_us:  # `_schedule` leaves the heap alone when a timer is postponed
                results += self._fire_key(key, due_us)
                if self.gateways is not None and (missing := self.gateways.missing_count):
                    results[-1].values = {**(results[-1].values or {}), "missing_gateways": missing}
            self._schedule(key)
        return results

    def _fire_key(self, key: Key, due_us: int) -> list[RuleResult]:
        if key in self.timelines:
            return self._forwarded.fire(key, due_us, self._skew_us)
        return self.table.fire(key) if self._event_time is None else self._event_time.advance(key, due_us)

    def _apply(
        self, key: Key, at_us: int, arrival: RuleInput, attributes: dict[str, Any], is_late: bool
    ) -> list[RuleResult]:
        """Update the key's state with a reading that has no timestamp of its own, and return the results."""
        may_be_forwarded = EDGE_TIME in attributes or ORIGIN_TIME in attributes
        if self.gateways is not None:
            first_us = forwarded_us(arrival, attributes) if may_be_forwarded else None
            own_us = max(at_us, self.gateways.closed_us) if first_us is None else min(first_us - self._skew_us, at_us)
            if first_us is not None and not self.gateways.admit_reading(arrival.publisher, own_us, at_us, attributes):
                return []
            at_us = own_us
        elif key in self.timelines or (may_be_forwarded and forwarded_us(arrival, attributes) is not None):
            results = self._forwarded.take(key, arrival, attributes, at_us, self.clock_us, self._skew_us)
            self._schedule(key)
            return results
        fire_until_us = -NEVER  # the reading fires no timer
        if not self._rule.by_clock:
            row = self.rows.get(key)
            at_us = fire_until_us = at_us if row is None or at_us > row.time_us else row.time_us
        results = self.table.take(key, at_us, arrival, attributes, is_late=is_late, fire_until_us=fire_until_us)
        self._schedule(key)
        return results

    def _due_of(self, key: Key) -> int:
        if self._event_time is not None:
            return self._event_time.due_us(key)
        if key in self.timelines:
            return self._forwarded.due_us(key, self._skew_us)
        row = self.rows.get(key)
        return NEVER if row is None else row.due_us

    def _schedule(self, key: Key) -> None:
        due_us = self._due_of(key)
        if due_us == NEVER:
            self._scheduled.pop(key, None)
        elif due_us < self._scheduled.get(key, NEVER):
            self._scheduled[key] = due_us
            heappush(self._timers, (due_us, key))
            if len(self._timers) > 4 * len(self._scheduled) + TIMER_SLACK:
                # Most heap entries are stale (a flapping condition adds one per change), so rebuild the heap.
                self._timers = [(due_us, key) for key, due_us in self._scheduled.items()]
                heapify(self._timers)

    def _evict_idle(self, clock_us: int) -> list[RuleResult]:
        """Evict the keys that have been idle for `limits.forget_us`, have no timer, and whose windows are empty.

        State that never expires, such as a last value or a total, is evicted only when space is short, with a notice.
        So is a silent key, by `_evict_silent`.
        """
        self._long_silent.clear()
        self._next_sweep_us = clock_us + self.limits.forget_us // 8
        if self._event_time is None:
            lags = {key: one.lag_us for key, one in self.timelines.items()}
            active = [(key, row.time_us + lags.get(key, 0)) for key, row in self.rows.items()]
        else:
            active = [(key, clock.arrived_us) for key, clock in self.clocks.items()]
        self.timed_steps += len(active)
        results: list[RuleResult] = []
        for key, active_us in sorted(active, key=itemgetter(1)):
            idle_us = clock_us - active_us
            if idle_us < self.limits.forget_us:
                break
            row = self.rows.get(key)
            has_timer = self._due_of(key) != NEVER or self._forwarded.waits(key)
            if has_timer or (row is not None and not self._rule.is_evictable(row)):
                continue
            retention_us = 0 if row is None else self._rule.retention_us(row)
            if row is not None and self.parsed.silent is not None and self._rule.current(row):
                if self._per is not None and not idle_us < retention_us < NEVER:  # no window still has values
                    self._long_silent.append((key, row.time_us))
                continue
            if retention_us == NEVER and self._per is not None and self.table.is_half_full:
                results += self._results_of(key, [RuleResult("forgotten", self._time_of(key, clock_us))])
            elif retention_us > idle_us:
                continue
            self._remove(key)
        self._long_silent.reverse()
        return results

    def _evict_silent(self, most: int) -> list[RuleResult]:
        """While space is short, evict up to `most` of the keys that have been silent longest, and end their alarms."""
        results: list[RuleResult] = []
        while self._long_silent and len(results) < most and (self.table.is_half_full or self.is_space_short()):
            key, time_us = self._long_silent.pop()
            row = self.rows.get(key)
            if row is not None and row.time_us == time_us and self._due_of(key) == NEVER:  # still silent
                at_us = self._time_of(key, self.clock_us)
                ends = [eviction_of(one, at_us) for one in self._rule.current(row)]
                if self._rule.retention_us(row) == NEVER:
                    ends.append(RuleResult("forgotten", at_us))
                results += self._results_of(key, ends)
                self._remove(key)
        return results

    def time_of_key(self, key: Key, now_us: int) -> int:
        """Convert a wall-clock time to the timeline of a key's row."""
        return self._time_of(key, now_us - self._skew_us)

    def _time_of(self, key: Key, now_us: int) -> int:
        if self._event_time is None:
            return now_us - self._forwarded.offset_us(key, self._skew_us)
        return self._event_time.time_of(key, now_us)

    def retire(self, device: Mapping[str, Scalar], now_us: int) -> list[RuleResult]:
        """Delete the state of the device with these attribute values, and return the results, starting with "retired".

        The rule deletes each key that has all these values. In a key that combines devices, the rule removes the device
        from the ranking or from `how_many`. A later reading of the device creates new state.
        """
        return self._retire_among(self._keys(), device, now_us)

    def erase(self, request: ErasureRequest, now_us: int) -> list[RuleResult]:
        """Retire the devices of an erasure, which knows them only by name, and return the results."""
        names, results = request.names, list[RuleResult]()
        ranked_by = (self.parsed.distinct or self.parsed.latest) if self.parsed.top is not None else None
        for key in self._keys():
            key_parts = {} if self._per is None else self._per.named_values(key)
            own = {name: key_values(value)[0] for name, value in key_parts.items()}
            if own and listed_name(own, request.keys, str(own.get(PUBLISHER, ""))) in names:
                results += self._retire_among([key], own, now_us)
            elif ranked_by is not None and isinstance(row := self.rows.get(key), TopRow):
                for device in [own | {ranked_by: key_values(one)[0]} for one in row.names]:
                    if listed_name(device, request.keys, "") in names:
                        results += self._retire_among([key], device, now_us)
        return results

    def _retire_among(self, keys: Iterable[Key], device: Mapping[str, Scalar], now_us: int) -> list[RuleResult]:
        named = device if self._per is None else self._per.as_named_values(device)
        device_values = {name: key_of_values((value,)) for name, value in named.items()}
        results: list[RuleResult] = []
        deleted = set()
        for key in keys:
            key_parts = {} if self._per is None else self._per.named_values(key)
            if any(key_parts.get(name, value) != value for name, value in device_values.items()):
                continue
            row, rest = self.rows.get(key), {name: value for name, value in named.items() if name not in key_parts}
            at_us = max(self._time_of(key, now_us - self._skew_us), -NEVER if row is None else row.time_us)
            if not rest:  # the key alone identifies the device
                deleted.add(key)
                zones = [one.zone for one in self._rule.current(row)] if self.zones and row is not None else []
                ends = [
                    RuleResult("retired", at_us, values={**device, "state": state}, zone=zone)
                    for state in states_of(self.parsed)
                    for zone in zones or [None]
                ]
                results += self._results_of(key, ends)
                self._remove(key)
            elif row is not None and (changes := self._rule.retire(row, rest, at_us)) is not None:
                results += self._results_of(key, changes)
                self.table.record_edit(key)
                if key not in self.rows:
                    self._forwarded.remove(key)
                self._schedule(key)
        self._discard_buffered(deleted)
        return self._numbered(results)

    def _keys(self) -> dict[Key, None]:
        return dict.fromkeys(chain(self.rows, self.clocks, (key for *_, key in self._reorder_buffer)))

    def _discard_buffered(self, gone: Collection[Key]) -> None:
        for _, _, _, _, arrival, key in self._reorder_buffer:
            if key in gone:
                self._unbuffer(key, arrival)
                self._waited.pop(key, None)
        kept = (entry for entry in self._reorder_buffer if _BUFFERED_KEY(entry) not in gone)
        self._reorder_buffer = sorted(kept, key=_BUFFERED_ORDER)

    def _remove(self, key: Key) -> None:
        if key in self.rows:
            self.table.remove(key)
        if self._event_time is not None:
            self._event_time.remove(key)
        self._forwarded.remove(key)
        self._scheduled.pop(key, None)

    def _numbered(self, results: list[RuleResult]) -> list[RuleResult]:
        """Number the results, and convert their times from rule time to wall-clock time."""
        skew_us = self._skew_us if self._event_time is None else 0
        for result in results:
            self.emitted += 1
            result.number = self.emitted
            if skew_us:
                result.at_us += skew_us
                result.since_us += skew_us if result.since_us else 0
        return results

    # Serialisation -------------------------------------------------------------------------------------------------

    def head(self) -> SavedRuleState:
        """Return the rule's serialisable state, without the per-key state, the buffered readings and the zones."""
        *earlier, latest = self._outages.spans or [(0, 0)]
        return SavedRuleState(
            format=FORMAT,
            query=self._query,
            told=self.emitted,
            clock_us=self.clock_us,
            is_full=self.table.is_full,
            rows={},
            waiting=[],
            pause=latest,
            parts=self.limits.parts,
            skew_us=self._skew_us,
            earlier_pauses=earlier,
            gateways=self.gateways.known if self.gateways else {},
            closed_us=self.gateways.closed_us if self.gateways else 0,
        )

    def waiting(self) -> list[tuple[int, RuleInput]]:
        """Return the buffered readings as (timestamp, reading), in processing order."""
        buffered = self._reorder_buffer if self._event_time is None else self._event_time.waiting()
        return [(own_us, arrival) for own_us, _, _, _, arrival, _ in sorted(buffered, key=_BUFFERED_ORDER)]

    def encoded(self) -> bytes:
        """Serialise the whole state, for `restore`."""
        state = msgspec.structs.replace(
            self.head(), rows=self.rows, waiting=self.waiting(), clocks=self.clocks, timelines=self.timelines
        )
        return self._with_zones(state)

    def _with_zones(self, state: SavedRuleState) -> bytes:
        state.zones = self.zones.packed if self.zones else b""
        return msgspec.msgpack.encode(state)

    def divide(self, buckets: int, emitted: int) -> bytes:
        """Remove the keys in these buckets, and return them as the state of a rule that has emitted so many results.

        The rule ignores those keys from now on.
        """
        gone = dict.fromkeys(key for key in self._keys() if buckets & bucket_bit(key))
        state, clocks = self.head(), self.clocks
        state.told = emitted
        state.rows = {key: self.rows[key] for key in gone if key in self.rows}
        state.clocks = {key: clocks[key] for key in gone if key in clocks}
        state.timelines = {key: self.timelines[key] for key in gone if key in self.timelines}
        state.waiting = [
            (own_us, one)
            for own_us, one in self.waiting()
            if self._key_of(decode_attributes(one.payload), one.publisher) in gone
        ]
        encoded = self._with_zones(state)
        for key in gone:
            self._remove(key)
        self._discard_buffered(gone)
        self.buckets = (ALL_BUCKETS if self.buckets is None else self.buckets) & ~buckets
        return encoded

    def restore(self, state: bytes) -> None:
        """Load the state from the output of `encoded`. Raises ValueError like `resume`."""
        self.resume(decode_state(state), {})

    def resume(self, state: SavedRuleState, steps: Mapping[Key, list[RowStep]]) -> None:
        """Load a saved state, replay the inputs logged after it (`steps`), and rebuild the timers.

        Raises:
            ValueError: The state belongs to a different rule, or has an unknown format.
        """
        if not 1 <= state.format <= FORMAT or state.query not in (self._query, self.text):
            raise ValueError("the state is of another query or format")
        self._set_outages(state.outages)
        try:
            self.use_zones(state.zones)
        except FilterError as error:
            raise ValueError(error.reason) from error
        if steps:
            rule = rule_of(self.parsed, RuleLimits(parts=state.parts), self._context)
            rule.zones = self.zones
            if state.format >= 5:  # the steps of earlier formats took every message for a sign of life
                rule.is_sign_of_life = self._rule.is_sign_of_life
            replay_steps(rule, self._rule.outages, state, steps)
        self._reset()
        if self.gateways is not None:
            self.gateways.closed_us = state.closed_us
            for name, progress in state.gateways.items():
                self.gateways.add(name, progress)
        self.emitted, self.table.is_full = state.told, state.is_full
        self._skew_us = self._former_skew_us = state.skew_us
        keys = dict.fromkeys(state.rows)
        for key, row in state.rows.items():
            row.size = 0  # so that `add_row` charges its whole size
            self.table.add_row(key, row)
        for key in filter(self.rows.__contains__, state.timelines):
            self._forwarded.set_timeline(key, state.timelines[key])
        for own_us, arrival in state.waiting:
            attributes = decode_attributes(arrival.payload)
            own_key = self._key_of(attributes, arrival.publisher)
            if own_key is None:  # format 1 buffered readings without a key too
                if self.table.changes is not None:
                    self.table.changes.waiting[arrival] = None
            elif self._event_time is None:
                self._buffer(own_key, own_us, arrival)
            else:
                keys[own_key] = None
                self._event_time.buffer(own_key, own_us, arrival, self._values.unusable(attributes) is None)
        if self._event_time is not None and state.format == 1:
            self._event_time.resume(self._event_time.inherited_clocks(keys, state.clock_us, self.clock_us))
        else:
            # The sweep is due at once. Otherwise a rule that is restored every few days would never evict idle keys.
            self.clock_us = self._next_sweep_us = state.clock_us
            if self._event_time is not None:
                self._event_time.resume(state.clocks)
        for key in keys:
            self._schedule(key)
