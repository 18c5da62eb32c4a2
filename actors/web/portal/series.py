"""One quantity at one station: its newest reading, its running means, and when they crossed a limit.

The same reading may come live, as a valid publication of each new subscription, and from the history. It counts once.

The newest reading is the one with the latest time of its own, so a late one does not undo a newer one. There is one
exception: a much older reading from another run of a publisher starts the series again. Without it, a replay that
starts in January a second time would never get past last December.

A running mean is the mean of hourly means, as in Directive 2008/50/EC, annex XI. An hour includes its end.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

HOUR_S = 3600
ALARM_HOURS = 24
"""How far back crossings of a limit are listed."""
KEPT_HOURS = ALARM_HOURS + 24
"""The oldest crossing needs the mean of the 24 hours before it."""
RESTART_S = 3 * HOUR_S
"""A reading of another publisher that is older than the newest by more than this starts the series again."""

HoursNeeded = Mapping[int, int]
"""For a mean over so many hours: how many of them must have a value."""


class Measurement(NamedTuple):
    """A reading without its station and quantity. time_s: its own time, in seconds since 1970."""

    time_s: float
    value: float
    latitude: float | None
    longitude: float | None


class StationRow(NamedTuple):
    """A station as browsers get it. interval_s: the usual time between readings. A mean of too few hours is None."""

    name: str
    latitude: float | None
    longitude: float | None
    time_s: float
    interval_s: int
    value: float
    mean_8_hours: float | None
    mean_24_hours: float | None


class Crossing(NamedTuple):
    """A station's mean rose above a limit (`entered`), or fell back to it or below."""

    time_s: float
    station: str
    entered: bool
    value: float


class _Hour(msgspec.Struct, gc=False):
    """The readings of one clock hour, with the times of the first and the last."""

    count: int
    total: float
    first_s: float
    last_s: float


class StationSeries:
    """The last KEPT_HOURS hours of one quantity at one station.

    publisher: id and instance of who published the newest reading. None if it is from the history, or if no
               subscription covers the station any more; only then may the history replace it.
    """

    __slots__ = ("_accepted_s", "_hours", "name", "newest", "publisher")

    def __init__(self, name: str, first: Measurement) -> None:
        self.name = name
        self.newest = first
        self.publisher: tuple[str, int] | None = None
        self._accepted_s = 0.0
        self._hours: dict[int, _Hour] = {}
        _add(self._hours, first)

    def take(self, reading: Measurement, publisher: tuple[str, int], accepted_s: float) -> None:
        """Take a reading from a subscription. accepted_s: when the cluster took it in."""
        behind_s = self.newest.time_s - reading.time_s
        came_later = accepted_s >= self._accepted_s
        if publisher != self.publisher and abs(behind_s) > RESTART_S:
            if behind_s < 0 and not came_later:
                return  # a valid publication from before the series started again
            if behind_s > 0 and came_later:
                self._hours.clear()
                behind_s = -math.inf
        if behind_s == 0 and came_later:
            self._hours[_hour_of(reading.time_s)].total += reading.value - self.newest.value
        if behind_s < 0 or (behind_s == 0 and came_later):
            self.newest, self.publisher, self._accepted_s = reading, publisher, accepted_s
        _add(self._hours, reading)
        if len(self._hours) > KEPT_HOURS + 8:
            self._forget_old_hours()

    def fill(self, readings: Sequence[Measurement]) -> None:
        """Take readings from the history, oldest first. They replace each hour of which they have more."""
        if self.publisher is None and readings[-1].time_s > self.newest.time_s:
            self.newest = readings[-1]
            _add(self._hours, self.newest)
        stored: dict[int, _Hour] = {}
        for reading in readings:
            if reading.time_s < self.newest.time_s:
                _add(stored, reading)
        _add(stored, self.newest)
        for number, hour in stored.items():
            if number not in self._hours or hour.count > self._hours[number].count:
                self._hours[number] = hour
        self._forget_old_hours()

    def row(self, needed: HoursNeeded) -> StationRow:
        """Return the station as browsers get it."""
        time_s, value, latitude, longitude = self.newest
        last = _hour_of(time_s)
        means = self._mean(last, 8, needed), self._mean(last, 24, needed)
        return StationRow(self.name, latitude, longitude, time_s, self._interval_s(), value, *means)

    def crossings(self, limit: float, hours: int, needed: HoursNeeded, until_s: float) -> Iterator[Crossing]:
        """Yield, oldest first, when the mean of so many hours crossed the limit in the ALARM_HOURS before `until_s`."""
        last = _hour_of(until_s)
        was_above = None
        for number in range(last - ALARM_HOURS, last + 1):
            if number in self._hours and (mean := self._mean(number, hours, needed)) is not None:
                if was_above is not None and was_above != (mean > limit):
                    yield Crossing(self._hours[number].last_s, self.name, mean > limit, mean)
                was_above = mean > limit

    def _mean(self, last: int, hours: int, needed: HoursNeeded) -> float | None:
        found = filter(None, map(self._hours.get, range(last - hours + 1, last + 1)))
        means = [hour.total / hour.count for hour in found]
        return float(f"{sum(means) / len(means):.6g}") if len(means) >= needed[hours] else None

    def _interval_s(self) -> int:
        hours = [hour for number, hour in self._hours.items() if number > _hour_of(self.newest.time_s) - KEPT_HOURS]
        gaps = sum(hour.count for hour in hours) - 1
        return math.ceil((self.newest.time_s - min(hour.first_s for hour in hours)) / gaps) if gaps else HOUR_S

    def _forget_old_hours(self) -> None:
        oldest = _hour_of(self.newest.time_s) - KEPT_HOURS
        self._hours = {number: hour for number, hour in self._hours.items() if number > oldest}


def _hour_of(time_s: float) -> int:
    return math.ceil(time_s / HOUR_S)


def _add(hours: dict[int, _Hour], reading: Measurement) -> None:
    """Count a reading in its hour. One between the hour's first and last is taken for a repetition and left out."""
    time_s = reading.time_s
    hour = hours.get(number := _hour_of(time_s))
    if hour is None:
        hours[number] = _Hour(1, reading.value, time_s, time_s)
    elif not hour.first_s <= time_s <= hour.last_s:
        hour.count += 1
        hour.total += reading.value
        hour.first_s, hour.last_s = min(hour.first_s, time_s), max(hour.last_s, time_s)
