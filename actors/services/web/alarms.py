"""`GET /alarms?quantity=no2&limit=200&hours=1[&area=S,W,N,E]`: when stations crossed a limit, newest first.

`low` adds a lower bound, and `name` selects a listed limit with its groups instead. Crossings are computed from the
map's hourly means, or with `hours=0` from the history's single readings. Unlike a subscription with `when`, this works
for any limit that a visitor types, covers the time before the request, and puts no load on the cluster.
"""

import asyncio
import heapq
import sqlite3
from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from actors.services.web.about import About
from actors.services.web.history import History
from actors.services.web.portal.query import Area, MapQuery
from actors.services.web.portal.series import Bounds, Crossing, StationSeries
from actors.services.web.portal.viewers import Portal
from cluster.readings.limits import Limit

ALARMS_MAX = 100
REQUESTS_MAX = 8
"""Maximum concurrent requests. Further requests get status 503."""
STATIONS_A_TURN = 50
"""Number of stations processed before yielding to the event loop."""


class _Place(msgspec.Struct):
    quantity: str
    area: Area | None = None


class _AlarmQuery(msgspec.Struct):
    limit: float | None = None
    low: float | None = None
    name: str | None = None
    hours: int = 1


class Alarms:
    """Handles `GET /alarms`: lists when the live map's stations crossed a limit."""

    def __init__(
        self, portal: Portal, history: History, about: About, known_groups: Callable[[], Awaitable[set[str] | None]]
    ) -> None:
        self._known_groups = known_groups
        self._history = history
        self._about = about
        self._portal = portal
        self._slots = asyncio.Semaphore(REQUESTS_MAX)

    async def serve(self, request: web.Request) -> web.Response:
        """Return the limit crossings as `[[time, station, beyond the limit, value], ...]`, or `{"error": ...}`."""
        try:
            area, query = read_map_query(request, self._portal), self._parse(request)
            family = None if query.name is None else self._family(query.name, await self._known_groups())
        except (msgspec.ValidationError, ValueError) as error:
            return web.json_response({"error": str(error)}, status=400)
        if self._slots.locked():
            return web.json_response({"error": "too many requests for alarms at a time"}, status=503)
        stations = self._portal.city[area.quantity]
        covered = {
            name: (series, bounds)
            for name, series in stations.series.items()
            if area.covers(*series.place) and (bounds := _bounds(query, family, series)) is not None
        }
        found: list[Crossing] = []
        async with self._slots:
            if query.hours:
                for count, (series, bounds) in enumerate(covered.values(), 1):
                    found += series.crossings(bounds, query.hours, self._portal.needed, stations.now_s)
                    if count % STATIONS_A_TURN == 0:
                        await asyncio.sleep(0)
            else:
                by_name = {name: bounds for name, (_, bounds) in covered.items()}
                try:
                    stored = await self._history.crossings(area.quantity, by_name, stations.now_s, ALARMS_MAX)
                except sqlite3.Error as error:
                    return web.json_response({"error": f"the history cannot be read: {error}"}, status=503)
                if stored is None:
                    return web.json_response({"error": "crossings of single readings need the history"}, status=404)
                found = stored
        body = msgspec.json.encode(heapq.nlargest(ALARMS_MAX, found))
        return web.Response(body=body, content_type="application/json", headers={"Cache-Control": "no-store"})

    def _family(self, name: str, groups: set[str] | None) -> list[Limit]:
        for family in self._about.families(groups):
            if any(one.name == name for one in family):
                return family
        raise ValueError(f"the page does not offer the limit {name[:100]!r}")

    def _parse(self, request: web.Request) -> _AlarmQuery:
        query = msgspec.convert(dict(request.query), _AlarmQuery, strict=False)
        if query.hours and query.hours not in self._portal.needed:
            raise ValueError(f"hours is {query.hours}, expected one of {[0, *self._portal.needed]}")
        if query.name is None and query.limit is None and query.low is None:
            raise ValueError("expected `limit`, `low` or the `name` of a limit")
        return query


def _bounds(query: _AlarmQuery, family: list[Limit] | None, series: StationSeries) -> Bounds | None:
    """Return the bounds for the group that a station is in now, or None if no limit applies to it."""
    if family is None:
        return Bounds(query.low, query.limit)
    return next((Bounds(*one.bounds) for one in family if not one.where or one.name in series.newest.groups), None)


def read_map_query(request: web.Request, portal: Portal) -> MapQuery:
    """Read a request's parameters `quantity` and `area`. Raises ValueError or msgspec.ValidationError."""
    given = {name: value.split(",") if name == "area" else value for name, value in request.query.items()}
    query = msgspec.convert(given, _Place, strict=False)
    if query.quantity not in portal.city:
        raise ValueError(f"the page does not offer the quantity {query.quantity!r}")
    if query.area is not None:
        query.area.check()
    return MapQuery(query.quantity, query.area)
