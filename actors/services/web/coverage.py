"""`GET /coverage?quantity=no2[&area=S,W,N,E]`: the announced sources of a quantity, and the gaps between them.

Stations with a current reading cover their quadrant too, because most devices publish without announcing. Visitors get
the sources' positions, but not their client ids or details. An announcement of a quantity and a position counts like a
reading of both. A position among the details is in no reading, so it counts like one without a quantity.

In a response whose area crosses the date line, longitudes continue beyond 180 degrees.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from actors.services.web.alarms import read_map_query
from actors.services.web.portal.positions import Scope, shows_position
from actors.services.web.portal.query import MapQuery
from actors.services.web.portal.viewers import Portal
from cluster.config import WebReadings
from cluster.errors import KittiwakeError
from cluster.interest.cards import SourceCard, could_match, without_details
from cluster.interest.gaps import Box, find_gaps, region_of
from cluster.language.geo import is_place
from cluster.language.normal import NUMBER, Kinds, NormalForm

LEVELS = 4  # the depth of the quadtree in which gaps are found, counting the area itself
SOURCES_MAX = 1_000
"""The maximum number of sources in a response. All sources count for the gaps."""
FRESH_S = 2.0  # how long the list of sources is cached
WAIT_LIMIT_S = 5.0
REQUESTS_MAX = 8
"""Maximum concurrent requests. Further requests get status 503."""
MARGIN_DEGREES = 0.002


class Coverage:
    """Handles `GET /coverage`.

    Args:
        scope: Which positions the visitor sees.
        sources: Returns the cluster's sources. Raises KittiwakeError.
    """

    def __init__(
        self, portal: Portal, names: WebReadings, scope: Scope, sources: Callable[[], Awaitable[list[SourceCard]]]
    ) -> None:
        self._portal = portal
        self._names = names
        self._scope = scope
        self._sources = sources
        self._cards: list[SourceCard] = []  # a card is what a source has announced about its readings
        self._regions: dict[str, set[Box]] = {}
        """The regions of `_cards`, for each quantity that has been requested."""
        self._listed_s = -math.inf
        self._turn = asyncio.Lock()
        self._slots = asyncio.Semaphore(REQUESTS_MAX)

    async def serve(self, request: web.Request) -> web.Response:
        """Return `{area, count, sources, gaps}`, where each source and gap is a box, or `{"error": ...}`."""
        try:
            query = read_map_query(request, self._portal)
        except (msgspec.ValidationError, ValueError) as error:
            return web.json_response({"error": str(error)}, status=400)
        if self._slots.locked():
            return web.json_response({"error": "too many requests for coverage at a time"}, status=503)
        async with self._slots, self._turn:
            try:
                await self._refresh()
            except KittiwakeError, TimeoutError:
                return web.json_response({"error": "the cluster's sources are not available"}, status=503)
            stations = self._current_stations(query.quantity)
            document = await asyncio.to_thread(self._document, query, stations)
        return web.json_response(document, headers={"Cache-Control": "no-store"})

    async def _refresh(self) -> None:
        if time.monotonic() - self._listed_s > FRESH_S:
            async with asyncio.timeout(WAIT_LIMIT_S):
                self._cards, self._regions = await self._sources(), {}
            self._listed_s = time.monotonic()

    def _current_stations(self, quantity: str) -> set[Box]:
        stations = self._portal.city[quantity]
        return {
            Box(row.latitude, row.longitude, row.latitude, row.longitude)
            for row in stations.rows.values()
            if row.latitude is not None and row.longitude is not None
            if row.name in stations.series and not stations.is_stale(stations.series[row.name])
        }

    def _visible_region(self, card: SourceCard, form: NormalForm) -> Box | None:
        """Return where the visitor sees a source, or None if it is hidden or does not match the filter."""
        announced = without_details(card)
        if not shows_position(self._scope, with_quantity=False, is_known=could_match(announced, form)):
            card = announced
        return region_of(card, self._names.latitude, self._names.longitude) if could_match(card, form) else None

    def _document(self, query: MapQuery, stations: set[Box]) -> dict[str, object]:
        if query.quantity not in self._regions:
            form = ((Kinds(query.quantity, NUMBER),),)  # the filter "QUANTITY is number" in normal form
            found = (self._visible_region(card, form) for card in self._cards)
            self._regions[query.quantity] = {
                one for one in found if one and is_place(one.south, one.west) and is_place(one.north, one.east)
            }
        regions = self._regions[query.quantity]
        if query.area is None:
            everything = regions | stations
            area = _narrower(_extent(everything), _extent(_east_of(0, everything)))
        else:
            area = Box(*query.area)._replace(east=query.area.continued_east)
        if area is None or not area.size:
            return {"area": None, "count": 0, "sources": [], "gaps": []}
        if area.east > 180:
            regions, stations = _east_of(area.west, regions), _east_of(area.west, stations)
        shown = sorted(
            one
            for one in regions
            if one.south <= area.north and area.south <= one.north and one.west <= area.east and area.west <= one.east
        )
        gaps = find_gaps(area, [*shown, *stations], LEVELS)
        step = math.ceil(len(shown) / SOURCES_MAX) or 1
        return {"area": area, "count": len(shown), "sources": shown[::step], "gaps": gaps}


def _east_of(longitude: float, boxes: set[Box]) -> set[Box]:
    """Move the boxes that are west of a longitude by a whole turn."""
    return {one._replace(west=one.west + 360, east=one.east + 360) if one.east < longitude else one for one in boxes}


def _narrower(plain: Box | None, turned: Box | None) -> Box | None:
    """Return the extent across the date line if that is clearly the narrower one, beyond any rounding error."""
    if plain is None or turned is None:
        return plain
    return turned if turned.east - turned.west < plain.east - plain.west - MARGIN_DEGREES else plain


def _extent(boxes: set[Box]) -> Box | None:
    """Return the bounding box of the boxes, with a margin."""
    if not boxes:
        return None
    souths, wests, norths, easts = zip(*boxes, strict=True)
    margin = MARGIN_DEGREES
    return Box(max(min(souths) - margin, -90), min(wests) - margin, min(max(norths) + margin, 90), max(easts) + margin)
