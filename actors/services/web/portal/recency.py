"""Decides which of a device's readings is the newest, and when the next one is overdue.

The map, its history, the console and `/v1/latest` all use this module, so that they agree. The newest reading is the
one with the latest `DeviceClocks.taken_s`. Of two with the same time, it is the one that was accepted later.

A value is *stale*, and a device is *silent*, once the next reading is overdue. A value's age counts from when it was
taken, and a device's silence from when its last reading arrived.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

from cluster.language.normal import Value
from cluster.payloads.reading_time import AHEAD_S, reading_time_s
from cluster.readings.reading import ReadingColumns

SKEW_S: Final = 60
"""A timestamp that is further ahead of its arrival is wrong, and must not hold back later readings."""
ROLLOVER_S: Final = 1024 * 7 * 86_400
"""GPS counts weeks in ten bits, so an old receiver's date is behind by this period."""
ROLLOVER_BACKLOG_S: Final = 86_400
ARCHIVE_S: Final = 31 * 86_400
ARCHIVES_MAX: Final = 100_000

BEAT_S, BEATS = 10, 9
"""A *beat* is a period of BEAT_S with a reading, as Unix time // BEAT_S. The last BEATS give a device's interval."""
BURST_S: Final = 3
"""A device's readings within this time count as one report, such as the burst that it sends when it wakes up."""
OVERDUE_S_MIN: Final = 120
FIRST_OVERDUE_S: Final = 75 * 60
"""A device that has reported only once is assumed to report hourly."""


class DeviceClocks:
    """Dates readings like `reading_time_s`, but corrects a clock that is ahead, and the GPS week rollover."""

    def __init__(self, columns: ReadingColumns) -> None:
        self._columns = columns
        self._archives: dict[str, float] = {}
        """When each device last sent a time shortly before the rolled-over present, as a replay of that year does."""

    def taken_s(self, device: str, attributes: Mapping[str, Value], accepted_s: float) -> float:
        """Return when a reading was taken. That is at most SKEW_S after `accepted_s`."""
        columns = self._columns
        time_s = reading_time_s(attributes, accepted_s, name=columns.time, ahead_s=columns.ahead_s)
        if time_s > accepted_s + SKEW_S:
            # Slightly before its arrival, so that it yields to the next reading, even if that has whole seconds.
            # The fraction keeps a batch in order.
            time_s = accepted_s - 2 - (accepted_s + AHEAD_S - time_s) / 1000
        elif columns.latitude in attributes and self._has_rolled_over(device, time_s, accepted_s):
            time_s += ROLLOVER_S
        return time_s

    def _has_rolled_over(self, device: str, time_s: float, accepted_s: float) -> bool:
        age_s = accepted_s - time_s - ROLLOVER_S
        if not -SKEW_S <= age_s <= ARCHIVE_S:
            return False
        if age_s > ROLLOVER_BACKLOG_S:
            if len(self._archives) >= ARCHIVES_MAX:
                self._archives.clear()
            self._archives[device] = accepted_s
        return accepted_s - self._archives.get(device, 0) >= ROLLOVER_BACKLOG_S


def usual_interval_s(beats: Sequence[int], span_s: float) -> int | None:
    """Return the longest recent gap but one, which may have been an outage, or None after only one report.

    Args:
        beats: The last BEATS, in ascending order.
        span_s: The time from the first known reading to the last.
    """
    if span_s < BURST_S:
        return None
    gaps = sorted(later - earlier for earlier, later in pairwise(beats)) or [1]
    return BEAT_S * gaps[-2 if len(gaps) > 2 else -1]


def overdue_after_s(interval_s: int | None) -> int:
    """Return how long after a reading the next one is overdue."""
    return FIRST_OVERDUE_S if interval_s is None else max(2 * interval_s, OVERDUE_S_MIN)
