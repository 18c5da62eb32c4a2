"""Tracks event time for each grouping key of a rule, and detects jumps of the broker's wall clock.

A key's clock relates two timelines: the timestamps of the key's readings, and the *rule time*, which is the broker's
time without clock steps and outages. Between readings, the key's time advances at the pace of the rule time.

`stamp_us` is a reading's timestamp, `now_us` the rule time, and `wall_us` the time on the broker's wall clock.
"""

import msgspec

from cluster.helpers.timestamps import EARLIEST
from cluster.rules.durations import SECOND

EARLIEST_US = round(EARLIEST) * SECOND
_LONG_AGO_US = -(1 << 62)  # earlier than every timestamp
JITTER_US = 5 * SECOND
"""The tolerated jitter in a device's latency. A larger variation counts as a change of the device's clock."""
CONFIRMED_US = 30 * SECOND
"""How long a device must send consistently wrong timestamps before they are corrected instead of skipped."""
EVEN_INTERVALS = 4
"""The number of about equal intervals after which a key's readings count as evenly spaced."""
STEP_US = SECOND
"""A larger change of the broker's wall clock counts as a jump. The grace period absorbs smaller corrections."""

OWN, ASSUMED, INHERITED = range(3)
"""The possible sources of a key's event time.

OWN is the key's readings. ASSUMED is the broker's clock, before the first reading. INHERITED is state stored in format
1, which had one clock per rule.
"""


class KeyClock(msgspec.Struct, array_like=True, gc=False):
    """The event-time clock of one grouping key, driven by the timestamps in its readings.

    Times are on the key's timeline, unless they are described as rule time.
    """

    newest_us: int
    """The latest timestamp of the key's readings."""
    arrived_us: int
    """When the newest timestamp first arrived, in rule time."""
    origin: int = OWN
    done_us: int = _LONG_AGO_US
    """The cutoff for late readings: an older reading can no longer be put in order.

    For periodic reports, the periods up to this time are closed.
    """
    time_us: int = _LONG_AGO_US
    """The time of the key's latest processed reading or timer."""
    is_live: bool = False
    """Whether the key's readings arrive in real time, rather than as a replay or backfill.

    That is the case if the last two timestamps were as far apart as their arrivals.
    """
    shift_us: int = 0
    """The correction that is added to the device's timestamps, after the key has adopted a wrong clock."""
    suspect: tuple[int, int] | None = None
    """The first reading in the current run of implausible timestamps: (uncorrected timestamp, arrival in rule time)."""
    gap: tuple[int, int] | None = None
    """(start, length) of a gap in the readings that was caused by an outage, a wait or a clock jump."""
    interval_us: int = 0
    intervals: int = 0
    """How many of the latest readings in a row were about `interval_us` apart."""
    uneven_us: int = _LONG_AGO_US
    """The timestamp at which the spacing of the readings last changed. A reading may be missing before it."""

    @property
    def outage_us(self) -> int:
        """The total outage time since the key's newest reading.

        A device's clock runs on during an outage, whereas rule time does not.
        """
        if self.gap is None:
            return 0
        start_us, length_us = self.gap
        return length_us if start_us == self.newest_us else 0

    def expected_us(self, now_us: int) -> int:
        """Return the timestamp that a reading should have if it arrives at the rule time `now_us`."""
        return self.newest_us + now_us - self.arrived_us if now_us > self.arrived_us else self.newest_us

    def corrected_us(self, stamp_us: int, expected_us: int, wall_us: int) -> int:
        """Correct a timestamp from a device whose clock is known to be off.

        The timestamp is returned unchanged if the device's or the broker's clock is right again.
        """
        shifted_us = stamp_us + self.shift_us
        if self.is_live and stamp_us > shifted_us and abs(stamp_us - wall_us) <= JITTER_US:  # right again
            return stamp_us
        if abs(shifted_us - expected_us) < abs(stamp_us - expected_us):  # the correction still fits better
            return shifted_us
        is_backfill = self.newest_us < shifted_us < expected_us and abs(stamp_us - expected_us) > JITTER_US
        return shifted_us if is_backfill else stamp_us

    def record_implausible(self, stamp_us: int, now_us: int, *, may_have_stopped: bool) -> bool:
        """Record an implausible timestamp, and return whether the device's clock is now confirmed to be wrong.

        Args:
            may_have_stopped: Whether a repeated timestamp shows a stopped clock, rather than a duplicated old reading.
        """
        if self.suspect is not None:
            first_stamp_us, first_arrived_us = self.suspect
            advanced_us, elapsed_us = stamp_us - first_stamp_us, now_us - first_arrived_us
            # After a device's clock is adjusted, its timestamps still advance with real time. Corrupt ones do not.
            keeps_pace = abs(advanced_us - elapsed_us) <= max(JITTER_US, elapsed_us // 10)
            if keeps_pace or (may_have_stopped and not advanced_us):
                return elapsed_us >= CONFIRMED_US
        self.suspect = stamp_us, now_us
        return False

    def advance(self, stamp_us: int, now_us: int) -> None:
        """Advance the key's clock to the timestamp of a new reading."""
        elapsed_us = now_us - self.arrived_us
        error_us = abs(stamp_us - self.newest_us - elapsed_us)
        self.is_live = error_us < JITTER_US and error_us < elapsed_us // 2 and self.origin == OWN
        self.newest_us, self.origin = stamp_us, OWN
        if elapsed_us > 0:
            self.arrived_us = now_us

    def note_spacing(self, stamp_us: int) -> None:
        """Compare a reading's distance from the newest timestamp with the key's earlier intervals."""
        interval_us = stamp_us - self.newest_us
        if interval_us <= 0:
            self.intervals, self.uneven_us = 0, self.newest_us
        elif self.intervals and 4 * abs(interval_us - self.interval_us) <= self.interval_us:  # within 25 %
            self.intervals += 1
        else:
            self.uneven_us = stamp_us if self.intervals else self.uneven_us
            self.interval_us, self.intervals = interval_us, 1

    def is_complete(self, watermark_us: int) -> bool:
        """Return whether no reading seems to be missing after the watermark, judging by their even spacing."""
        return self.intervals >= EVEN_INTERVALS and self.uneven_us <= max(watermark_us, self.done_us)

    def fire_until_us(self, at_us: int) -> int:
        """Return the time up to which timers should fire before a reading at `at_us` is processed.

        That is `at_us`, less any gap caused by an outage or a clock jump. The reading can thus still cancel the timers
        that became due only because of the gap.
        """
        if self.gap is None:
            return at_us
        start_us, length_us = self.gap
        return at_us if at_us <= start_us else max(start_us, at_us - length_us)


class StepDetector:
    """Compares the broker's wall clock with its monotonic clock, to find out when the wall clock is set."""

    def __init__(self) -> None:
        self._shown_us = 0  # with `_monotonic_ms`, the arguments of the previous call
        self._monotonic_ms: int | None = None
        self._wall_us = 0  # the best estimate of the wall clock at that call

    def step_us(self, shown_us: int, monotonic_ms: int) -> int:
        """Return by how much the wall clock was set forward (or back, if negative) since the last call, or 0.

        Args:
            shown_us: The wall clock's last known value, plus the whole interval of each monotonic tick since.
        """
        elapsed_us = 0 if self._monotonic_ms is None else 1000 * (monotonic_ms - self._monotonic_ms)
        expected_us = self._wall_us = self._wall_us + elapsed_us
        if shown_us != self._shown_us + elapsed_us:
            # The wall clock was read at an unknown moment of the interval.
            self._wall_us = min(max(expected_us, shown_us - elapsed_us), shown_us)
        self._shown_us, self._monotonic_ms = shown_us, monotonic_ms
        step_us = self._wall_us - expected_us
        return step_us if abs(step_us) > STEP_US else 0
