"""Serves an aiohttp application on a listening socket, with or without TLS."""

import contextlib
import logging
import socket
import ssl
from collections.abc import AsyncIterator

from aiohttp import web
from aiohttp.http import HttpProcessingError

from actors.broker.listener.certificate_files import CertificateFiles
from actors.services.web.listening import BACKLOG
from cluster.config import TlsFiles

IDLE_S = 30.0


@contextlib.asynccontextmanager
async def serve_app(app: web.Application, listener: socket.socket, tls: ssl.SSLContext | None) -> AsyncIterator[None]:
    """Serve the application within the block."""
    logging.getLogger("aiohttp.server").addFilter(_is_own_fault)
    app.on_response_prepare.append(_stop_inflating)
    runner = web.AppRunner(app, access_log=None, keepalive_timeout=IDLE_S, shutdown_timeout=0.25)
    await runner.setup()
    try:
        await web.SockSite(runner, listener, ssl_context=tls, backlog=BACKLOG).start()
        yield
    finally:
        await runner.cleanup()


async def _stop_inflating(request: web.Request, response: web.StreamResponse) -> None:
    """End a connection whose compressed body is unread. aiohttp would inflate all of it, to find the next request."""
    if "Content-Encoding" in request.headers and not request.content.is_eof():
        response.force_close()
        response.headers["Connection"] = "close"
        request.protocol.close()  # it goes on discarding the bytes, so that the client can read the response


def _is_own_fault(record: logging.LogRecord) -> bool:
    """Return whether to keep an aiohttp log record. Tracebacks for malformed requests and disconnects are dropped."""
    expected = HttpProcessingError | web.RequestPayloadError | ConnectionError
    return not (record.exc_info and isinstance(record.exc_info[1], expected))


def tls_context(files: TlsFiles, setting: str) -> ssl.SSLContext:
    """Return a TLS context that reloads the certificate files, if they have changed, for each new connection."""
    certificates = CertificateFiles(TlsFiles(files.certificate, files.key), setting)

    def newest() -> ssl.SSLContext:
        certificates.refresh()
        certificates.context.set_alpn_protocols(["http/1.1"])
        return certificates.context

    first = newest()
    first.sni_callback = lambda connection, _name, _context: setattr(connection, "context", newest())
    return first
