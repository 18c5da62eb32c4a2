"""Assigns a file's readings to the first or second pass of the hour that repeats when daylight saving time ends.

The result depends only on the file, so a file that is read twice gives the same times. Within a series:

* a time that goes back begins the second pass;
* a time that repeats is in the second pass, but does not begin it. This covers hourly readings, and a file that was
  sorted by its local times. An accidental duplicate does no harm, because the true reading follows and replaces it.

A descending file is the mirror image. If a series has several rows for each time, such as one for each quantity, the
hours before show how many, and only further rows are repeats.

Give both classes, in the order of the file, the readings for which `repeated_hour_near` finds an hour, with the times
that a parser gives them: those of the first pass. All other readings keep their times, and may be left out.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from cluster.helpers.repeated_hour.hours import RepeatedHour
from cluster.helpers.repeated_hour.series import likely_device_names, names_device, names_quantity


@dataclass(slots=True)
class _Values:
    """The hashes of one attribute's values before and after the repeated hours."""

    before: set[int] = field(default_factory=set)
    after: set[int] = field(default_factory=set)

    def recur(self) -> bool:
        """Return whether most values occur on both sides, as names do, unlike row numbers, counters and times."""
        return 2 * len(self.before & self.after) >= len(self.before | self.after)


class FileLayout:
    """What a survey of a file shows about its order, its series and the labels of its repeated hours."""

    def __init__(self) -> None:
        self._net_steps = 0  # how many more steps lead into a later hour than into an earlier one
        self._previous_hour: float | None = None
        self._rows_at_borders: Counter[float] = Counter()
        self._values: defaultdict[str, _Values] = defaultdict(_Values)

    def add_time(self, at_s: float) -> None:
        """Record the time of the next reading, near a repeated hour or not."""
        hour, previous = at_s // 3_600, self._previous_hour  # whole hours, so that the devices' jitter cancels out
        if previous is not None and hour != previous:
            self._net_steps += 1 if hour > previous else -1
        self._previous_hour = hour

    def add_reading(self, hour: RepeatedHour, at_s: float, reading: Mapping[str, Any]) -> None:
        """Record a reading near a repeated hour."""
        if at_s in (hour.start_s, hour.end_s):
            self._rows_at_borders[at_s] += 1
        if hour.start_s <= at_s < hour.end_s:
            return
        for name, value in reading.items():
            if type(value) is str or names_device(name) or names_quantity(name):
                values = self._values[name]
                (values.before if at_s < hour.start_s else values.after).add(hash(value))

    @property
    def is_descending(self) -> bool:
        return self._net_steps < 0

    def repeats_end(self, hour: RepeatedHour) -> bool:
        """Return whether the timestamp that occurs twice is the hour's end instead of its start.

        Meters that stamp the end of each interval often write 02:00, 03:00, 03:00 instead of 02:00, 02:00, 03:00.
        """
        at_start, at_end = self._rows_at_borders[hour.start_s], self._rows_at_borders[hour.end_s]
        return at_end > 1.5 * at_start > 0

    def series_names(self, reading: Mapping[str, Any], device_keys: Collection[str] = ()) -> list[str]:
        """Return the attributes that name the series in a file with this reading.

        They are those with a usual name. If no such attribute names the device, any text may do so.
        """
        values = self._values
        has_evidence = any(one.before for one in values.values()) and any(one.after for one in values.values())
        if not has_evidence:
            return [*(device_keys or likely_device_names(reading)), *filter(names_quantity, reading)]
        names = [name for name, one in values.items() if one.recur()]
        devices = list(device_keys or filter(names_device, names))
        return [*devices, *filter(names_quantity, names)] if devices else names


@dataclass(slots=True)
class _Series:
    """How far a series has come around one repeated hour."""

    at_s: float
    """The time of its latest row, as the parser gave it."""
    rows: int = 0
    """The number of consecutive rows with that time."""
    rows_per_time: int = 1
    """The largest such number outside the hour."""
    has_turned: bool = False
    """Whether its time has gone against the file's order since it entered the hour."""


class FilePasses:
    """Gives the readings near a repeated hour their true times, in one pass over a file.

    Args:
        device_keys: The attributes that name a device, if they are known.
    """

    def __init__(self, layout: FileLayout, device_keys: Collection[str] = ()) -> None:
        self._layout, self._device_keys = layout, device_keys
        self._names: list[str] | None = None
        self._series: dict[tuple[Any, ...], _Series] = {}
        self.readings: Counter[RepeatedHour] = Counter()
        """The number of readings within each repeated hour."""
        self.in_second_pass = 0

    def time_s(self, hour: RepeatedHour, at_s: float, reading: Mapping[str, Any]) -> float:
        """Return the Unix time of the next reading."""
        if self._names is None:
            self._names = self._layout.series_names(reading, self._device_keys)
        series = self._series.setdefault((hour, *map(reading.get, self._names)), _Series(at_s))
        is_descending = self._layout.is_descending
        if hour.start_s <= min(at_s, series.at_s) and max(at_s, series.at_s) <= hour.end_s:
            series.has_turned |= at_s > series.at_s if is_descending else at_s < series.at_s
        else:
            series.has_turned = False
        series.rows = series.rows + 1 if at_s == series.at_s else 1
        series.at_s = at_s
        if not self._is_within(hour, at_s):
            series.rows_per_time = max(series.rows_per_time, series.rows)
            return at_s
        is_later_in_file = series.has_turned or series.rows > series.rows_per_time
        is_second = is_later_in_file != is_descending
        self.readings[hour] += 1
        self.in_second_pass += is_second
        return hour.first_pass_s(at_s) + (hour.length_s if is_second else 0)

    def _is_within(self, hour: RepeatedHour, at_s: float) -> bool:
        if self._layout.repeats_end(hour):
            return hour.start_s < at_s <= hour.end_s
        return hour.start_s <= at_s < hour.end_s
