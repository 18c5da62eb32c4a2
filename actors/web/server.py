"""Assembles and runs the HTTP server for the live map and the console."""

from __future__ import annotations

import contextlib
import logging
import socket
import ssl
from collections.abc import AsyncIterator

from aiohttp import web
from aiohttp.http import HttpProcessingError

from actors.listener.certificate_files import CertificateFiles
from actors.listener.open_files import allow_open_files
from actors.web import city, guard, history
from actors.web.console import routes as console
from actors.web.listening import BACKLOG
from actors.web.site import Site
from cluster.config import TlsFiles

BODY_BYTES = 64 << 10
IDLE_S = 30.0


def make_app(site: Site) -> web.Application:
    """Return the application with all its routes. Background tasks are registered in `app.cleanup_ctx`."""
    app = web.Application(client_max_size=BODY_BYTES)
    guard.install(app, site.config.web)
    history.install(app, site)
    console.install(app, site)
    city.install(app, site, app[history.HISTORY].recent)
    app.router.add_get("/{digest:[0-9a-f]{12}}/{name:.+}", site.files.asset)
    return app


@contextlib.asynccontextmanager
async def serving(site: Site, listener: socket.socket) -> AsyncIterator[web.Application]:
    """Serve the page on a listening socket within the block. Raises ConfigError if a configured file is unusable."""
    tls = site.config.web_tls
    context = None if tls is None else _tls_context(tls)
    runner = web.AppRunner(make_app(site), access_log=None, keepalive_timeout=IDLE_S, shutdown_timeout=0.25)
    await runner.setup()
    try:
        await web.SockSite(runner, listener, ssl_context=context, backlog=BACKLOG).start()
        yield runner.app
    finally:
        await runner.cleanup()


async def serve_for_ever(site: Site, listener: socket.socket) -> None:
    """Configure logging and the open-file limit for the web process, and serve until cancelled."""
    logging.basicConfig(format="kittiwake web: %(message)s")
    logging.getLogger("aiohttp.server").addFilter(_is_own_fault)
    allow_open_files()  # the usual limit of 1,024 is below web.viewers
    async with serving(site, listener) as app:
        await app[city.LIVE_MAP]


def _is_own_fault(record: logging.LogRecord) -> bool:
    """Return whether to keep an aiohttp log record. Tracebacks for malformed requests and disconnects are dropped."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError | ConnectionError))


def _tls_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a TLS context that reloads the certificate files, if they have changed, for each new connection."""
    certificates = CertificateFiles(TlsFiles(files.certificate, files.key), "web.tls")

    def newest() -> ssl.SSLContext:
        certificates.refresh()
        certificates.context.set_alpn_protocols(["http/1.1"])
        return certificates.context

    first = newest()
    first.sni_callback = lambda connection, _name, _context: setattr(connection, "context", newest())
    return first
