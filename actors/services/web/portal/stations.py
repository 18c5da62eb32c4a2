"""Holds the live map's data for all stations that measure one quantity, such as NO2.

All map queries for the quantity read from this one copy, so their results are consistent.
"""

import math
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from actors.services.web.portal.city_clock import CityClock
from actors.services.web.portal.series import HoursNeeded, Measurement, StationRow, StationSeries
from cluster.readings.limits import Limit

STATIONS_MAX = 5_000
"""Maximum stations per quantity. Each further station evicts one; see `Stations._evict`."""
NAME_CHARACTERS_MAX = 256
STALE_S_MIN = 120
"""As in `page/city/levels.js`, a reading is stale after twice its station's interval, but at least this long."""


class MapLimit(NamedTuple):
    """A limit that visitors can select: its averaging period, and its alternatives (see `Limits.families`)."""

    hours: int
    family: Sequence[Limit]


class Stations:
    def __init__(self, needed: HoursNeeded, limits: Sequence[MapLimit] = ()) -> None:
        self.series: OrderedDict[str, StationSeries] = OrderedDict()
        self.rows: dict[str, StationRow] = {}
        """Each station's state as of the last call to `take_changes`."""
        self.groups: set[str] = set()
        """The names of the limits with `where` that any of those rows has matched."""
        self.crowded = False
        """Whether a station has been evicted because there were more than STATIONS_MAX."""
        self.present_s = math.inf
        """The wall clock, which the map's time never passes."""
        self._clock = CityClock(self.series)
        self._needed = needed
        self._limits = limits
        self._within_limits: OrderedDict[str, None] = OrderedDict()
        self._beyond_limit: OrderedDict[str, None] = OrderedDict()
        """The stations within all limits, and those beyond one, each with the least recently updated first."""
        self._touched: dict[str, None] = {}  # an ordered set of the stations changed since `take_changes`

    def add(self, name: str, reading: Measurement, publisher: tuple[str, int], accepted_s: float) -> None:
        """Add a live reading to a station's series, and advance the time that the map shows."""
        series = self._touch(name, reading)
        if series is not None:
            self.series.move_to_end(name)
            before_s = series.newest.time_s
            series.add(reading, publisher, accepted_s)
            if series.newest is reading:
                self._clock.add(series, accepted_s, started_again=reading.time_s < before_s)
            self._queue_for_eviction(series).move_to_end(name)
            self._evict()

    def fill(self, name: str, readings: Sequence[Measurement], times_s: Sequence[float] = ()) -> None:
        """Merge a station's readings from the history, oldest first; see `StationSeries.fill`."""
        series = self._touch(name, readings[-1])
        if series is not None:
            series.fill(readings, times_s)
            self._queue_for_eviction(series)
            self._evict()

    def clear(self) -> None:
        self.series.clear()
        self._within_limits.clear()
        self._beyond_limit.clear()
        self.groups.clear()
        self._touched = dict.fromkeys(self.rows)
        self._clock, self.crowded = CityClock(self.series), False

    @property
    def clock_s(self) -> float | None:
        """The map's current time according to `CityClock`, or None before the first reading."""
        return self._clock.time_s and min(self._clock.time_s, self.present_s)

    @property
    def is_live(self) -> bool:
        """Whether any station's newest reading came from an open subscription."""
        return any(series.publisher is not None for series in reversed(self.series.values()))

    def locate(self, positions: Stations, moved: Iterable[str]) -> None:
        """Give the `moved` stations, and those with a new reading, their newest position."""
        for name in (*self._touched, *moved):
            if name in self.series and name in positions.series:
                self.series[name].fix = positions.series[name].newest
                self._touched[name] = None

    def take_changes(self) -> dict[str, StationRow | None]:
        """Update `rows` and return the changed ones by name, with None for a removed station."""
        if self._touched and self.series:
            self._clock.vote()
            if not self.is_live:
                self._clock.time_s = max(series.newest.time_s for series in self.series.values())
        changes: dict[str, StationRow | None] = {}
        for name in self._touched:
            if name not in self.series:
                del self.rows[name]
                changes[name] = None
            elif (row := self.series[name].row(self._needed)) != self.rows.get(name):
                changes[name] = self.rows[name] = row
                self.groups.update(row.groups)
        self._touched.clear()
        return changes

    def _touch(self, name: str, first: Measurement) -> StationSeries | None:
        """Mark a station as changed and return its series, creating it from `first` if it is new."""
        if name not in self.series:
            if len(name) > NAME_CHARACTERS_MAX:
                return None
            self.series[name] = StationSeries(name, first)
        self._touched[name] = None
        return self.series[name]

    def _queue_for_eviction(self, series: StationSeries) -> OrderedDict[str, None]:
        """Put a station into `_within_limits` or `_beyond_limit`, and return that queue."""
        within, beyond = self._within_limits, self._beyond_limit
        queue, other = (beyond, within) if self._is_beyond(series) else (within, beyond)
        other.pop(series.name, None)
        queue[series.name] = None
        return queue

    def _is_beyond(self, series: StationSeries) -> bool:
        newest = series.newest
        for hours, family in self._limits:
            for limit in family:
                if not limit.where or limit.name in newest.groups:
                    # Use the newest reading until a mean exists, or a new station could be evicted before then.
                    mean = series.current_mean(hours, self._needed) if hours > 1 else None
                    if limit.excess(newest.value if mean is None else mean) > 0:
                        return True
                    break  # only the first applicable limit of a family counts
        return False

    def _evict(self) -> None:
        """If there is one station too many, remove the least recently updated of those within their limits.

        The least recently updated station beyond a limit goes first if it is stale, since the map then shows it grey.
        """
        if len(self.series) <= STATIONS_MAX:
            return
        within, beyond = self._within_limits, self._beyond_limit
        takes_beyond = not within or (beyond and self._is_stale(self.series[next(iter(beyond))]))
        name, _ = (beyond if takes_beyond else within).popitem(last=False)
        del self.series[name]
        self.crowded = True
        if name in self.rows:
            self._touched[name] = None
        else:
            del self._touched[name]

    def _is_stale(self, series: StationSeries) -> bool:
        age_s = 0 if self.clock_s is None else abs(self.clock_s - series.newest.time_s)
        return age_s > STALE_S_MIN and age_s > 2 * series.interval_s()
