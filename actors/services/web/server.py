"""Assembles and runs the HTTP server for the live map, the console and the HTTP API."""

import asyncio
import contextlib
import gc
import socket
from collections.abc import AsyncIterator

from aiohttp import web

from actors.broker.listener.open_files import allow_open_files
from actors.broker.process.logs import start_logging
from actors.services.web import guard, visitors
from actors.services.web.api import routes as api
from actors.services.web.console import routes as console
from actors.services.web.runner import serve_app, tls_context
from actors.services.web.session_records import SessionRecords
from actors.services.web.site import Site

BODY_BYTES = 64 << 10


def make_app(site: Site) -> web.Application:
    """Return the application with all its routes. Background tasks are registered in `app.cleanup_ctx`."""
    app = web.Application(client_max_size=BODY_BYTES)
    guard.install(app, site.config.web)
    records = SessionRecords(site.config)

    async def following_records(_: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(records.run())
        yield
        task.cancel()
        await asyncio.wait([task])

    if site.local:
        app.cleanup_ctx.append(following_records)
    console.install(app, site, records)
    if site.config.web.api and site.local:
        api.install(app, site)
    visitors.install(app, site, records)
    if site.config.web.push and site.local:
        from actors.services.web.push import routes as push  # the extra `web` lacks its packages

        push.install(app, site, site.config.web.push)
    app.router.add_get("/{digest:[0-9a-f]{12}}/{name:.+}", site.files.asset)
    return app


@contextlib.asynccontextmanager
async def serving(site: Site, listener: socket.socket) -> AsyncIterator[web.Application]:
    """Serve the page on a listening socket within the block. Raises ConfigError if a configured file is unusable."""
    tls = site.config.web_tls
    app = make_app(site)
    async with serve_app(app, listener, None if tls is None else tls_context(tls, "web.tls")):
        yield app


async def serve_for_ever(site: Site, listener: socket.socket) -> None:
    """Configure logging and the open-file limit for the web process, and serve until cancelled."""
    start_logging(site.config.log, "web")
    allow_open_files()  # the usual limit of 1,024 is below web.viewers
    async with serving(site, listener) as app:
        gc.freeze()  # a large request starts full collections, which would otherwise scan all modules
        await app[visitors.LIVE_MAP]
