"""Sends webhook requests, and turns each failure into the exception that a `Consumer` acts on."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import re
import socket
import ssl
import time
from collections.abc import Collection, Mapping, Sequence
from email.utils import mktime_tz, parsedate_tz
from functools import partial
from typing import Any

import aiohappyeyeballs
from aiohttp import ThreadedResolver
from aiohttp.abc import AbstractResolver
from yarl import URL

from actors.sinks.consumer import DeliveryError, DestinationGoneError, SuspectError, UndeliverableError
from actors.sinks.http_pool import HttpPool, Response, UnansweredError
from actors.sinks.urls import REFUSED_NETWORKS, Network, is_refused
from cluster.config.sinks import REFUSING_STATUSES

TIMEOUT_S = 15.0
NEXT_ADDRESS_S = 0.25
"""How long a connection attempt has before the host's next address is tried too (RFC 8305)."""
DUPLICATE = 409
"""The status of a receiver that already has the notification."""
UNAVAILABLE = (502, 503, 504)

_LOGIN_PAGE = re.compile(r"log[-_]?[io]n|sign[-_]?in|auth|sso|saml|portal", re.IGNORECASE)


class WebhookSender:
    """A pool of HTTP connections. Use one per destination, so that a dead destination delays no other.

    Redirects are not followed, and cookies and proxy variables are ignored.

    Args:
        timeout_s: The time limit for a whole request, including its response.
        ca: A PEM file with the CA certificates to trust. None uses the system's trust store.
        refused: The networks to which no connection is made, whatever a host name resolves to.
        proxy: An HTTP proxy. It resolves the host names, so `refused` then applies only to literal addresses.
        accepted_statuses: Further statuses that count as a delivery.
        refused_statuses: Further statuses that blame the request.
    """

    def __init__(
        self,
        timeout_s: float = TIMEOUT_S,
        *,
        ca: str | None = None,
        refused: Sequence[Network] = REFUSED_NETWORKS,
        resolver: AbstractResolver | None = None,
        proxy: URL | None = None,
        accepted_statuses: Collection[int] = (),
        refused_statuses: Collection[int] = (),
    ) -> None:
        self._has_proxy = proxy is not None
        self._accepted_statuses = accepted_statuses
        self._refused_statuses = refused_statuses
        self._timeout_s = timeout_s
        self._refused = refused
        self._resolver = resolver
        self._pool = HttpPool(self._connect, None if ca is None else ssl.create_default_context(cafile=ca), proxy)

    async def _connect(self, host: str, port: int) -> socket.socket:
        try:
            addresses = [str(ipaddress.ip_address(host))]
        except ValueError:
            try:
                found = await (self._resolver or ThreadedResolver()).resolve(host, port, socket.AF_UNSPEC)
            except UnicodeError as error:
                raise OSError("the host name is invalid") from error
            addresses = [one["host"] for one in found]
        infos_of = partial(socket.getaddrinfo, port=port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return await aiohappyeyeballs.start_connection(
            [info for address in addresses for info in infos_of(address)],
            happy_eyeballs_delay=NEXT_ADDRESS_S,
            socket_factory=self._open_socket,
        )

    def _open_socket(self, address_info: Any) -> socket.socket:
        family, kind, protocol, _, address = address_info
        self._check(address[0])
        return socket.socket(family, kind, protocol)

    def _check(self, address: str) -> None:
        if is_refused(address, self._refused):
            raise PermissionError(errno.EACCES, f"webhooks may not connect to {address}")

    async def post(self, url: URL, body: bytes, headers: Mapping[str, str], method: str = "POST") -> int:
        """Send one request, and return its status if that means a delivery.

        Error messages omit the URL's path, which may be a secret.

        Raises:
            UndeliverableError: The status blames the request.
            SuspectError: The server closed the connection without a response, although it answers other requests.
            DestinationGoneError: The status is 410.
            DeliveryError: The status is any other, or there is no response in time.
            ValueError: A header is invalid.
        """
        response = Response()
        try:
            if self._has_proxy:
                with contextlib.suppress(ValueError):  # a host name
                    self._check(url.host or "")
            async with asyncio.timeout(self._timeout_s):
                await self._pool.request(method, url, headers, body, response)
        except OSError as error:
            if not response.status:  # otherwise only the body is incomplete, and the status decides
                cause = f"no response within {self._timeout_s:g} s" if isinstance(error, TimeoutError) else error
                is_suspect = isinstance(error, UnansweredError) and await self._answers(url)
                raise (SuspectError if is_suspect else DeliveryError)(f"{url.host}:{url.port}: {cause}") from error
        status, text = response.status, response.body
        if 200 <= status < 300 or status in self._accepted_statuses:
            return status
        if status not in self._refused_statuses and (status == DUPLICATE or _points_to_result(url, response)):
            return status
        detail = "redirects are not followed" if 300 <= status < 400 else text.decode(errors="replace").strip()
        reason = f"{url.host}:{url.port} responded with status {status}{': ' if detail else ''}{detail[:160]}"
        if status in REFUSING_STATUSES or status in self._refused_statuses:
            raise UndeliverableError(reason)
        if status == 410:
            raise DestinationGoneError(reason)
        raise DeliveryError(reason, retry_after_s(response.retry_after, time.time()))

    async def _answers(self, url: URL) -> bool:
        """Return whether the server works. A port forwarder accepts connections even while its server is down."""
        response = Response()
        with contextlib.suppress(OSError):
            async with asyncio.timeout(min(self._timeout_s, TIMEOUT_S)):
                await self._pool.request("OPTIONS", url, {"Connection": "close"}, b"", response)
        return response.status not in (0, *UNAVAILABLE)

    async def close(self) -> None:
        self._pool.close()


def _points_to_result(url: URL, response: Response) -> bool:
    """Return whether a response is the redirect that follows a processed request.

    A server that has processed nothing can send the same statuses. It then points to a login page, or to the same path
    with another scheme, host or final slash.
    """
    if response.status not in (302, 303) or not response.location:
        return False
    try:
        target = url.join(URL(response.location))
        is_elsewhere = (target.origin(), target.path) != (url.origin(), url.path)
    except ValueError:
        return False
    has_moved = is_elsewhere and target.path.rstrip("/") == url.path.rstrip("/")
    return not has_moved and not _LOGIN_PAGE.search(f"{target.host}{target.path}")


def retry_after_s(header: str, now_s: float) -> float:
    """Return the delay that a Retry-After header requests, in seconds or as a date, or 0 if it is invalid."""
    try:
        if header.strip().replace(".", "", 1).isdecimal():
            return float(header)
        date = parsedate_tz(header)
        return 0.0 if date is None else max(0.0, mktime_tz(date) - now_s)
    except (ValueError, OverflowError):
        return 0.0
