"""Sends webhook requests, and turns each failure into the exception that a `Consumer` acts on."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from email.utils import mktime_tz, parsedate_tz
from functools import partial
from typing import Any

import aiohappyeyeballs
from aiohttp import ThreadedResolver
from aiohttp.abc import AbstractResolver
from yarl import URL

from actors.sinks.consumer import DeliveryError, DestinationGoneError, UndeliverableError
from actors.sinks.http_pool import HttpPool, Response
from actors.sinks.urls import REFUSED_NETWORKS, Network, is_refused

TIMEOUT_S = 15.0
NEXT_ADDRESS_S = 0.25
"""How long a connection attempt has before the host's next address is tried too (RFC 8305)."""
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
        self._resolver = resolver
        self._pool = HttpPool(self._connect, None if ca is None else ssl.create_default_context(cafile=ca))

    async def _connect(self, host: str, port: int) -> socket.socket:
        try:
            addresses = [str(ipaddress.ip_address(host))]
        except ValueError:
            found = await (self._resolver or ThreadedResolver()).resolve(host, port, socket.AF_UNSPEC)
            addresses = [one["host"] for one in found]
        infos_of = partial(socket.getaddrinfo, port=port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return await aiohappyeyeballs.start_connection(
            [info for address in addresses for info in infos_of(address)],
            happy_eyeballs_delay=NEXT_ADDRESS_S,
            socket_factory=self._open_socket,
        )

    def _open_socket(self, address_info: Any) -> socket.socket:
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
            ValueError: A header is invalid.
        """
        response = Response()
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._pool.request(method, url, headers, body, response)
        except OSError as error:
            if not response.status:  # otherwise only the body is incomplete, and the status decides
                cause = f"no response within {self._timeout_s:g} s" if isinstance(error, TimeoutError) else error
                raise DeliveryError(f"{url.host}:{url.port}: {cause}") from error
        status, text = response.status, response.body
        if 200 <= status < 300:
            return status
        detail = "redirects are not followed" if 300 <= status < 400 else text.decode(errors="replace").strip()
        reason = f"{url.host}:{url.port} responded with status {status}{': ' if detail else ''}{detail[:160]}"
        if status in UNDELIVERABLE:
            raise UndeliverableError(reason)
        if status == 410:
            raise DestinationGoneError(reason)
        raise DeliveryError(reason, retry_after_s(response.retry_after, time.time()))

    async def close(self) -> None:
        self._pool.close()


def retry_after_s(header: str, now_s: float) -> float:
    """Return the delay that a Retry-After header requests, in seconds or as a date, or 0 if it is invalid."""
    try:
        if header.strip().replace(".", "", 1).isdecimal():
            return float(header)
        date = parsedate_tz(header)
        return 0.0 if date is None else max(0.0, mktime_tz(date) - now_s)
    except (ValueError, OverflowError):
        return 0.0
