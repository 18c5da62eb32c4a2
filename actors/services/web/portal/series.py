"""One measured quantity at one station: its newest reading, its running means, and when they crossed a limit.

A reading may arrive live, as a retained message for each new subscription, and from the history. It is counted
once.

The newest reading is the one with the latest timestamp, so a late arrival does not replace it. There are two
exceptions. A reading from the future yields to the next current one. In a replay, a much older reading from a different
publisher instance restarts the series, or a replay that starts over in January would stay at the previous December.

A running mean is the mean of hourly means, as in Directive 2008/50/EC, annex XI. An hour includes its end.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec

from actors.services.web.portal.positions import SKEW_S

HOUR_S = 3600
ALARM_HOURS = 24
"""How many hours back the map lists the times at which a station crossed a pollution limit."""
KEPT_HOURS = ALARM_HOURS + 24
"""Hours of data kept per station: ALARM_HOURS, plus the 24 that the first daily mean of that period needs."""
RESTART_S = 3 * HOUR_S
"""A backward jump in a station's timestamps of this size restarts a replay, if the publisher has changed too."""
REPLAY_S = 7 * 24 * HOUR_S
"""A station whose newest reading is further from the present is a replay. For the others, older data is a backlog."""

RECENT_TIMES = 9
"""The number of latest readings from which a station's current reporting interval is taken."""

type HoursNeeded = Mapping[int, int]
"""For each averaging period in hours, the minimum number of hours that must have data."""


class Measurement(NamedTuple):
    """A reading without its station and quantity. `time_s` is its own timestamp, in Unix seconds."""

    time_s: float
    value: float
    latitude: float | None
    longitude: float | None
    state: bool | str | None = None
    """A boolean or text state, which takes the place of `value`."""
    groups: tuple[str, ...] = ()
    """The names of the limits with `where` that the publication matches."""

    @classmethod
    def of_fix(cls, time_s: float, latitude: float, longitude: float) -> Measurement:
        """Return a position as a reading of POSITION, which has an empty state."""
        return cls(time_s, 0, latitude, longitude, "")


class Bounds(NamedTuple):
    """A range of permitted values, including its ends. None leaves an end open."""

    low: float | None
    high: float | None

    def side(self, value: float) -> int:
        """Return 1 for a value above the range, -1 for one below it, and 0 for one within it."""
        return (self.high is not None and value > self.high) - (self.low is not None and value < self.low)


class StationRow(NamedTuple):
    """A station's state as sent to browsers. A mean is None if too few hours have data."""

    name: str
    latitude: float | None
    longitude: float | None
    time_s: float
    interval_s: int
    """The average time between readings, or the longest recent one if the station now reports more often."""
    value: float | bool | str
    mean_8_hours: float | None
    mean_24_hours: float | None
    groups: tuple[str, ...] = ()
    located_s: float | None = None
    """The time of the position, which may come from another reading."""


class Crossing(NamedTuple):
    """The hour in which a station's reading or mean went beyond a limit (`entered`), or returned within it.

    `time_s` is the end of that hour, even if the hour is still running.
    """

    time_s: float
    station: str
    entered: bool
    value: float


class _Hour(msgspec.Struct, gc=False):
    count: int
    total: float
    first_s: float
    last_s: float


class StationSeries:
    """The last KEPT_HOURS hours of one quantity at one station."""

    __slots__ = ("_accepted_s", "_hours", "_times_s", "fix", "name", "newest", "publisher")

    def __init__(self, name: str, first: Measurement) -> None:
        self.name = name
        self.newest = first
        self.fix: Measurement | None = None
        """The station's newest position, from whichever reading."""
        self.publisher: tuple[str, int] | None = None
        """The id and instance of the newest reading's publisher.

        None if that reading came from the history, or if no subscription covers the station any more. Only then may the
        history replace a reading of a replay.
        """
        self._accepted_s = 0.0  # when the cluster accepted `newest`
        self._hours: dict[int, _Hour] = {}  # by the hour's end, in hours since 1970
        self._times_s = [first.time_s]  # the last RECENT_TIMES timestamps, ascending
        _add_to_hour(self._hours, first)

    def add(self, reading: Measurement, publisher: tuple[str, int], accepted_s: float) -> None:
        """Add a live reading, which the cluster accepted at `accepted_s`."""
        behind_s = self.newest.time_s - reading.time_s  # negative if the reading is newer
        came_later = accepted_s >= self._accepted_s
        is_replay = abs(accepted_s - max(self.newest.time_s, reading.time_s)) > REPLAY_S
        is_other_run = is_replay and publisher != self.publisher and abs(behind_s) > RESTART_S
        if is_other_run and behind_s < 0 and not came_later:
            return  # a retained message from before the series restarted
        is_current = self._accepted_s - SKEW_S <= reading.time_s <= accepted_s + SKEW_S
        overrules = came_later and is_current and not is_replay and self.newest.time_s > accepted_s + SKEW_S
        if restarts := is_other_run and behind_s > 0 and came_later:
            self._hours.clear()
            self._times_s.clear()
        is_correction = behind_s == 0 and came_later
        if is_correction and reading.state is None and self.newest.state is None:
            self._hours[_hour_of(reading.time_s)].total += reading.value - self.newest.value
        if behind_s < 0 or is_correction or restarts or overrules:
            self.newest, self.publisher, self._accepted_s = reading, publisher, accepted_s
        _add_to_hour(self._hours, reading)
        self._note_times([reading.time_s])
        if len(self._hours) > KEPT_HOURS + 8:  # the slack avoids a rebuild for each new hour
            self._drop_old_hours()

    def fill(self, readings: Sequence[Measurement], times_s: Iterable[float] = ()) -> None:
        """Merge historical readings, given oldest first, into the series.

        For each hour, either the historical or the live data is kept, whichever has more readings. `times_s` are the
        times of the last single readings, which `readings` may have replaced by means.
        """
        is_after_backlog = -SKEW_S <= self._accepted_s - readings[-1].time_s <= REPLAY_S
        if (self.publisher is None or is_after_backlog) and readings[-1].time_s > self.newest.time_s:
            self.newest = readings[-1]
            _add_to_hour(self._hours, self.newest)
        stored: dict[int, _Hour] = {}
        for reading in readings:
            if reading.time_s < self.newest.time_s:
                _add_to_hour(stored, reading)
        _add_to_hour(stored, self.newest)
        for number, hour in stored.items():
            if number not in self._hours or hour.count > self._hours[number].count:
                self._hours[number] = hour
        self._note_times(time_s for time_s in times_s if time_s <= self.newest.time_s)
        self._drop_old_hours()

    @property
    def place(self) -> tuple[float | None, float | None]:
        located = self.fix or self.newest
        return located.latitude, located.longitude

    def row(self, needed: HoursNeeded) -> StationRow:
        time_s, value, _, _, state, groups = self.newest
        means = self.current_mean(8, needed), self.current_mean(24, needed)
        shown, located_s = value if state is None else state, self.fix and self.fix.time_s
        return StationRow(self.name, *self.place, time_s, self.interval_s(), shown, *means, groups, located_s)

    def current_mean(self, hours: int, needed: HoursNeeded) -> float | None:
        """Return the running mean up to the newest reading, or None if too few hours have data."""
        return self._mean(_hour_of(self.newest.time_s), hours, needed)

    def crossings(self, bounds: Bounds, hours: int, needed: HoursNeeded, until_s: float) -> Iterator[Crossing]:
        """Yield the crossings of the running mean over `hours`, in the ALARM_HOURS before `until_s`, oldest first."""
        last = _hour_of(until_s)
        previous_side = None
        for number in range(last - ALARM_HOURS, last + 1):
            if number in self._hours and (mean := self._mean(number, hours, needed)) is not None:
                side = bounds.side(mean)
                if previous_side is not None and side != previous_side:
                    yield Crossing(number * HOUR_S, self.name, side != 0, mean)
                previous_side = side

    def _mean(self, last: int, hours: int, needed: HoursNeeded) -> float | None:
        found = filter(None, map(self._hours.get, range(last - hours + 1, last + 1)))
        means = [hour.total / hour.count for hour in found]
        return float(f"{sum(means) / len(means):.6g}") if len(means) >= needed[hours] else None

    def interval_s(self) -> int:
        hours = [hour for number, hour in self._hours.items() if number > _hour_of(self.newest.time_s) - KEPT_HOURS]
        gaps = sum(hour.count for hour in hours) - 1
        average_s = (self.newest.time_s - min(hour.first_s for hour in hours)) / gaps if gaps > 0 else math.inf
        recent = [later - earlier for earlier, later in pairwise(self._times_s)]
        interval_s = min(average_s, max(recent)) if len(self._times_s) == RECENT_TIMES else average_s
        return HOUR_S if interval_s == math.inf else math.ceil(interval_s)

    def _note_times(self, times_s: Iterable[float]) -> None:
        self._times_s = sorted({*self._times_s, *times_s})[-RECENT_TIMES:]

    def _drop_old_hours(self) -> None:
        oldest = _hour_of(self.newest.time_s) - KEPT_HOURS
        self._hours = {number: hour for number, hour in self._hours.items() if number > oldest}


def _hour_of(time_s: float) -> int:
    return math.ceil(time_s / HOUR_S)


def _add_to_hour(hours: dict[int, _Hour], reading: Measurement) -> None:
    """Add a reading to the aggregate of its hour.

    A reading between that hour's first and last timestamp is skipped as a duplicate. A state has no mean.
    """
    if reading.state is not None:
        return
    time_s = reading.time_s
    hour = hours.get(number := _hour_of(time_s))
    if hour is None:
        hours[number] = _Hour(1, reading.value, time_s, time_s)
    elif not hour.first_s <= time_s <= hour.last_s:
        hour.count += 1
        hour.total += reading.value
        hour.first_s, hour.last_s = min(hour.first_s, time_s), max(hour.last_s, time_s)
