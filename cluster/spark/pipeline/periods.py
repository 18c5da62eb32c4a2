"""Divides time into the windows of a period, by the local clock. All times are Unix microseconds."""

import math
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple
from zoneinfo import ZoneInfo

import numpy as np

from cluster.config.pipeline import TableSettings
from cluster.payloads.reading_time import YEAR_1_S
from cluster.spark.pipeline.arrays import Integers

SECOND_US, MINUTE_US, HOUR_US, DAY_US = (seconds * 10**6 for seconds in (1, 60, 3600, 86_400))
BEGIN_US, END_US = YEAR_1_S * SECOND_US, 253_402_300_800 * SECOND_US
"""The years 1 to 9999, to which Python's timestamps are limited."""


class Grid(NamedTuple):
    """The boundaries of a period's windows in a time zone. An hour that the clock repeats has its own windows."""

    period: str  # such as "15m", "1h" or "1d"
    timezone: str
    stamps: str = "start"  # whether a reading's time marks the "start" or the "end" of its measurement
    former: Sequence[tuple[int, str, str]] = ()
    """Earlier settings as (end time, timezone, stamps), oldest first. A new window starts at each end time."""

    def moments(self, times: Integers) -> Integers:
        """Return the *moment* that places each reading in a window: its time, less 1 µs with `stamps: end`."""
        is_earlier = np.full(len(times), self.stamps == "end")
        for end_us, _, stamps in reversed(self.former):
            is_earlier[times <= end_us] = stamps == "end"
        return np.asarray(np.maximum(np.clip(times, BEGIN_US, END_US - 1) - is_earlier, BEGIN_US))

    def starts(self, moments: Integers) -> Integers:
        """Return the start of each moment's window. Every border between windows is a multiple of `_step_us`."""
        step_us = self._step_us
        steps, step_of_moment = np.unique(moments // step_us * step_us, return_inverse=True)
        starts, start, end = [], BEGIN_US, BEGIN_US
        for step in steps.tolist():
            if step >= end:  # finding a border is slow, so do it once for each window
                start, end = self.floor(step), self.ceiling(step + 1)
            starts.append(start)
        return np.array(starts, np.int64)[step_of_moment]

    def floor(self, moment: int) -> int:
        return self._walk_to_border(moment, -self._step_us)

    def ceiling(self, moment: int) -> int:
        return self._walk_to_border(moment + self._step_us - 1, self._step_us)

    @property
    def _length_us(self) -> int:
        return int(self.period[:-1]) * {"m": MINUTE_US, "h": HOUR_US, "d": DAY_US}[self.period[-1]]

    @property
    def _step_us(self) -> int:
        return math.gcd(self._length_us, 15 * MINUTE_US)  # every zone differs from UTC by quarters of an hour

    def _walk_to_border(self, moment: int, step_us: int) -> int:
        # Rounding the local time instead would fail where a change of the clock skips or repeats the border.
        moment = min(max(moment - moment % abs(step_us), BEGIN_US), END_US)
        while self._is_inside_window(moment):
            moment += step_us
        return moment

    def _is_inside_window(self, moment: int) -> bool:
        is_fixed = moment in (BEGIN_US, END_US, *(end_us for end_us, _, _ in self.former))
        return not is_fixed and self._local_period(moment) == self._local_period(moment - self._step_us)

    def _local_period(self, moment: int) -> tuple[int, bool]:
        """Return the number of the period on the local clock, and whether the clock is repeating it."""
        seconds = min(max(moment, BEGIN_US + DAY_US), END_US - DAY_US) // SECOND_US
        zone = next((zone for end_us, zone, _ in self.former if moment < end_us), self.timezone)
        local = datetime.fromtimestamp(seconds, ZoneInfo(zone))
        clock_us = moment + (local.utcoffset() or timedelta()) // timedelta(microseconds=1)
        return clock_us // self._length_us, local.fold == 1 and self._length_us <= HOUR_US


def whole_second(time_us: int) -> int:
    return time_us - time_us % SECOND_US


def expiry_us(table: TableSettings, retention_s: float | None, now_s: float) -> int:
    """Return the local midnight before which a retention has ended."""
    return BEGIN_US if retention_s is None else Grid("1d", table.timezone).floor(int(now_s - retention_s) * SECOND_US)
