"""The HTTP server of the web page, and which part answers which path."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator

from aiohttp import web

from actors.web import guard, history
from actors.web.console import routes as console
from actors.web.site import Site

BODY_BYTES = 64 << 10
IDLE_S = 30.0
"""A connection without a request is closed after this time."""


def make_app(site: Site) -> web.Application:
    """Return the application with all its paths. Parts keep their background tasks in `app.cleanup_ctx`."""
    app = web.Application(client_max_size=BODY_BYTES)
    guard.install(app, site.config.web)
    history.install(app, site)
    console.install(app, site)
    app.router.add_get("/{digest:[0-9a-f]{12}}/{name:.+}", site.files.asset)
    return app


@contextlib.asynccontextmanager
async def serving(site: Site, listener: socket.socket) -> AsyncIterator[None]:
    """Serve the page on a listening socket."""
    runner = web.AppRunner(make_app(site), access_log=None, keepalive_timeout=IDLE_S, shutdown_timeout=0.25)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()
