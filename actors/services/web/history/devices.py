"""Queries that combine a station's readings, states and positions, and the search for readings that crossed a limit."""

import heapq
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple, get_args

from actors.services.web.history.index import DAY_MS, HOUR_MS, HistoryIndex, hour_end
from actors.services.web.history.thinning import POINTS_MAX
from actors.services.web.history.timelines import Report, Timeline
from actors.services.web.portal.positions import POSITION, Scope, Source
from actors.services.web.portal.series import ALARM_HOURS, RECENT_TIMES, Bounds, Crossing, Measurement
from cluster.language.geo import is_position

TRACK_MS: Final = DAY_MS
"""The longest time that a track covers."""


class StationPast(NamedTuple):
    """A station's stored measurements of one quantity, oldest first. Some may be hourly means."""

    measurements: list[Measurement]
    times_s: list[float]
    """The times of the last few single readings."""
    fixes: list[Measurement]
    """The last few positions, from whichever readings."""


class Track(NamedTuple):
    """A station's positions, and the changes of each of its states."""

    positions: list[Report]
    states: dict[str, list[Report]]


def past_of(index: HistoryIndex, quantity: str, span_ms: int, most: int, scope: Scope) -> dict[str, StationPast]:
    """Return each station's recent readings (see `HistoryIndex.recent`), its newest state, and its last positions."""
    timelines = index.timelines
    pasts: defaultdict[str, StationPast] = defaultdict(lambda: StationPast([], [], []))
    for station, _, value, time_s, latitude, longitude in index.recent(quantity, span_ms, most):
        place = (latitude, longitude) if is_position(latitude, longitude) else (None, None)
        pasts[station or ""].measurements.append(Measurement(time_s, value, *place))
    for station, (measurements, times_s, _) in pasts.items():
        times_s += [time_ms / 1000 for time_ms in index.last_times(station, quantity, RECENT_TIMES)]
        for _, groups in timelines.newest(Timeline("groups", quantity, station)):
            measurements[-1] = measurements[-1]._replace(groups=tuple(groups))
    for station in timelines.stations("state", quantity):
        if reports := timelines.newest(Timeline("state", quantity, station), RECENT_TIMES):
            (time_ms, state), (measurements, times_s, _) = reports[-1], pasts[station]
            times_s += [report.time_ms / 1000 for report in reports]
            if not measurements or measurements[-1].time_s < time_ms / 1000:
                measurements.append(Measurement(time_ms / 1000, 0, None, None, state))
    stations = list(pasts)
    if quantity == POSITION and scope == "all":
        stations = list({station for source in get_args(Source) for station in timelines.stations("position", source)})
    for station in stations:
        reports = sorted(one for key in _ways(station, scope) for one in timelines.newest(key, RECENT_TIMES))
        pasts[station].fixes.extend(Measurement.of_fix(time_ms / 1000, *place) for time_ms, place in reports)
    return pasts


def _ways(station: str, scope: Scope) -> list[Timeline]:
    """Return the timelines of a station's positions that a visitor sees. Visitors of all scopes may share an index."""
    return [
        Timeline("position", source, station) for source in ([""] if scope == "with_quantity" else get_args(Source))
    ]


def is_known(index: HistoryIndex, station: str, quantities: Collection[str]) -> bool:
    """Return whether a station has sent any of these quantities."""
    return any(
        index.series(station, one) or index.timelines.newest(Timeline("state", one, station)) for one in quantities
    )


def changes_of(index: HistoryIndex, station: str, quantity: str, days: int, until_ms: int | None) -> list[Report]:
    """Return the changes of a state in the `days` days up to `until_ms`, or else up to its newest report."""
    key = Timeline("state", quantity, station)
    end_ms = _newest_ms(index, key) if until_ms is None else until_ms
    return index.timelines.changes(key, end_ms - days * DAY_MS, end_ms, POINTS_MAX)


def _newest_ms(index: HistoryIndex, key: Timeline) -> int:
    return max((report.time_ms for report in index.timelines.newest(key)), default=0)


def track_of(
    index: HistoryIndex, station: str, states: Collection[str], days: int, until_ms: int | None, scope: Scope
) -> Track:
    """Return a station's positions in the TRACK_MS up to `until_ms`, and its states in the `days` days up to then."""
    keys = _ways(station, scope)
    end_ms = max(_newest_ms(index, key) for key in keys) if until_ms is None else until_ms
    changes = {name: changes_of(index, station, name, days, until_ms) for name in sorted(states)}
    positions = index.timelines.sample(keys, end_ms - TRACK_MS, end_ms, POINTS_MAX)
    return Track(positions, {name: found for name, found in changes.items() if found})


def crossings_of(
    index: HistoryIndex, quantity: str, stations: Mapping[str, Bounds], until_ms: int, most: int
) -> list[Crossing]:
    """Return the newest readings of the last ALARM_HOURS that left their station's bounds or returned to them.

    Single readings are read only for the hours whose extremes allow a crossing, and only until `most` are found.
    """
    start_ms = hour_end(until_ms) - ALARM_HOURS * HOUR_MS
    candidates: defaultdict[int, list[tuple[str, int]]] = defaultdict(list)  # (station, series) by hour end
    for station, bounds in stations.items():
        if (series := index.series(station, quantity)) is None:
            continue
        before: set[int] = set()  # the values of `Bounds.side` in the previous hour
        for hour in index.hours(series, start_ms, hour_end(until_ms)):
            sides = {bounds.side(hour.low), bounds.side(hour.high)}
            if len(sides) > 1 or sides != before:
                candidates[hour.time_ms].append((station, series))
            before = sides
    crossings: list[Crossing] = []
    for end_ms in sorted(candidates, reverse=True):
        for station, series in candidates[end_ms]:
            bounds, earlier = stations[station], index.value_at(series, end_ms - HOUR_MS)
            # The first reading of all may cross a limit. The first one that a visitor may see is no evidence of that.
            initial_side = None if index.hides(start_ms) else 0  # unknown, or within the bounds
            previous_side = initial_side if earlier is None else bounds.side(earlier)
            for time_ms, value, *_ in index.readings(series, end_ms - HOUR_MS, end_ms):
                side = bounds.side(value)
                if previous_side is not None and side != previous_side:
                    crossings.append(Crossing(time_ms / 1000, station, side != 0, value))
                previous_side = side
        if len(crossings) >= most:
            break
    return heapq.nlargest(most, crossings)
