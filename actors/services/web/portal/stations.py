"""Holds the live map's data for all stations that measure one quantity, such as NO2.

All map queries for the quantity read from this one copy, so their results are consistent.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from actors.services.web.portal.replay_clock import ReplayClock
from actors.services.web.portal.series import (
    REPLAY_S,
    HoursNeeded,
    Measurement,
    StationRow,
    StationSeries,
    StoredReadings,
)
from cluster.readings.limits import Limit

STATIONS_MAX = 5_000
"""Maximum stations per quantity. Each further station evicts one; see `Stations._evict`."""
NAME_CHARACTERS_MAX = 256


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
        self.present_s = 0.0
        """The wall clock."""
        self._newest_s = -math.inf  # the latest time that any station has had
        self._replay = ReplayClock(self.series)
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
            if series.add(reading, publisher, accepted_s) and accepted_s - reading.time_s > REPLAY_S:
                self._replay.add(series, started_again=reading.time_s < before_s)
            self._newest_s = max(self._newest_s, reading.time_s)
            self.present_s = max(self.present_s, accepted_s)
            self._queue_for_eviction(series).move_to_end(name)
            self._evict()

    def fill(self, name: str, stored: StoredReadings) -> None:
        """Merge a station's readings from the history, if there are any; see `StationSeries.fill`."""
        if stored.measurements and (series := self._touch(name, stored.measurements[-1])) is not None:
            series.fill(stored)
            self._newest_s = max(self._newest_s, series.newest.time_s)
            self._queue_for_eviction(series)
            self._evict()

    def clear(self) -> None:
        self.series.clear()
        self._within_limits.clear()
        self._beyond_limit.clear()
        self.groups.clear()
        self._touched = dict.fromkeys(self.rows)
        self._replay, self._newest_s, self.crowded = ReplayClock(self.series), -math.inf, False

    @property
    def replay_s(self) -> float | None:
        """The time of the replay that the map shows, or None.

        Old readings are a replay only if they were already old when they arrived. Otherwise the stations are silent.
        """
        return self._replay.time_s if self.present_s - self._newest_s > REPLAY_S else None

    @property
    def now_s(self) -> float:
        """The time from which ages count."""
        return self.present_s if self.replay_s is None else self.replay_s

    @property
    def clock_s(self) -> float | None:
        """The time of the newest reading or of the replay, or None before the first reading."""
        return min(self._newest_s, self.now_s) if self.series else None

    def is_stale(self, series: StationSeries) -> bool:
        # In a replay, a reading ahead of the clock is left over from an earlier run.
        return abs(self.now_s - series.newest.time_s) > series.stale_after_s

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

    def take_changes(self, customer_of: Callable[[str], str] = lambda _: "") -> dict[str, StationRow | None]:
        """Update `rows` and return the changed ones by name, with None for a removed station."""
        if self._touched and self.series:
            self._replay.vote()
            if self._replay.time_s is not None and not self.is_live:  # it has continued while nobody watched
                self._replay.time_s = max(series.newest.time_s for series in self.series.values())
        changes: dict[str, StationRow | None] = {}
        for name in self._touched:
            if name not in self.series:
                del self.rows[name]
                changes[name] = None
            elif (row := self.series[name].row(self._needed, customer_of(name))) != self.rows.get(name):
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
        takes_beyond = not within or (beyond and self.is_stale(self.series[next(iter(beyond))]))
        name, _ = (beyond if takes_beyond else within).popitem(last=False)
        del self.series[name]
        self.crowded = True
        if name in self.rows:
            self._touched[name] = None
        else:
            del self._touched[name]
