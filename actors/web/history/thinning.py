"""A span of time as at most POINTS_MAX points: single readings if they fit, else hours, else days."""

from __future__ import annotations

from datetime import datetime, time, timedelta, tzinfo
from itertools import pairwise
from typing import Final, NamedTuple

from actors.web.history.index import DAY_MS, HOUR_MS, HistoryIndex, Point, hour_end

POINTS_MAX: Final = 2_000
DAYS_MAX: Final = POINTS_MAX


class Chart(NamedTuple):
    """step_s: the period that each point sums up, 3600 or 86400; 0 for single readings."""

    step_s: int
    points: list[Point]


def chart_of(index: HistoryIndex, station: str, quantity: str, days: int, until_ms: int | None, zone: tzinfo) -> Chart:
    """Return the points of so many days. until_ms: their end; None for the station's newest reading.

    Days run from midnight to midnight in the time zone.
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
    """Return the bounds of so many days, of which the last one holds this time."""
    last = datetime.fromtimestamp((until_ms - 1) / 1000, zone).date()
    dates = (last + timedelta(offset) for offset in range(1 - days, 2))
    return [round(datetime.combine(date, time(), zone).timestamp()) * 1000 for date in dates]
