"""The HTTP routes of the live map."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.web.about import About
from actors.web.alarms import Alarms
from actors.web.coverage import Coverage
from actors.web.feed import Recent
from actors.web.files import StaticBody
from actors.web.portal.viewers import Portal
from actors.web.site import Site
from actors.web.sockets import VisitorSockets

LIVE_MAP = web.AppKey("live_map", asyncio.Task[None])
"""The task that updates the live map. It ends only because of a bug, and the process must then exit."""


def install(app: web.Application, site: Site, recent: Recent) -> None:
    """Add the routes `/`, `/about`, `/outline`, `/live`, `/alarms` and `/coverage`. Raises ConfigError."""
    about = About(site.config.web)
    portal = Portal(site.config.web, about.quantities, about.hours_needed)
    sockets = VisitorSockets(site, portal, recent)

    async def index(request: web.Request) -> web.Response:
        return site.files.page(request, "index.html")

    async def running(app: web.Application) -> AsyncIterator[None]:
        task = app[LIVE_MAP] = asyncio.create_task(sockets.run())
        yield
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    app.cleanup_ctx.append(running)
    app.router.add_get("/", index)
    app.router.add_get("/about", _constant_json(about.document()))
    app.router.add_get("/live", sockets.serve)
    app.router.add_get("/alarms", Alarms(portal).serve)
    app.router.add_get("/coverage", Coverage(portal, site.config.web.readings, sockets.feed.sources).serve)
    if about.outline is not None:
        app.router.add_get("/outline", _constant_json(about.outline))


def _constant_json(content: bytes) -> Handler:
    body = StaticBody(content, "application/json")

    async def answer(request: web.Request) -> web.Response:
        return body.response(request)

    return answer
