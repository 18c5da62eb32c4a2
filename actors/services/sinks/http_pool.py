"""An HTTP/1.1 client for small requests, with persistent connections. llhttp parses the responses.

An ordered webhook sends one request at a time, so the client's CPU time per request limits its rate. aiohttp's client
takes 2.5 times as long, mostly for what webhooks do not use: redirects, cookies and streamed bodies.
"""

import asyncio
import base64
import re
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import cast

import httptools
from multidict import CIMultiDict
from yarl import URL

from cluster.helpers.tls import client_context

IDLE_S = 15.0
"""How long an unused connection stays open."""
BODY_BYTES = 4096
"""How much of a response's body is read."""
RESPONSE_BYTES = 128 << 10
"""How much of a whole response is read, including its headers."""

_DEFAULT_HEADERS = {"User-Agent": "Kittiwake", "Accept": "*/*", "Accept-Encoding": "identity"}
_LOADING = threading.Lock()
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


class UnansweredError(ConnectionError):
    """The connection ended after the request was sent, and before a valid response."""


@dataclass(slots=True)
class Response:
    """A response, as far as it has arrived."""

    status: int = 0
    """The final status, or 0 until its headers are complete."""
    retry_after: str = ""
    location: str = ""
    body: bytes = b""
    size: int = 0
    """The number of bytes received."""
    is_requested: bool = False
    """Whether the request has been written to a connection."""


class HttpPool:
    """Sends requests, with one connection for each concurrent request to an origin.

    Args:
        connect: Returns a socket that is connected to a host and port. Raises OSError.
        tls: The context for `https`, or None to trust the system's CA certificates.
        proxy: An HTTP proxy. It receives `http` requests itself, and opens a tunnel for `https`.
    """

    def __init__(
        self,
        connect: Callable[[str, int], Awaitable[socket.socket]],
        tls: ssl.SSLContext | None,
        proxy: URL | None = None,
    ) -> None:
        self._connect = connect
        self._tls = tls
        self._proxy = proxy
        self._idle: dict[_Connection, tuple[object, asyncio.TimerHandle]] = {}
        """The unused connections in the order of their last use, each with its origin and the timer that closes it."""

    async def request(self, method: str, url: URL, headers: Mapping[str, str], body: bytes, response: Response) -> None:
        """Send a request and fill in `response`, which the caller can thus inspect after a timeout.

        A server may close an idle connection just as a request is sent. That request is repeated on a new connection.

        Raises:
            ValueError: A header is invalid.
            OSError: The connection has failed or ended before the response, or the response is not HTTP.
        """
        target = url.raw_path_qs
        if self._proxy is not None and url.scheme == "http":
            target = f"http://{url.host_port_subcomponent}{target}"
            headers = {**_login("Proxy-Authorization", self._proxy), **headers}
        data, origin = _encode(method, target, url, headers, body), (url.scheme, url.raw_host, url.port)
        connection = self._take(origin)
        while True:
            is_new = connection is None
            connection = connection or await self._open(url)
            try:
                await connection.exchange(data, response, has_body=method != "HEAD")
                break
            except OSError:
                if is_new or response.size:
                    raise
                connection = None
        if connection.is_open:
            self._idle[connection] = origin, asyncio.get_running_loop().call_later(IDLE_S, self._close, connection)

    def close(self) -> None:
        """Close the idle connections. Any other closes when its request is cancelled."""
        for connection in list(self._idle):
            self._close(connection)

    def _take(self, origin: object) -> _Connection | None:
        for connection, (idle_origin, timer) in reversed(self._idle.items()):
            if idle_origin == origin and connection.is_open:
                timer.cancel()
                del self._idle[connection]
                return connection
        return None

    def _close(self, connection: _Connection) -> None:
        self._idle.pop(connection)[1].cancel()
        connection.transport.abort()

    async def _open(self, url: URL) -> _Connection:
        host, is_tls = url.raw_host or "", url.scheme == "https"
        try:
            if is_tls and self._tls is None:
                self._tls = await asyncio.to_thread(_system_tls)
            loop, peer, name = asyncio.get_running_loop(), self._proxy or url, host.rstrip(".")
            tls = self._tls if is_tls and self._proxy is None else None
            _, connection = await loop.create_connection(
                _Connection,
                sock=await self._connect(peer.raw_host or "", peer.port or 0),
                ssl=tls,
                server_hostname=name if tls else None,
            )
            if is_tls and self._proxy is not None and self._tls is not None:
                tunnel, connection = await _open_tunnel(connection, self._proxy, url), _Connection()
                secured = await loop.start_tls(tunnel, connection, self._tls, server_hostname=name)
                connection.transport = cast(asyncio.Transport, secured)
        except OSError as error:
            raise ConnectionError(f"cannot connect{' through the proxy' if self._proxy else ''}: {error}") from error
        return connection


async def _open_tunnel(connection: _Connection, proxy: URL, url: URL) -> asyncio.Transport:
    authority, response = f"{url.host_subcomponent}:{url.port}", Response()
    headers = {"Host": authority, **_login("Proxy-Authorization", proxy)}
    connection.is_tunnel = True
    await connection.exchange(_encode("CONNECT", authority, url.origin(), headers, b""), response, has_body=False)
    if response.status >= 300 or not connection.is_open:
        connection.transport.abort()
        raise ConnectionError(f"it responded with status {response.status}")
    return connection.transport


def _system_tls() -> ssl.SSLContext:
    """Return the default TLS context. It is cached, because the system's CA certificates take about 1 MB per copy."""
    with _LOADING:  # `cache` alone would let concurrent first requests load one each
        return _default_context()


_default_context = cache(client_context)


def _login(header: str, url: URL) -> dict[str, str]:
    """Return the header for the user name and password in a URL, if it has any."""
    if url.raw_user is None and url.raw_password is None:
        return {}
    login = f"{url.user or ''}:{url.password or ''}"
    encoded = base64.b64encode(login.encode("latin-1" if max(login) <= "\xff" else "utf-8"))
    return {header: f"Basic {encoded.decode()}"}


def _encode(method: str, target: str, url: URL, headers: Mapping[str, str], body: bytes) -> bytes:
    fields = CIMultiDict(Host=url.host_port_subcomponent or "", **_DEFAULT_HEADERS, **_login("Authorization", url))
    fields.update(headers)
    fields.popall("Transfer-Encoding", None)
    if body or method in ("POST", "PUT", "PATCH") or "Content-Length" in fields:
        fields["Content-Length"] = str(len(body))
    lines = [f"{method} {target} HTTP/1.1", *map(": ".join, fields.items())]
    if _CONTROL.search("".join(lines)):
        raise ValueError("a header contains a control character")
    return "\r\n".join([*lines, "", ""]).encode() + body


class _Connection(asyncio.Protocol):
    """One connection, with at most one request in flight. The parser calls the methods that begin with `on_`."""

    transport: asyncio.Transport
    is_tunnel = False
    """Whether the request is a CONNECT, after whose response the connection stays open for TLS."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        # Small devices get line endings and headers wrong. Strictness protects only a proxy, which this is not.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True, lenient_optional_cr_before_lf=True, lenient_spaces_after_chunk_size=True
        )
        self._response = Response()
        self._has_body = True
        self._done: asyncio.Future[None] | None = None

    @property
    def is_open(self) -> bool:
        return not self.transport.is_closing()

    async def exchange(self, request: bytes, response: Response, *, has_body: bool) -> None:
        self._response, self._has_body = response, has_body
        done = self._done = asyncio.get_running_loop().create_future()
        try:
            if self.is_open:
                self.transport.write(request)
                response.is_requested = True
            else:
                self.connection_lost(None)
            await done
        except BaseException:
            self.transport.abort()
            raise

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._response.size += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self._end("the response is not valid HTTP")
        if self._response.size > RESPONSE_BYTES:
            self._end("the response's headers are too long")

    def connection_lost(self, _: Exception | None) -> None:
        self._end("the server closed the connection without a response")

    def on_message_begin(self) -> None:
        if self._done is None:  # such as a 408 on an idle connection, which must not answer the next request
            self._response = Response()
            self.transport.abort()

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == b"retry-after":
            self._response.retry_after = value.decode("latin-1")
        elif name.lower() == b"location":
            self._response.location = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        if (status := self._parser.get_status_code()) >= 200:
            self._response.status = status
            if not self._has_body:
                self._end(is_reusable=self.is_tunnel)

    def on_body(self, body: bytes) -> None:
        self._response.body += body[: BODY_BYTES - len(self._response.body)]
        if len(self._response.body) >= BODY_BYTES:
            self._end()

    def on_message_complete(self) -> None:
        if self._response.status and not self.is_tunnel:
            self._end(is_reusable=self._parser.should_keep_alive() and not self.transport.get_write_buffer_size())

    def _end(self, error: str = "", *, is_reusable: bool = False) -> None:
        """Finish the request in flight. It fails with `error` only if the response has no status."""
        if not is_reusable:
            self.transport.abort()
        done, self._done = self._done, None
        if done is not None and not done.done():
            if self._response.status:
                done.set_result(None)
            else:
                done.set_exception(UnansweredError(error))
