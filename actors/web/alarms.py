"""`GET /alarms?quantity=no2&limit=200&hours=1[&area=S,W,N,E]`: when stations crossed a limit, newest first.

Crossings are computed from the map's hourly means. Unlike a subscription with `when`, this works for any limit that a
visitor types, covers the time before the request, and puts no load on the cluster.
"""

from __future__ import annotations

import asyncio
import heapq

import msgspec
from aiohttp import web

from actors.web.portal.query import Area, MapQuery
from actors.web.portal.series import Crossing
from actors.web.portal.viewers import Portal

ALARMS_MAX = 100
REQUESTS_MAX = 8
"""Maximum concurrent requests. Further requests get status 503."""
STATIONS_A_TURN = 50
"""Number of stations processed before yielding to the event loop."""


class _Place(msgspec.Struct):
    quantity: str
    area: Area | None = None


class _AlarmQuery(msgspec.Struct):
    limit: float
    hours: int = 1


class Alarms:
    """Handles `GET /alarms`: lists when the live map's stations crossed a pollution limit."""

    def __init__(self, portal: Portal) -> None:
        self._portal = portal
        self._slots = asyncio.Semaphore(REQUESTS_MAX)

    async def serve(self, request: web.Request) -> web.Response:
        """Return the limit crossings as `[[time, station, rose above, value], ...]`, or `{"error": ...}`."""
        try:
            area, query = read_map_query(request, self._portal), self._parse(request)
        except (msgspec.ValidationError, ValueError) as error:
            return web.json_response({"error": str(error)}, status=400)
        if self._slots.locked():
            return web.json_response({"error": "too many requests for alarms at a time"}, status=503)
        stations = self._portal.city[area.quantity]
        found: list[Crossing] = []
        async with self._slots:
            for count, series in enumerate(list(stations.series.values()), 1):
                if area.covers(series.newest.latitude, series.newest.longitude):
                    found += series.crossings(query.limit, query.hours, self._portal.needed, stations.clock_s or 0)
                if count % STATIONS_A_TURN == 0:
                    await asyncio.sleep(0)
        body = msgspec.json.encode(heapq.nlargest(ALARMS_MAX, found))
        return web.Response(body=body, content_type="application/json", headers={"Cache-Control": "no-store"})

    def _parse(self, request: web.Request) -> _AlarmQuery:
        query = msgspec.convert(dict(request.query), _AlarmQuery, strict=False)
        if query.hours not in self._portal.needed:
            raise ValueError(f"hours is {query.hours}, expected one of {list(self._portal.needed)}")
        return query


def read_map_query(request: web.Request, portal: Portal) -> MapQuery:
    """Read a request's parameters `quantity` and `area`. Raises ValueError or msgspec.ValidationError."""
    given = {name: value.split(",") if name == "area" else value for name, value in request.query.items()}
    query = msgspec.convert(given, _Place, strict=False)
    if query.quantity not in portal.city:
        raise ValueError(f"the page does not offer the quantity {query.quantity!r}")
    if query.area is not None:
        query.area.check()
    return MapQuery(query.quantity, query.area)
