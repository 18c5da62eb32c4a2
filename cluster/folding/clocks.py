"""The clock of one key in event time, and the detection of steps of the broker's wall clock.

A key's clock relates two timelines: the timestamps of the key's readings, and the *rule time*, which is the broker's
time without clock steps and outages. Between readings, the key's time advances at the pace of the rule time.
"""

from __future__ import annotations

import msgspec

from cluster.folding.lexer import SECOND
from cluster.timestamps import EARLIEST

EARLIEST_US = round(EARLIEST) * SECOND
JITTER_US = 5 * SECOND
"""How much the latency of a device's readings may vary before the variation counts as a change of its clock."""
CONFIRMED_US = 30 * SECOND
"""How long a device must keep to an implausible clock before the key adopts that clock."""
EVEN_INTERVALS = 4
"""The number of about equal intervals after which a key's readings count as evenly spaced."""
STEP_US = SECOND
"""A correction of the broker's wall clock beyond this size is a step. The grace period absorbs smaller ones."""

OWN, ASSUMED, INHERITED = range(3)
"""Where a key's time comes from: its readings, the broker (no reading yet), or stored state with one clock per rule."""


class KeyClock(msgspec.Struct, array_like=True, gc=False):
    """The event time of one key. Times are on the key's timeline, unless they are described as rule time."""

    newest_us: int
    """The latest timestamp of the key's readings."""
    arrived_us: int
    """The rule time at which that timestamp first arrived."""
    origin: int = OWN
    done_us: int = -(1 << 62)
    """A reading before this time is too late to be put in order. For periodic reports: the periods up to this time
    are closed.
    """
    time_us: int = -(1 << 62)
    """The time of the key's latest processed reading or timer."""
    is_live: bool = False
    """Whether the last two timestamps were as far apart as their arrivals, unlike those of a replay or backfill."""
    shift_us: int = 0
    """The correction that is added to the device's timestamps, after the key has adopted a wrong clock."""
    suspect: tuple[int, int] | None = None
    """The uncorrected timestamp and the rule time of the first in a series of implausible readings."""
    gap: tuple[int, int] | None = None
    """The start and length of a gap in the key's timestamps that an outage or a clock step explains."""
    interval_us: int = 0
    intervals: int = 0
    """How many consecutive intervals, up to the newest timestamp, were about as long as `interval_us`."""
    uneven_us: int = -(1 << 62)
    """The latest timestamp before which a reading may be missing, because the spacing of the timestamps changed."""

    @property
    def excused_us(self) -> int:
        """The length of the outages since the newest timestamp. A device's clock counts them; rule time does not."""
        return self.gap[1] if self.gap is not None and self.gap[0] == self.newest_us else 0

    def expected_us(self, now_us: int) -> int:
        """Return the timestamp that a reading should have if it arrives at the rule time `now_us`."""
        return self.newest_us + now_us - self.arrived_us if now_us > self.arrived_us else self.newest_us

    def corrected_us(self, own_us: int, expected_us: int, wall_us: int) -> int:
        """Return a timestamp with the key's correction, unless the device's or the broker's clock is right again."""
        shifted_us = own_us + self.shift_us
        if self.is_live and own_us > shifted_us and abs(own_us - wall_us) <= JITTER_US:
            return own_us
        if abs(shifted_us - expected_us) < abs(own_us - expected_us):
            return shifted_us
        is_backfill = self.newest_us < shifted_us < expected_us and abs(own_us - expected_us) > JITTER_US
        return shifted_us if is_backfill else own_us

    def confirms(self, own_us: int, now_us: int, *, may_stand: bool) -> bool:
        """Record an implausible timestamp, and return whether it continues a series that shows a wrong clock.

        Args:
            may_stand: Whether a repeated timestamp shows a stopped clock, rather than a duplicated old reading.
        """
        if self.suspect is not None:
            advanced_us, elapsed_us = own_us - self.suspect[0], now_us - self.suspect[1]
            if abs(advanced_us - elapsed_us) <= max(JITTER_US, elapsed_us // 10) or (may_stand and not advanced_us):
                return elapsed_us >= CONFIRMED_US
        self.suspect = own_us, now_us
        return False

    def advance(self, own_us: int, now_us: int) -> None:
        """Make `own_us`, which arrived at the rule time `now_us`, the key's newest timestamp."""
        elapsed_us = now_us - self.arrived_us
        error_us = abs(own_us - self.newest_us - elapsed_us)
        self.is_live = error_us < JITTER_US and error_us < elapsed_us // 2 and self.origin == OWN
        self.newest_us, self.origin = own_us, OWN
        if elapsed_us > 0:
            self.arrived_us = now_us

    def note_spacing(self, own_us: int) -> None:
        """Compare a reading's distance from the newest timestamp with the key's earlier intervals."""
        interval_us = own_us - self.newest_us
        if interval_us <= 0:
            self.intervals, self.uneven_us = 0, self.newest_us
        elif self.intervals and 4 * abs(interval_us - self.interval_us) <= self.interval_us:
            self.intervals += 1
        else:
            self.uneven_us = own_us if self.intervals else self.uneven_us
            self.interval_us, self.intervals = interval_us, 1

    def is_complete(self, watermark_us: int) -> bool:
        """Return whether the readings after the watermark are evenly spaced, so that none of them seems missing."""
        return self.intervals >= EVEN_INTERVALS and self.uneven_us <= max(watermark_us, self.done_us)

    def fire_until_us(self, at_us: int) -> int:
        """Return the time up to which timers fire before a reading at `at_us`. Later timers fall into the excused gap,
        so the reading can still cancel them.
        """
        if self.gap is None or at_us <= self.gap[0]:
            return at_us
        return max(self.gap[0], at_us - self.gap[1])


class StepDetector:
    """Compares the broker's wall clock with its monotonic clock, to find out when the wall clock is set."""

    def __init__(self) -> None:
        self._shown_us = self._wall_us = self._monotonic_ms = 0

    def step_us(self, shown_us: int, monotonic_ms: int) -> int:
        """Return by how much the wall clock was set forward (or back, if negative) since the last call, or 0.

        Args:
            shown_us: The wall clock's last known value, plus the whole interval of each monotonic tick since.
        """
        elapsed_us = 1000 * (monotonic_ms - self._monotonic_ms) if self._monotonic_ms else 0
        expected_us = self._wall_us = self._wall_us + elapsed_us
        if shown_us != self._shown_us + elapsed_us:
            # The wall clock was read at an unknown moment of the interval.
            self._wall_us = min(max(expected_us, shown_us - elapsed_us), shown_us)
        self._shown_us, self._monotonic_ms = shown_us, monotonic_ms
        step_us = self._wall_us - expected_us
        return step_us if abs(step_us) > STEP_US else 0
