"""Runs a rule on the timestamps in its readings (`at`), with a separate clock for each key.

A key's results depend only on that key's readings and on elapsed time. Its *watermark* is

    the key's newest timestamp  -  `late`  +  the rule time since that timestamp arrived

Timers fire, and buffered readings are processed in time order, when the watermark reaches them. The watermark is not
monotonic: after a silence, a backfill takes it back to the backfilled readings. The key's processed time is monotonic.

A long `late` would delay every alarm by as much. So an alarm does not wait for a key whose readings are evenly spaced:
such a key has no gap that a late reading could fill.

The hard case is a timestamp far from the expected one, which may be a backfill, a replay, one corrupt reading or a
reset clock. Such a reading is skipped if it is too old or in the future. If the following readings agree with it and
advance in real time, the device's clock has been set, and the key continues with a correction. docs/reference/
event-time.md defines the behaviour.

`stamp_us` is a reading's timestamp, and `at_us` is that time after the correction. `now_us` is the *rule time*: the
broker's wall clock (`wall_us`) without its steps and outages. See `clocks.py`.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from heapq import heapify, heappop, heappush
from typing import Any

from cluster.helpers.timestamps import is_unset, unambiguous_seconds_at
from cluster.rules.clocks import ASSUMED, EARLIEST_US, INHERITED, JITTER_US, OWN, KeyClock
from cluster.rules.durations import SECOND
from cluster.rules.keys import Key
from cluster.rules.needs import SKEW_US, combines_devices, reach_us
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleInput, RuleResult, decode_attributes, seconds_text, size_of
from cluster.rules.skips import value_text
from cluster.rules.table import LARGE_FILL, RowTable
from cluster.rules.windows import NEVER

FARTHEST_S = 10**10
"""The largest distance from 1970 at which a timestamp is valid (317 years)."""
LIVE_US = 86_400 * SECOND
"""Readings that lag the broker's clock by more than this are treated as a replay of old data.

A key whose time advances in real time counts as live despite the lag.
"""
LEAP_US = 2 * 366 * 86_400 * SECOND
"""A timestamp that jumps by more than this is treated as corrupt.

The jump is measured from the key's time. It is accepted if the broker's clock or the next reading supports it.
"""
CLOCK_SIZE, BUFFERED_SIZE = 500, 120
"""Estimated memory in bytes of a key's clock, and of a reading's entry in the key's buffer."""

type Buffered = tuple[int, str, int, int, RuleInput, bool]
"""A buffered reading: its time, publisher, instance and sequence, the reading, and whether it has a usable value."""


def timestamp_us(value: Any) -> int | None:
    """Return an attribute's value as a time in microseconds since 1970, or None if it is not a valid time."""
    is_seconds = (type(value) is int or type(value) is float) and 0 <= value < FARTHEST_S
    seconds = value if is_seconds else unambiguous_seconds_at(value)
    return round(seconds * SECOND) if seconds is not None and abs(seconds) < FARTHEST_S else None


class EventTime:
    """The clocks and reorder buffers of the keys of one rule with `at`."""

    def __init__(self, parsed: ParsedRule, table: RowTable) -> None:
        assert parsed.at is not None
        self._attribute = parsed.at
        self._table = table
        self._rule = table.rule
        self._late_us = parsed.late or 0
        self._silent_us = parsed.silent or 0
        self._reach_us = reach_us(parsed)  # how far out of order a reading may be and still be used
        self._is_ordered = parsed.ordered  # whether readings must wait for the watermark, even urgent ones
        self._is_periodic = self._rule.period_end(0) != NEVER and self._rule.by_clock  # reports on fixed periods
        self._is_stateless = parsed.rule == "only" and self._reach_us == NEVER
        # Whether readings wait for the watermark. A periodic report that tolerates disorder keeps its periods open.
        self._reorders = parsed.ordered or (self._late_us > 0 and not (self._is_periodic and self._reach_us))
        self._watches_gaps = parsed.rule in ("when", "silent")  # whether a gap in the readings can raise an alarm
        is_alarm = self._watches_gaps or parsed.rule == "only"
        self._trusts_spacing = self._reorders and is_alarm and not parsed.ordered and not combines_devices(parsed)
        self._grace_us = 0
        """The time that devices have to reconnect after the latest outage."""
        self.clocks: dict[Key, KeyClock] = {}
        self._waiting: dict[Key, list[Buffered]] = {}  # each key's buffer, as a heap; `[0][0]` is its earliest time
        self._clock_only: OrderedDict[Key, None] = OrderedDict()
        """The keys with no state except a clock, least recently used first. They are evicted when memory is short."""
        self._inherited: list[tuple[int, Key]] = []
        """A heap of (next timer, key) for the keys restored from storage format 1, which share one clock."""

    # Readings ------------------------------------------------------------------------------------------------------

    def take(
        self,
        key: Key,
        arrival: RuleInput,
        attributes: dict[str, Any],
        now_us: int,
        wall_us: int,
        waited_us: int,
        *,
        is_usable: bool,
    ) -> list[RuleResult]:
        """Process or buffer a reading that arrives at the rule time `now_us`, and return the results."""
        stamp_us = timestamp_us(attributes.get(self._attribute))
        clock = self.clocks.get(key)
        if stamp_us is None:
            self._table.skips.add("no_time", f"{value_text(self._attribute, attributes)}, but 'at' needs a time")
            if clock is not None:
                self._note_sign_of_life(key, clock, arrival, now_us)
            return []
        results = self._advance_inherited(key, stamp_us) if self._inherited and stamp_us < wall_us - LIVE_US else []
        if self._clock_only:
            self._clock_only.pop(key, None)
            self._evict_clocks()
        clock = self.clocks.get(key) or self.add(key, KeyClock(wall_us, now_us, ASSUMED))
        at_us = self._check_timestamp(clock, stamp_us, attributes, now_us, wall_us)
        if at_us is None:
            self._note_sign_of_life(key, clock, arrival, now_us)
        else:
            former_us, is_watched = clock.newest_us, self._silent_us and clock.origin == OWN
            results += self._update_clock(key, clock, at_us, arrival, now_us, wall_us)
            if waited_us and is_watched and clock.gap is None and 0 <= at_us - former_us - self._silent_us <= waited_us:
                clock.gap = former_us, at_us - former_us  # the device may have waited for the broker
            results += self._buffer_or_apply(key, clock, at_us, arrival, attributes, now_us, is_usable)
        self._track_clock(key)
        return results

    def _check_timestamp(
        self, clock: KeyClock, stamp_us: int, attributes: dict[str, Any], now_us: int, wall_us: int
    ) -> int | None:
        """Validate a reading's timestamp, and return it corrected for the device's clock error.

        If the reading must be skipped, count it and return None.
        """
        # Most readings need no further checks: the clock is not corrected, and the timestamp is in order and not in the
        # future.
        is_usual = not clock.shift_us and clock.origin == OWN and clock.done_us <= stamp_us <= wall_us + SKEW_US
        if is_usual and clock.newest_us <= stamp_us < clock.newest_us + LEAP_US:
            clock.suspect = None
            return stamp_us
        expected_us = wall_us if clock.origin == ASSUMED else clock.expected_us(now_us) + clock.outage_us
        at_us = clock.corrected_us(stamp_us, expected_us, wall_us) if clock.shift_us else stamp_us
        is_future = at_us > max(wall_us, expected_us) + SKEW_US
        # For a periodic report, a reading is too old only if its whole period has closed.
        is_stale = (self._rule.period_end(at_us) - 1 if self._is_periodic else at_us) < clock.done_us
        if is_future or (is_stale and not self._is_stateless):
            # Only a timestamp in the future, or one that goes back, suggests that the device's clock was set. Any other
            # stale reading has merely been delayed.
            is_back = at_us <= clock.newest_us if self._is_periodic else at_us < clock.newest_us - self._late_us
            if is_future or is_back:
                # A repeated timestamp is usually a duplicate. It shows a stopped clock only if it is implausible.
                may_have_stopped = is_future or stamp_us < max(EARLIEST_US, expected_us - LEAP_US)
                if clock.record_implausible(stamp_us, now_us, may_have_stopped=may_have_stopped):
                    # The key adopts the device's new clock, and its own time continues without a jump.
                    clock.shift_us, clock.suspect = expected_us - stamp_us, None
                    return expected_us
            elif self._trusts_spacing:
                clock.note_spacing(at_us)
            behind_us = clock.done_us - at_us
            if is_future:
                reason, problem = "future", f"{seconds_text(at_us - wall_us)} ahead of the broker's clock"
            elif self._is_periodic:
                reason, problem = "late", "in a period that has already closed; a longer 'late' keeps periods open"
            elif behind_us > self._reach_us:
                reason = "late"
                problem = f"{seconds_text(behind_us)} before a reading of its key that was already processed"
            else:
                return at_us  # out of order, but recent enough for the rule to use it
            self._table.skips.add(reason, f"{value_text(self._attribute, attributes)}, {problem}")
            return None
        # A jump of years that still ends in the past passes the test for the future. Accepting one corrupt timestamp
        # would make all real readings late, so the next reading must confirm the jump.
        is_leap = EARLIEST_US <= expected_us < at_us - LEAP_US and at_us < wall_us - LIVE_US
        if is_leap and (clock.suspect is None or abs(stamp_us - clock.suspect[0]) > LEAP_US):
            clock.suspect = stamp_us, now_us
            self._table.skips.add("future", f"{value_text(self._attribute, attributes)}, years after its key's time")
            return None
        # This also ends a correction, if `corrected_us` found that the device's clock is right again.
        clock.shift_us, clock.suspect = at_us - stamp_us, None
        return at_us

    def _update_clock(
        self, key: Key, clock: KeyClock, at_us: int, arrival: RuleInput, now_us: int, wall_us: int
    ) -> list[RuleResult]:
        """Advance the key's clock to a reading's time, and return any rule results that this triggers.

        Results arise only when the key changes timeline: at an expected key's first reading, or when a device's clock
        is set.
        """
        results: list[RuleResult] = []
        if clock.origin == ASSUMED and (row := self._table.rows.get(key)) is not None:
            # The key is listed in `expect`, and has been watched on the broker's clock until now.
            results = [RuleResult("back", at_us, arrival, since_us=one.since_us) for one in self._rule.current(row)]
            self._table.with_key(key, results)
            self._table.remove(key)
            self._table.add_row(key, row := self._rule.new(at_us))
            self._rule.expect(row)
            clock.time_us = at_us
        elif self._watches_gaps and clock.origin == OWN and (leap_us := at_us - clock.expected_us(now_us)) > JITTER_US:
            has_got_date = is_unset(clock.newest_us / SECOND) and not is_unset(at_us / SECOND)
            was_set = has_got_date or (clock.is_live and abs(at_us - wall_us) <= SKEW_US)
            # The device's clock was set forward. The skipped time has not passed, so the timers move with it.
            if leap_us > self._late_us + JITTER_US and was_set:
                results = self._process_until(key, clock, clock.newest_us)
                clock.gap = clock.newest_us, leap_us
                if key in self._table.rows and self._rule.postpone(self._table.rows[key], leap_us):
                    self._table.mark_for_snapshot(key)
        if self._trusts_spacing and clock.origin == OWN:
            clock.note_spacing(at_us)
        if clock.origin != OWN or at_us > clock.newest_us:
            clock.advance(at_us, now_us)
        elif at_us == clock.newest_us:
            self._note_sign_of_life(key, clock, arrival, now_us)
        return results

    def _buffer_or_apply(
        self,
        key: Key,
        clock: KeyClock,
        at_us: int,
        arrival: RuleInput,
        attributes: dict[str, Any],
        now_us: int,
        is_usable: bool,
    ) -> list[RuleResult]:
        """Buffer a reading until the watermark reaches it, or process it now."""
        watermark_us = clock.newest_us - self._late_us
        is_newest = at_us == clock.newest_us
        has_stopped = is_newest and now_us - clock.arrived_us > self._late_us + SKEW_US
        if has_stopped and not (self._is_periodic or self._is_stateless):
            at_us = clock.expected_us(now_us)  # the device repeats one timestamp, so elapsed time takes over
            watermark_us = at_us - self._late_us
        results: list[RuleResult] = []
        if not self._reorders or at_us < watermark_us:
            results += self._apply(key, clock, at_us, arrival, attributes, at_us < watermark_us, is_usable)
        else:
            self.buffer(key, at_us, arrival, is_usable)
            # Do not wait for the watermark if order is irrelevant, no reading seems missing, or an alarm changes.
            if not self._is_ordered and (
                self._is_stateless
                or (is_newest and (clock.is_complete(watermark_us) or self._is_urgent(key, attributes)))
            ):
                results += self._process_until(key, clock, at_us)
        results += self._process_until(key, clock, watermark_us)
        if key in self._waiting and self._table.buffer_overflows(self.buffered(key)):
            results += self._table.report_overflow(key, arrival, at_us)
            results += self._apply_oldest(key, clock)
        return results

    def _is_urgent(self, key: Key, attributes: dict[str, Any]) -> bool:
        return self._rule.is_urgent(self._table.rows.get(key), attributes)

    def _apply(
        self,
        key: Key,
        clock: KeyClock,
        stamp_us: int,
        arrival: RuleInput,
        attributes: dict[str, Any],
        is_late: bool,
        is_usable: bool,
    ) -> list[RuleResult]:
        """Pass a reading to the rule. If the rule has state and no periods, the key's time never goes back."""
        at_us, fire_until_us = stamp_us, -NEVER  # -NEVER fires no timer
        if not self._is_periodic:
            if is_usable and stamp_us > clock.done_us:
                clock.done_us = stamp_us if stamp_us <= clock.newest_us else max(clock.done_us, clock.newest_us)
            if not self._is_stateless:
                at_us = clock.time_us = stamp_us if stamp_us > clock.time_us else clock.time_us
            fire_until_us = at_us
            if clock.gap is not None:
                fire_until_us = clock.fire_until_us(at_us)
                if at_us >= sum(clock.gap):  # the gap's start plus its length
                    clock.gap = None
        is_late = is_late or at_us > stamp_us
        return self._table.take(key, at_us, arrival, attributes, is_late=is_late, fire_until_us=fire_until_us)

    def _note_sign_of_life(self, key: Key, clock: KeyClock, arrival: RuleInput, now_us: int) -> None:
        """Treat a reading that does not advance its key's clock as a sign of life, which prevents a false "silent"."""
        row = self._table.rows.get(key)
        if row is None or not self._watches_gaps or now_us - clock.arrived_us < SECOND:
            return
        is_alive = self._rule.is_sign_of_life(decode_attributes(arrival.payload))
        if is_alive and self._rule.restart_silence(row, clock.expected_us(now_us)):
            self._table.mark_for_snapshot(key)

    # Time ----------------------------------------------------------------------------------------------------------

    def due_us(self, key: Key) -> int:
        """Return when the key's next timer or buffered reading is due in rule time, or NEVER."""
        clock = self.clocks.get(key)
        next_us = NEVER if clock is None else self._next_us(key, clock)
        if clock is None or next_us == NEVER:
            return NEVER
        return next_us + self._late_us - clock.newest_us + clock.arrived_us  # when the watermark reaches `next_us`

    def advance(self, key: Key, now_us: int) -> list[RuleResult]:
        """Process an idle key's timers and buffered readings that are due at the rule time `now_us`."""
        return self.flush(key, self.clocks[key].expected_us(now_us) - self._late_us)

    def flush(self, key: Key, until_us: int) -> list[RuleResult]:
        """Process the key's buffered readings and timers up to the event time `until_us`."""
        results = self._process_until(key, self.clocks[key], until_us)
        self._track_clock(key)
        return results

    def _next_us(self, key: Key, clock: KeyClock) -> int:
        row, waiting = self._table.rows.get(key), self._waiting.get(key)
        timer_us = NEVER if row is None else row.due_us
        if not waiting:
            return timer_us
        reading_us = waiting[0][0]
        return timer_us if timer_us <= clock.fire_until_us(reading_us) else reading_us

    def _process_until(self, key: Key, clock: KeyClock, until_us: int) -> list[RuleResult]:
        """Process the key's buffered readings and timers up to `until_us`, in time order."""
        results: list[RuleResult] = []
        while (next_us := self._next_us(key, clock)) <= until_us:
            if key in self._waiting and self._waiting[key][0][0] == next_us:
                results += self._apply_oldest(key, clock)
            else:
                clock.time_us = max(clock.time_us, next_us)
                results += self._table.fire(key)
        if self._is_periodic:
            clock.done_us = max(clock.done_us, clock.time_us, min(until_us, clock.newest_us - self._late_us))
        return results

    def record_outage(self, length_us: int, wall_us: int, now_us: int, grace_us: int) -> None:
        """Record a broker outage, so that the gap in readings is not blamed on the devices.

        The outage began at `wall_us`. Only the keys that were live are excused, and get `grace_us` to reconnect.
        """
        self._grace_us = grace_us
        for key, clock in self.clocks.items():
            clock.arrived_us = min(clock.arrived_us, now_us)
            is_live = clock.is_live or clock.outage_us or wall_us - clock.expected_us(now_us) < LIVE_US
            if is_live and self._watches_gaps and clock.origin != ASSUMED:
                clock.gap, clock.is_live = (clock.newest_us, clock.outage_us + length_us), False
            if clock.outage_us or clock.origin == ASSUMED:
                self._allow_for_reconnecting(key)
            self._mark_unsaved(key)

    def _allow_for_reconnecting(self, key: Key) -> None:
        """Postpone a key's silence timer. A buffered reading would reset the timer, so the buffer must empty first."""
        row = self._table.rows.get(key)
        if row is not None and key not in self._waiting and self._rule.postpone_silence(row, self._grace_us):
            self._table.mark_for_snapshot(key)

    def _advance_inherited(self, key: Key, stamp_us: int) -> list[RuleResult]:
        """Advance the keys in `_inherited` to the time of another key's replayed reading, as their shared clock did."""
        results: list[RuleResult] = []
        while self._inherited and self._inherited[0][0] <= stamp_us - self._late_us:
            next_us, other = heappop(self._inherited)
            clock = self.clocks.get(other)
            if clock is not None and clock.origin == INHERITED and other != key:
                results += self._process_until(other, clock, next_us)
                heappush(self._inherited, (self._next_us(other, clock), other))
                self._track_clock(other)
        return results

    def time_of(self, key: Key, now_us: int) -> int:
        """Return the key's event time at the rule time `now_us`."""
        clock = self.clocks.get(key)
        return now_us if clock is None else clock.expected_us(now_us)

    # Buffers and clocks --------------------------------------------------------------------------------------------

    def buffer(self, key: Key, at_us: int, arrival: RuleInput, is_usable: bool) -> None:
        entry = at_us, arrival.publisher, arrival.instance, arrival.sequence, arrival, is_usable
        heappush(self._waiting.setdefault(key, []), entry)
        self._table.charge(BUFFERED_SIZE + size_of(arrival))
        if self._table.changes is not None:
            self._table.changes.waiting[arrival] = at_us

    def _apply_oldest(self, key: Key, clock: KeyClock) -> list[RuleResult]:
        at_us, _, _, _, arrival, is_usable = self._pop_oldest(key)
        results = self._apply(key, clock, at_us, arrival, decode_attributes(arrival.payload), False, is_usable)
        if clock.outage_us:
            self._allow_for_reconnecting(key)
        return results

    def _pop_oldest(self, key: Key) -> Buffered:
        waiting = self._waiting[key]
        oldest = heappop(waiting)
        if not waiting:
            del self._waiting[key]
        _, _, _, _, arrival, _ = oldest
        self._table.charge(-BUFFERED_SIZE - size_of(arrival))
        if self._table.changes is not None:
            self._table.changes.waiting[arrival] = None
        return oldest

    def buffered(self, key: Key) -> int:
        """Return the number of a key's readings that wait for its watermark."""
        return len(self._waiting.get(key, ()))

    def waiting(self) -> Iterator[Buffered]:
        for waiting in self._waiting.values():
            yield from waiting

    def add(self, key: Key, clock: KeyClock) -> KeyClock:
        self.clocks[key] = clock
        self._table.charge(CLOCK_SIZE + len(key))
        self._mark_unsaved(key)
        return clock

    def remove(self, key: Key) -> None:
        """Delete a key's clock and buffered readings, if it has any."""
        while key in self._waiting:
            self._pop_oldest(key)
        if self.clocks.pop(key, None) is not None:
            self._clock_only.pop(key, None)
            self._table.charge(-CLOCK_SIZE - len(key))
            self._mark_unsaved(key)

    def _track_clock(self, key: Key) -> None:
        """Mark the key's clock as changed, and as evictable if the key has no other state."""
        self._mark_unsaved(key)
        if key not in self._table.rows and key not in self._waiting:
            self._clock_only[key] = None

    def _evict_clocks(self) -> None:
        while self._clock_only and (
            len(self._clock_only) >= self._table.limits.keys or self._table.budget.fill >= LARGE_FILL
        ):
            self.remove(next(iter(self._clock_only)))

    def _mark_unsaved(self, key: Key) -> None:
        if self._table.changes is not None:
            self._table.changes.clocks[key] = None

    def resume(self, clocks: Mapping[Key, KeyClock]) -> None:
        """Load stored clocks. The rows and buffered readings must be loaded already."""
        for key, clock in clocks.items():
            self.add(key, clock)
            self._track_clock(key)
        self._inherited = [(self._next_us(key, one), key) for key, one in clocks.items() if one.origin == INHERITED]
        heapify(self._inherited)

    def inherited_clocks(self, keys: Iterable[Key], watermark_us: int, now_us: int) -> dict[Key, KeyClock]:
        """Create per-key clocks for state stored in format 1, in which all keys shared `watermark_us`."""
        clocks = {}
        for key in keys:
            row = self._table.rows.get(key)
            clock = clocks[key] = KeyClock(watermark_us + self._late_us, now_us, INHERITED)
            if row is not None and not self._is_periodic:
                clock.time_us = row.time_us
                clock.newest_us = max(clock.newest_us, row.time_us)
        return clocks
