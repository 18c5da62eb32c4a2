"""One measured quantity at one station: its newest reading, its running means, and when they crossed a limit.

A reading may arrive live, as a retained message for each new subscription, and from the history. It is counted
once.

The newest reading is that of `recency.py`, so a late arrival does not replace it. There is one exception. In a replay,
a much older reading from a different publisher instance restarts the series, or a replay that starts over in January
would stay at the previous December.

A running mean is the mean of hourly means, as in Directive 2008/50/EC, annex XI. An hour includes its end.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from actors.services.web.portal.recency import BEAT_S, BEATS, overdue_after_s, usual_interval_s

HOUR_S = 3600
ALARM_HOURS = 24
"""How many hours back the map lists the times at which a station crossed a pollution limit."""
KEPT_HOURS = ALARM_HOURS + 24
"""Hours of data kept per station: ALARM_HOURS, plus the 24 that the first daily mean of that period needs."""
RESTART_S = 3 * HOUR_S
"""A backward jump in a station's timestamps of this size restarts a replay, if the publisher has changed too."""
REPLAY_S = 7 * 24 * HOUR_S
"""Readings that arrive later than this are a replay, unless their station has newer ones. Others are a backlog."""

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


class StoredReadings(NamedTuple):
    """A station's readings from the history."""

    measurements: list[Measurement]
    """Oldest first. Some may be hourly means."""
    times_s: list[float]
    """The times of the last single readings."""
    indexed_s: float
    """The history has the readings that were accepted until this time."""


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
    stale_after_s: int
    """The age from which the reading is stale."""
    value: float | bool | str
    mean_8_hours: float | None
    mean_24_hours: float | None
    groups: tuple[str, ...] = ()
    located_s: float | None = None
    """The time of the position, which may come from another reading."""
    customer: str = ""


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

    __slots__ = ("_accepted_s", "_beats", "_first_s", "_hours", "_indexed_s", "fix", "name", "newest", "publisher")

    def __init__(self, name: str, first: Measurement) -> None:
        self.name = name
        self.newest = first
        self.fix: Measurement | None = None
        """The station's newest position, from whichever reading."""
        self.publisher: tuple[str, int] | None = None
        """The id and instance of the publisher of the newest live reading.

        None without one, or if no subscription covers the station any more. Only then may the history replace a reading
        of a replay.
        """
        self._accepted_s = 0.0  # when the cluster accepted that reading
        self._indexed_s = 0.0
        """`StoredReadings.indexed_s`, if the history has `newest`. An earlier arrival is then no correction of it."""
        self._hours: dict[int, _Hour] = {}  # by the hour's end, in hours since 1970
        self._beats: list[int] = []
        self._first_s = first.time_s  # the time of the oldest known reading
        _add_to_hour(self._hours, first)

    def add(self, reading: Measurement, publisher: tuple[str, int], accepted_s: float) -> bool:
        """Add a live reading, which the cluster accepted at `accepted_s`. Return whether it has the newest time."""
        behind_s = self.newest.time_s - reading.time_s  # negative if the reading is newer
        came_later = accepted_s >= self._accepted_s
        is_replay = accepted_s - max(self.newest.time_s, reading.time_s) > REPLAY_S
        if is_replay and publisher != self.publisher and abs(behind_s) > RESTART_S:  # it is from another run
            if behind_s < 0 and not came_later:
                return False  # a retained message from before the series restarted
            if behind_s > 0 and came_later:
                self._restart(reading)
                behind_s = 0
        if is_newest := behind_s < 0 or (behind_s == 0 and came_later):
            self.publisher, self._accepted_s = publisher, accepted_s
            if behind_s < 0 or accepted_s > self._indexed_s:
                self._replace_newest(reading, 0)
        _add_to_hour(self._hours, reading)
        self._note_times([reading.time_s])
        if len(self._hours) > KEPT_HOURS + 8:  # the slack avoids a rebuild for each new hour
            self._drop_old_hours()
        return is_newest

    def fill(self, stored: StoredReadings) -> None:
        """Merge readings from the history. For each hour, the side that has more readings is kept."""
        last = stored.measurements[-1]
        is_earlier_run = self.publisher is not None and self._accepted_s - last.time_s > REPLAY_S
        is_correction = last.time_s == self.newest.time_s and stored.indexed_s >= self._accepted_s
        if is_correction or (last.time_s > self.newest.time_s and not is_earlier_run):
            self._replace_newest(last, stored.indexed_s)
        hours: dict[int, _Hour] = {}
        for reading in stored.measurements:
            if reading.time_s < self.newest.time_s:
                _add_to_hour(hours, reading)
        _add_to_hour(hours, self.newest)
        for number, hour in hours.items():
            if number not in self._hours or hour.count > self._hours[number].count:
                self._hours[number] = hour
        self._note_times([self.newest.time_s, *(one for one in stored.times_s if one <= self.newest.time_s)])
        self._drop_old_hours()

    def _restart(self, reading: Measurement) -> None:
        self.newest, self._first_s, self._indexed_s = reading, reading.time_s, 0
        self._hours, self._beats = {}, []
        _add_to_hour(self._hours, reading)

    def _replace_newest(self, reading: Measurement, indexed_s: float) -> None:
        former, self.newest, self._indexed_s = self.newest, reading, indexed_s
        if reading.time_s == former.time_s and reading.state is None and former.state is None:
            self._hours[_hour_of(reading.time_s)].total += reading.value - former.value
        _add_to_hour(self._hours, reading)

    @property
    def place(self) -> tuple[float | None, float | None]:
        located = self.fix or self.newest
        return located.latitude, located.longitude

    def row(self, needed: HoursNeeded, customer: str = "") -> StationRow:
        time_s, value, _, _, state, groups = self.newest
        means = self.current_mean(8, needed), self.current_mean(24, needed)
        shown, located_s = value if state is None else state, self.fix and self.fix.time_s
        return StationRow(
            self.name, *self.place, time_s, self.stale_after_s, shown, *means, groups, located_s, customer
        )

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

    @property
    def stale_after_s(self) -> int:
        return overdue_after_s(usual_interval_s(self._beats, self.newest.time_s - self._first_s))

    def _note_times(self, times_s: Sequence[float]) -> None:
        self._first_s = min(self._first_s, *times_s)
        self._beats = sorted({*self._beats, *(int(one // BEAT_S) for one in times_s)})[-BEATS:]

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
