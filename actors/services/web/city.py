"""The live map's data routes and state for one user. `visitors.py` chooses the view that answers a request."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Container

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.services.web.about import About
from actors.services.web.alarms import Alarms
from actors.services.web.conditions import ConditionAlarms
from actors.services.web.coverage import Coverage
from actors.services.web.files import StaticBody
from actors.services.web.history import ChartRoutes, history_of
from actors.services.web.portal.quantities import Quantities
from actors.services.web.portal.viewers import Portal
from actors.services.web.site import Site
from actors.services.web.sockets import VisitorSockets
from actors.services.web.users import POLL_S, Visitor
from actors.services.web.whereabouts import Whereabouts
from actors.services.web.zones import ConditionZones
from cluster.quota import Quota


class MapView:
    """Everything that the map shows to one user, while `run` is running.

    Args:
        site: Its `connect` logs in as that user.
        first: The view with which this one shares the server's limits and constant responses.
    """

    def __init__(self, site: Site, about: About, visitor: Visitor, first: MapView | None = None) -> None:
        settings = site.config.web
        self._viewers: Counter[str] = Counter() if first is None else first._viewers
        self._quota: Quota = Quota(settings.viewers) if first is None else first._quota
        self._waiting: Counter[str] = Counter() if first is None else first._waiting
        self.constant: dict[str, Handler] = _constant_routes(about) if first is None else first.constant
        """The routes whose responses are the same for all users."""
        self._site, self._about, self._visitor = site, about, visitor
        portal = Portal(settings, about.quantities, about.hours_needed, self._viewers, self._quota, about.limits)
        self._portal = portal
        self._history = history_of(site, visitor)
        self._sockets = VisitorSockets(site, visitor, portal, self._history, about)
        self._history.filled = self._sockets.feed.history_filled.set
        self._zones: ConditionZones = ConditionZones(site) if first is None else first._zones
        self.whereabouts = Whereabouts(self._history, portal.city)
        self._conditions = ConditionAlarms(site, visitor, self.whereabouts, self._zones)
        coverage = Coverage(portal, settings.readings, self._history.position_scope, self._sockets.feed.sources)
        charts = ChartRoutes(self._history, self._waiting)
        self.routes: dict[str, Handler] = {
            **self.constant,
            "/about": self._describe,
            "/live": self._sockets.serve,
            "/alarms": Alarms(portal, self._history, about, self._known_groups).serve,
            "/conditions": self._conditions.serve,
            "/zones": self._conditions.serve_zones,
            "/coverage": coverage.serve,
            "/history": charts.as_json,
            "/history.csv": charts.as_csv,
            "/track": charts.track,
        }
        """The handlers of GET requests, by path."""

    async def run(self) -> None:
        """Keep the view up to date until cancelled."""
        with contextlib.closing(self._history):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._history.follow())
                tasks.create_task(self._sockets.run())
                tasks.create_task(self._conditions.run())

    async def _describe(self, request: web.Request) -> web.Response:
        return about_response(request, self._about, await self._known_groups(), self._history.quantities)

    async def _known_groups(self) -> set[str] | None:
        """Return the names of the limits with `where` that the user may know, or None for all.

        These are the limits that the user's stations have matched. The user's filter cannot decide this: a group may
        list trucks, while the filter tests the customer.
        """
        permission = await self._visitor.permission(POLL_S) if self._site.local else None
        if permission is not None and permission.unrestricted_receive:
            return None
        return {name for stations in self._portal.city.values() for name in stations.groups}


def about_response(
    request: web.Request, about: About, groups: Container[str] | None, own: Quantities | None = None
) -> web.Response:
    return StaticBody(about.document(groups, own), "application/json").response(request, "private, no-cache")


def _constant_routes(about: About) -> dict[str, Handler]:
    if about.outline is None:
        return {}
    body = StaticBody(about.outline, "application/json")

    async def answer(request: web.Request) -> web.Response:
        return body.response(request)

    return {"/outline": answer}
