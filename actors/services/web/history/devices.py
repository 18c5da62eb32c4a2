"""Queries that combine a station's readings, states and positions, and the search for readings that crossed a limit."""

import heapq
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from actors.services.web.history.index import DAY_MS, HOUR_MS, HistoryIndex, hour_end
from actors.services.web.history.thinning import POINTS_MAX
from actors.services.web.history.timelines import LATEST_MS, Report, Selection, Timeline
from actors.services.web.history.tracks import Offer, Tracks
from actors.services.web.portal.positions import POSITION
from actors.services.web.portal.recency import BEAT_S, BEATS
from actors.services.web.portal.series import ALARM_HOURS, Bounds, Crossing, Measurement, StoredReadings
from cluster.language.geo import is_position

TRACK_MS: Final = DAY_MS
"""The longest time that a track covers."""


class StationPast(NamedTuple):
    """What the history has of a station."""

    readings: StoredReadings
    """Those of one quantity."""
    fixes: StoredReadings
    """The last positions, from whichever readings."""


class Track(NamedTuple):
    """A station's positions, and the changes of each of its states."""

    positions: list[Report]
    states: dict[str, list[Report]]


def past_of(index: HistoryIndex, quantity: str, span_ms: int, most: int, offer: Offer) -> dict[str, StationPast]:
    """Return each station's recent readings (see `HistoryIndex.recent`), its newest state, and its last positions."""
    timelines, indexed_s = index.timelines, index.indexed_s()
    pasts: defaultdict[str, StationPast] = defaultdict(
        lambda: StationPast(StoredReadings([], [], indexed_s), StoredReadings([], [], indexed_s))
    )
    for station, _, value, time_s, latitude, longitude in index.recent(quantity, span_ms, most):
        place = (latitude, longitude) if is_position(latitude, longitude) else (None, None)
        pasts[station or ""].readings.measurements.append(Measurement(time_s, value, *place))
    for station, ((measurements, times_s, _), _) in pasts.items():
        times_s += _last_times(partial(index.last_times, index.series(station, quantity)))
        for _, groups in timelines.newest(Timeline("groups", quantity, station)):
            current = tuple(name for name in groups if name in offer.groups.get(quantity, ()))
            measurements[-1] = measurements[-1]._replace(groups=current)
    for station in timelines.stations("state", quantity) if quantity in offer.states else ():
        for time_ms, state in timelines.newest(key := Timeline("state", quantity, station)):
            measurements, times_s, _ = pasts[station].readings
            times_s += _last_times(partial(_report_times, index, [Selection(key)]))
            if not measurements or measurements[-1].time_s < time_ms / 1000:
                measurements.append(Measurement(time_ms / 1000, 0, None, None, state))
    tracks = Tracks(index, offer)
    for station in tracks.stations() if quantity == POSITION else list(pasts):
        visible = tracks.visible(station)
        if fixes := fixes_of(index, visible):
            pasts[station].fixes.measurements.extend(fixes)
            pasts[station].fixes.times_s.extend(_last_times(partial(_report_times, index, visible)))
    return pasts


def _last_times(newest_ms: Callable[[int, int], list[int]]) -> list[float]:
    """Return some times from each of a station's last BEATS, given a query for `count` times up to `until_ms`."""
    beat_ms, found = BEAT_S * 1000, list[int]()
    until_ms = LATEST_MS
    while len({one // beat_ms for one in found}) < BEATS and (earlier := newest_ms(BEATS, until_ms)):
        found += earlier
        until_ms = min(earlier) // beat_ms * beat_ms - 1  # skip the rest of that beat
    return [time_ms / 1000 for time_ms in found]


def _report_times(index: HistoryIndex, selections: list[Selection], count: int, until_ms: int) -> list[int]:
    return [report.time_ms for report in index.timelines.newest_of(selections, count, until_ms)]


def fixes_of(index: HistoryIndex, visible: list[Selection]) -> list[Measurement]:
    """Return the newest of these positions, if there is one."""
    return [Measurement.of_fix(time_ms / 1000, *place) for time_ms, place in index.timelines.newest_of(visible, 1)]


def changes_of(index: HistoryIndex, station: str, quantity: str, days: int, until_ms: int | None) -> list[Report]:
    """Return the changes of a state in the `days` days up to `until_ms`, or else up to its newest report."""
    key = Timeline("state", quantity, station)
    end_ms = _newest_ms(index, key) if until_ms is None else until_ms
    return index.timelines.changes(key, end_ms - days * DAY_MS, end_ms, POINTS_MAX)


def _newest_ms(index: HistoryIndex, key: Timeline) -> int:
    return max((report.time_ms for report in index.timelines.newest(key)), default=0)


def track_of(index: HistoryIndex, station: str, days: int, until_ms: int | None, offer: Offer) -> Track:
    """Return a station's positions in the TRACK_MS up to `until_ms`, and its states in the `days` days up to then."""
    visible = Tracks(index, offer).visible(station)
    newest_ms = max((report.time_ms for report in index.timelines.newest_of(visible, 1)), default=0)
    end_ms = newest_ms if until_ms is None else until_ms
    changes = {name: changes_of(index, station, name, days, until_ms) for name in sorted(offer.states)}
    positions = index.timelines.sample(visible, end_ms - TRACK_MS, end_ms, POINTS_MAX)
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
