"""Finds the hours that the clocks of a time zone repeat."""

from bisect import bisect_left
from datetime import datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple

NEAR_S: Final = 3 * 3_600
"""Readings up to this long before and after a repeated hour are evidence for its passes."""
_DAY_S: Final = 86_400
_CALENDAR_S: Final = 6 * 10**10  # `datetime` has no years beyond about this many seconds from 1970


class RepeatedHour(NamedTuple):
    """An hour that the clocks show twice. In a few zones it is shorter or longer than 60 minutes."""

    change_s: int
    """The Unix time at which the clocks go back, between the two passes."""
    length_s: int

    @property
    def start_s(self) -> int:
        return self.change_s - self.length_s

    @property
    def end_s(self) -> int:
        return self.change_s + self.length_s

    def first_pass_s(self, at_s: float) -> float:
        """Return the Unix time at which the clocks would show the same as at `at_s`, had they not gone back."""
        return at_s if at_s < self.change_s else at_s - self.length_s


def repeated_hour_near(at_s: float, zone: tzinfo) -> RepeatedHour | None:
    """Return the repeated hour that contains a Unix time or is within NEAR_S of it, or None."""
    hour = _hour_around(int(at_s // _DAY_S), zone) if abs(at_s) < _CALENDAR_S else None
    return hour if hour is not None and hour.start_s - NEAR_S <= at_s <= hour.end_s + NEAR_S else None


@lru_cache(maxsize=4_096)
def _hour_around(day: int, zone: tzinfo) -> RepeatedHour | None:
    """Return the hour that is repeated on a day since 1970, on the day before, or on the day after."""

    def offset_s(at_s: int) -> int:
        return round((datetime.fromtimestamp(at_s, zone).utcoffset() or timedelta()).total_seconds())

    seconds = range((day - 1) * _DAY_S, (day + 2) * _DAY_S)
    before_s, after_s = offset_s(seconds[0]), offset_s(seconds[-1])
    if after_s >= before_s:
        return None
    change_s = seconds[bisect_left(seconds, True, key=lambda at_s: offset_s(at_s) < before_s)]
    return RepeatedHour(change_s, before_s - after_s)
