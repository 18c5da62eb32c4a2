"""Holds the live map's data for all stations that measure one quantity, such as NO2.

All map queries for the quantity read from this one copy, so their results are consistent.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from actors.web.portal.city_clock import CityClock
from actors.web.portal.series import HoursNeeded, Measurement, StationRow, StationSeries

STATIONS_MAX = 5_000
"""Maximum stations per quantity. Beyond it, the least recently updated station is evicted."""
NAME_CHARACTERS_MAX = 256


class Stations:
    def __init__(self, needed: HoursNeeded) -> None:
        self.series: OrderedDict[str, StationSeries] = OrderedDict()
        self.rows: dict[str, StationRow] = {}
        """Each station's state as of the last call to `take_changes`."""
        self.groups: set[str] = set()
        """The names of the limits with `where` that any of those rows has matched."""
        self.crowded = False
        """Whether a station has been evicted because there were more than STATIONS_MAX."""
        self._clock = CityClock(self.series)
        self._needed = needed
        self._touched: dict[str, None] = {}

    def take(self, name: str, reading: Measurement, publisher: tuple[str, int], accepted_s: float) -> None:
        """Add a live reading to a station's series, and advance the time that the map shows."""
        series = self._touch(name, reading)
        if series is not None:
            self.series.move_to_end(name)
            before_s = series.newest.time_s
            series.take(reading, publisher, accepted_s)
            if series.newest is reading:
                self._clock.take(series, accepted_s, started_again=reading.time_s < before_s)

    def fill(self, name: str, readings: Sequence[Measurement], times_s: Sequence[float] = ()) -> None:
        """Merge a station's readings from the history, oldest first; see `StationSeries.fill`."""
        series = self._touch(name, readings[-1])
        if series is not None:
            series.fill(readings, times_s)

    def clear(self) -> None:
        self.series.clear()
        self.groups.clear()
        self._touched = dict.fromkeys(self.rows)
        self._clock, self.crowded = CityClock(self.series), False

    @property
    def clock_s(self) -> float | None:
        """The map's current time according to `CityClock`, or None before the first reading."""
        return self._clock.time_s

    @property
    def is_live(self) -> bool:
        """Whether any station's newest reading came from an open subscription."""
        return any(series.publisher is not None for series in reversed(self.series.values()))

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
            if len(self.series) >= STATIONS_MAX:
                displaced, _ = self.series.popitem(last=False)
                self.crowded = True
                if displaced in self.rows:
                    self._touched[displaced] = None
                else:
                    del self._touched[displaced]
            self.series[name] = StationSeries(name, first)
        self._touched[name] = None
        return self.series[name]
