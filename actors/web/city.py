"""The live map's data routes and state for one user. `visitors.py` chooses the view that answers a request."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.web.about import About
from actors.web.alarms import Alarms
from actors.web.conditions import ConditionAlarms
from actors.web.coverage import Coverage
from actors.web.files import StaticBody
from actors.web.history import ChartRoutes, history_of
from actors.web.portal.viewers import Portal
from actors.web.site import Site
from actors.web.sockets import VisitorSockets
from actors.web.users import Visitor


class MapView:
    """Everything that the map shows to one user, while `run` is running.

    Args:
        site: Its `connect` logs in as that user.
        first: The view with which this one shares the server's limits and constant responses.
    """

    def __init__(self, site: Site, about: About, visitor: Visitor, first: MapView | None = None) -> None:
        settings = site.config.web
        self._viewers: Counter[str] = Counter() if first is None else first._viewers
        self._waiting: Counter[str] = Counter() if first is None else first._waiting
        self.constant: dict[str, Handler] = _constant_routes(about) if first is None else first.constant
        """The routes whose responses are the same for all users."""
        portal = Portal(settings, about.quantities, about.hours_needed, self._viewers)
        self._history = history_of(site, visitor)
        self._sockets = VisitorSockets(site, visitor, portal, self._history)
        self._history.filled = self._sockets.feed.history_filled.set
        self._conditions = ConditionAlarms(site, visitor, about.quantities)
        charts = ChartRoutes(self._history, self._waiting)
        self.routes: dict[str, Handler] = {
            **self.constant,
            "/live": self._sockets.serve,
            "/alarms": Alarms(portal, self._history, about).serve,
            "/conditions": self._conditions.serve,
            "/coverage": Coverage(portal, settings.readings, self._sockets.feed.sources).serve,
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


def _constant_routes(about: About) -> dict[str, Handler]:
    documents = {"/about": about.document(), "/outline": about.outline}
    return {path: _constant_json(content) for path, content in documents.items() if content is not None}


def _constant_json(content: bytes) -> Handler:
    body = StaticBody(content, "application/json")

    async def answer(request: web.Request) -> web.Response:
        return body.response(request)

    return answer
