"""`GET /history` and `GET /history.csv`: a station's readings of one quantity. `GET /track`: its way and its states."""

import contextlib
import sqlite3
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from actors.services.web.guard import visitor_address
from actors.services.web.history.follower import EARLIEST_S, History
from actors.services.web.history.parts import STATION_CHARACTERS
from actors.services.web.history.sheet import attachment, csv_of
from actors.services.web.history.thinning import DAYS_MAX, Chart
from actors.services.web.history.timelines import Report
from actors.services.web.portal.coordinates import CoordinateNames
from actors.services.web.portal.quantities import Quantities
from actors.services.web.site import Site
from actors.services.web.users import Visitor
from cluster.config.web import WebSettings
from cluster.helpers.loopback import is_loopback
from cluster.readings.limits import Limits, load_limits

WAITING_MAX, WAITING_PER_ADDRESS = 200, 20
"""Maximum requests waiting for the index, in total and per address. Further requests get status 503."""
WAIT_LIMIT_S, CSV_WAIT_LIMIT_S = 1.0, 20.0
"""How long a request waits for the index to catch up with the output."""
BEHIND = "the history has not caught up with the stored readings, so the file would be incomplete; try again later"
NO_PAST = "this user reads no stored publications (the key 'past' of its role)"
NO_LOGIN = "the history needs a login (POST /login), because the public map's user (web.user) is missing or disabled"


class TrackRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of a history request. `until` is in Unix seconds; None means the newest reading."""

    station: Annotated[str, Meta(max_length=STATION_CHARACTERS)]
    days: Annotated[int, Meta(ge=1, le=DAYS_MAX)] = 7
    until: Annotated[float, Meta(ge=EARLIEST_S, le=1e11)] | None = None

    @property
    def until_ms(self) -> int | None:
        return None if self.until is None else round(self.until * 1000)


class ChartRequest(TrackRequest, frozen=True, kw_only=True):
    quantity: str


def history_of(site: Site, visitor: Visitor, limits: Limits | None = None) -> History:
    """Return a visitor's history. A caller that needs many passes `limits`, the loaded file of `web.limits`."""
    config = site.config
    if not site.local:  # without the users file, we cannot know what visitors may see
        config = msgspec.structs.replace(config, output=msgspec.structs.replace(config.output, path=None))
    limits = limits or load_limits(config.web.limits)
    named = config.web.quantities or [limit.quantity for limit in limits.limits]
    offering = partial(Quantities, named, coordinates=CoordinateNames.of(config))
    if config.web.quantities or config.web.limits is not None:  # a map that somebody has set up shows what they chose
        return History(config, offering(), visitor, limits)
    found = offering(finds=lambda: True)
    if visitor.is_logged_in:
        return History(config, found, visitor, limits)
    is_private = site.local and _stays_on_this_machine(config.web)
    return History(config, offering(finds=lambda: is_private and visitor.users.are_absent), visitor, limits, found)


def _stays_on_this_machine(settings: WebSettings) -> bool:
    """Return whether the page listens on loopback, and no setting shows that a proxy publishes it."""
    return is_loopback(settings.host) and not (
        settings.names or settings.proxies or settings.embed or settings.insecure
    )


class ChartRoutes:
    """The handlers of the history routes. `waiting` counts the server's requests in progress by address."""

    def __init__(self, history: History, waiting: Counter[str]) -> None:
        self._history = history
        self._config = history.config
        self._waiting = waiting

    async def as_json(self, request: web.Request) -> web.Response:
        async with self._admitted(request, ChartRequest) as asked:
            is_current = await self._history.becomes_current(WAIT_LIMIT_S)
            (step_s, points), changes = await self._chart(asked)
        document = {
            "step": step_s,
            "times": [point.time_ms / 1000 for point in points],
            "values": [point.value for point in points],
            "lows": [point.low for point in points],
            "highs": [point.high for point in points],
            "complete": self._config.output.all,
            "filling": not is_current,
        }
        if changes:
            document["changes"] = _in_seconds(changes)
        return _response(msgspec.json.encode(document), "application/json")

    async def as_csv(self, request: web.Request) -> web.Response:
        async with self._admitted(request, ChartRequest) as asked:
            if not await self._history.becomes_current(CSV_WAIT_LIMIT_S):
                raise _refusal(web.HTTPServiceUnavailable, BEHIND)
            chart, changes = await self._chart(asked)
        response = _response(csv_of(chart, asked.station, asked.quantity, self._history.zone, changes), "text/csv")
        response.headers["Content-Disposition"] = attachment(asked.station, asked.quantity, asked.days)
        return response

    async def track(self, request: web.Request) -> web.Response:
        async with self._admitted(request, TrackRequest) as asked:
            is_current = await self._history.becomes_current(WAIT_LIMIT_S)
            positions, states = await self._history.track(asked.station, asked.days, asked.until_ms)
        document = {
            "positions": [(time_ms / 1000, *place) for time_ms, place in positions],
            "states": [(name, _in_seconds(changes)) for name, changes in states.items()],
            "filling": not is_current,
        }
        return _response(msgspec.json.encode(document), "application/json")

    async def _chart(self, asked: ChartRequest) -> tuple[Chart, list[Report]]:
        query = asked.station, asked.quantity, asked.days, asked.until_ms
        return await self._history.chart(*query), await self._history.changes(*query)

    @contextlib.asynccontextmanager
    async def _admitted[R: TrackRequest](self, request: web.Request, kind: type[R]) -> AsyncIterator[R]:
        """Parse a request, and count it as waiting. Raises the HTTP error for a request that cannot be answered."""
        try:
            asked = msgspec.convert(dict(request.query), kind, strict=False)
            asked.station.encode()
        except (msgspec.ValidationError, UnicodeError) as error:
            raise _refusal(web.HTTPBadRequest, str(error).replace("$.", "")) from error
        if self._config.output.path is None:
            raise _refusal(web.HTTPNotFound, "this page has no history: it has no matched output (output.path)")
        if isinstance(asked, ChartRequest) and asked.quantity not in self._history.quantities:
            offered = ", ".join(sorted(self._history.quantities.configured | self._history.quantities.seen))
            reason = f"quantity is {asked.quantity[:100]!r}; expected one of {offered}, or add it to web.quantities"
            raise _refusal(web.HTTPNotFound, reason)
        if await self._history.permission() is None:
            raise _refusal(web.HTTPForbidden, NO_PAST if self._history.visitor.is_logged_in else NO_LOGIN)
        address = visitor_address(request, self._config.web)
        if self._waiting[address] >= WAITING_PER_ADDRESS or self._waiting.total() >= WAITING_MAX:
            raise _refusal(web.HTTPServiceUnavailable, "too many requests wait for the history; try again in a second")
        self._waiting[address] += 1
        try:
            yield asked
        except sqlite3.Error as error:
            raise _refusal(web.HTTPServiceUnavailable, f"the history cannot be read: {error}") from error
        finally:
            self._waiting -= Counter([address])


def _in_seconds(changes: list[Report]) -> list[tuple[float, object]]:
    return [(time_ms / 1000, value) for time_ms, value in changes]


def _response(body: bytes, content_type: str) -> web.Response:
    response = web.Response(body=body, content_type=content_type, charset="utf-8")
    response.headers.update({"Cache-Control": "no-cache", "Vary": "Accept-Encoding"})
    response.enable_compression()
    return response


def _refusal(kind: type[web.HTTPError], reason: str) -> web.HTTPError:
    return kind(text=msgspec.json.encode({"error": reason}).decode(), content_type="application/json")
