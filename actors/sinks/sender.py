"""Sends webhook requests, and turns each failure into the exception that a `Consumer` acts on."""

from __future__ import annotations

import errno
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from email.utils import mktime_tz, parsedate_tz
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver
from yarl import URL

from actors.sinks.consumer import DeliveryError, DestinationGoneError, UndeliverableError
from actors.sinks.urls import REFUSED_NETWORKS, Network, is_refused

TIMEOUT_S = 15.0
RESPONSE_BYTES = 4096
"""How much of a response's body is read."""
UNDELIVERABLE = (400, 413, 422)
"""The statuses that blame the request's content, so that a retry would fail too."""


class WebhookSender:
    """A pool of HTTP connections. Use one per destination, so that a dead destination delays no other.

    Redirects are not followed, and cookies and proxy variables are ignored.

    Args:
        timeout_s: The time limit for a whole request, including its response.
        ca: A PEM file with the CA certificates to trust. None uses the system's trust store.
        refused: The networks to which no connection is made, whatever a host name resolves to.
    """

    def __init__(
        self,
        timeout_s: float = TIMEOUT_S,
        *,
        ca: str | None = None,
        refused: Sequence[Network] = REFUSED_NETWORKS,
        resolver: AbstractResolver | None = None,
    ) -> None:
        self._timeout_s = timeout_s
        self._refused = refused
        trust = True if ca is None else ssl.create_default_context(cafile=ca)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=trust, resolver=resolver, socket_factory=self._open_socket),
            timeout=aiohttp.ClientTimeout(total=timeout_s),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": "Kittiwake", "Accept-Encoding": "identity"},
            auto_decompress=False,
        )

    def _open_socket(self, address_info: Any) -> socket.socket:
        """Check the address here and not in the resolver, because aiohttp does not resolve literal addresses."""
        family, kind, protocol, _, address = address_info
        if is_refused(address[0], self._refused):
            raise PermissionError(errno.EACCES, f"webhooks may not connect to {address[0]}")
        return socket.socket(family, kind, protocol)

    async def post(self, url: URL, body: bytes, headers: Mapping[str, str], method: str = "POST") -> int:
        """Send one request, and return its 2xx status. Error messages omit the URL's path, which may be a secret.

        Raises:
            UndeliverableError: The status is 400, 413 or 422.
            DestinationGoneError: The status is 410.
            DeliveryError: The status is any other, or there is no response in time.
        """
        status, text, retry_after = 0, b"", ""
        try:
            async with self._session.request(method, url, data=body, headers=headers, allow_redirects=False) as reply:
                status, retry_after = reply.status, reply.headers.get("Retry-After", "")
                # Reading a short body to its end lets the connection be reused.
                while len(text) < RESPONSE_BYTES and (part := await reply.content.read(RESPONSE_BYTES - len(text))):
                    text += part
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            if not status:  # otherwise only the body is incomplete, and the status decides
                raise DeliveryError(f"{url.host}:{url.port}: {self._describe(error)}") from error
        if 200 <= status < 300:
            return status
        detail = "redirects are not followed" if 300 <= status < 400 else text.decode(errors="replace").strip()
        reason = f"{url.host}:{url.port} responded with status {status}{': ' if detail else ''}{detail[:160]}"
        if status in UNDELIVERABLE:
            raise UndeliverableError(reason)
        if status == 410:
            raise DestinationGoneError(reason)
        raise DeliveryError(reason, retry_after_s(retry_after, time.time()))

    def _describe(self, error: Exception) -> str:
        if isinstance(error, TimeoutError):
            return f"no response within {self._timeout_s:g} s"
        if isinstance(error, aiohttp.ClientConnectorError):
            return f"cannot connect: {error.os_error}"
        if isinstance(error, aiohttp.ClientResponseError):
            return "the response is not valid HTTP"
        return f"the request failed: {type(error).__name__}"  # aiohttp's messages can contain the URL

    async def close(self) -> None:
        await self._session.close()


def retry_after_s(header: str, now_s: float) -> float:
    """Return the delay that a Retry-After header requests, in seconds or as a date, or 0 if it is invalid."""
    try:
        if header.strip().replace(".", "", 1).isdecimal():
            return float(header)
        date = parsedate_tz(header)
        return 0.0 if date is None else max(0.0, mktime_tz(date) - now_s)
    except (ValueError, OverflowError):
        return 0.0
