"""Downsamples a time range to at most POINTS_MAX points: raw readings if they fit, otherwise hours or days."""

from datetime import datetime, time, timedelta, tzinfo
from itertools import pairwise
from typing import Final, NamedTuple

from actors.services.web.history.index import DAY_MS, HOUR_MS, HistoryIndex, Point, hour_end

POINTS_MAX: Final = 2_000
DAYS_MAX: Final = POINTS_MAX


class Chart(NamedTuple):
    """The points of a chart. `step_s` is the period of each point (3600 or 86400), or 0 for raw readings."""

    step_s: int
    points: list[Point]


def chart_of(index: HistoryIndex, station: str, quantity: str, days: int, until_ms: int | None, zone: tzinfo) -> Chart:
    """Return the chart for the `days` days up to `until_ms`, or up to the station's newest reading if that is None.

    Daily points run from midnight to midnight in the given time zone.
    """
    series = index.series(station, quantity)
    if series is None:
        return Chart(0, [])
    if until_ms is None:
        until_ms = index.newest_ms(series)
    after_ms = until_ms - days * DAY_MS
    if index.has_all_readings(series, after_ms, until_ms, POINTS_MAX):
        return Chart(0, index.readings(series, after_ms, until_ms))
    if days * 24 <= POINTS_MAX:
        return Chart(HOUR_MS // 1000, index.hours(series, hour_end(after_ms), hour_end(until_ms)))
    periods = (index.period(series, *day) for day in pairwise(_midnights(until_ms, days, zone)))
    return Chart(DAY_MS // 1000, [point for point in periods if point is not None])


def _midnights(until_ms: int, days: int, zone: tzinfo) -> list[int]:
    """Return the day boundaries of a chart that spans `days` days and ends on the day of `until_ms`."""
    last = datetime.fromtimestamp((until_ms - 1) / 1000, zone).date()
    dates = (last + timedelta(offset) for offset in range(1 - days, 2))
    return [round(datetime.combine(date, time(), zone).timestamp()) * 1000 for date in dates]
