"""Sends webhook requests, and turns each failure into the exception that a `Consumer` acts on."""

import asyncio
import contextlib
import errno
import ipaddress
import re
import socket
import time
from collections.abc import Collection, Mapping, Sequence
from email.utils import mktime_tz, parsedate_tz
from functools import partial
from typing import Any

import aiohappyeyeballs
from aiohttp import ThreadedResolver
from aiohttp.abc import AbstractResolver
from yarl import URL

from actors.services.sinks.consumer import (
    DeliveryError,
    DestinationGoneError,
    StalledError,
    SuspectError,
    UnclearError,
    UndeliverableError,
)
from actors.services.sinks.http_pool import HttpPool, Response, UnansweredError
from actors.services.sinks.urls import REFUSED_NETWORKS, Network, is_refused, without_url
from cluster.config.sinks import REFUSING_STATUSES, UNAVAILABLE_STATUSES, UNCLEAR_STATUSES
from cluster.helpers.tls import client_context

TIMEOUT_S = 15.0
NEXT_ADDRESS_S = 0.25
"""How long a connection attempt has before the host's next address is tried too (RFC 8305)."""
TOO_MANY_REQUESTS = 429
CONFLICT = 409
"""Either the receiver has the notification already, or an earlier attempt is still running and may yet fail."""
SEE_OTHER = (302, 303)
"""The redirects that can follow a processed request, and that gates such as login pages send too."""

_LOGIN_WORDS = re.compile(r"log[-_]?[io]n|sign[-_]?in|(?<![a-z])(?:o?auth|sso|saml)")
_RESULT_WORDS = re.compile(r"(?<![a-z])(?:result|thank|success|done|echo)")
"""Google Apps Script redirects to `/macros/echo`."""


class ThrottledError(DeliveryError):
    """The destination has responded with status 429."""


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
        self._pool = HttpPool(self._connect, None if ca is None else client_context(cafile=ca), proxy)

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

        Error messages have only the URL's host and port, even if the response quotes more of it.

        Raises:
            UndeliverableError: The status blames the request, or a redirect leaves open whether it was processed.
            SuspectError: The status is 409, or a server that answers other requests has closed the connection.
            UnclearError: The status is 403 or 500, and the response requests no delay.
            DestinationGoneError: The status is 410.
            StalledError: The status is 502 to 504 and requests no delay, or a sent request gets no response in time.
            DeliveryError: The status is any other, or the connection has failed.
            ValueError: A header is invalid.
        """
        response = Response()
        try:
            # The proxy makes the connection, so the pool never sees the receiver's address. Only a literal address can
            # be checked here.
            if self._has_proxy:
                with contextlib.suppress(ValueError):  # a host name
                    self._check(url.host or "")
            async with asyncio.timeout(self._timeout_s):
                await self._pool.request(method, url, headers, body, response)
        except OSError as error:
            if not response.status:  # otherwise only the body is incomplete, and the status decides
                cause = f"no response within {self._timeout_s:g} s" if isinstance(error, TimeoutError) else error
                if isinstance(error, TimeoutError) and response.is_requested:
                    raise StalledError(f"{url.host}:{url.port}: {cause}") from error
                # A server that answers a probe is running, so the request itself may have caused the failure.
                is_suspect = isinstance(error, UnansweredError) and await self._probe(url)
                raise (SuspectError if is_suspect else DeliveryError)(f"{url.host}:{url.port}: {cause}") from error
        status, text = response.status, response.body
        if 200 <= status < 300 or status in self._accepted_statuses:
            return status
        # The webhook's own lists of statuses override these guesses.
        is_redirect = status in SEE_OTHER and status not in self._refused_statuses
        if is_redirect and not _is_named(_LOGIN_WORDS, url, response.location):
            if _is_named(_RESULT_WORDS, url, response.location):
                return status
            # A gate in front of the receiver redirects every request. Otherwise the receiver may have processed
            # this one, so that a retry would duplicate it, or may not have, so that acknowledging would lose it.
            if (probed := await self._probe(url)) and not 300 <= probed < 400:
                raise UndeliverableError(
                    f"{url.host}:{url.port} responded with status {status} and an unknown page; "
                    f"if that follows a processed request, add {status} to the webhook's accepted_statuses"
                )
        # A webhook's URL often contains its token, and an error page may quote the URL.
        secret = f"{url.raw_user or ''} {url.raw_password or ''} {url.raw_path_qs}"
        detail = without_url(text.decode(errors="replace").strip()[:400], secret)
        detail = "redirects are not followed" if 300 <= status < 400 else detail
        reason = f"{url.host}:{url.port} responded with status {status}{': ' if detail else ''}{detail[:160]}"
        if status in REFUSING_STATUSES or status in self._refused_statuses:
            raise UndeliverableError(reason)
        if status == 410:
            raise DestinationGoneError(reason)
        delay_s = retry_after_s(response.retry_after, time.time())
        if status in UNCLEAR_STATUSES and not delay_s:
            raise UnclearError(reason)
        if status in UNAVAILABLE_STATUSES and not delay_s:
            raise StalledError(reason)
        # As an outage, a duplicate that always gets 409 would hold up the later notifications until `give_up_s`.
        kind = {CONFLICT: SuspectError, TOO_MANY_REQUESTS: ThrottledError}.get(status, DeliveryError)
        raise kind(reason, delay_s)

    async def _probe(self, url: URL) -> int:
        """Return the status of a request without content, or 0 if the server is unavailable.

        Connecting would prove nothing, because a port forwarder accepts connections while its server is down.
        """
        response = Response()
        with contextlib.suppress(OSError):
            async with asyncio.timeout(min(self._timeout_s, TIMEOUT_S)):
                await self._pool.request("OPTIONS", url, {"Connection": "close"}, b"", response)
        return 0 if response.status in UNAVAILABLE_STATUSES else response.status

    async def close(self) -> None:
        self._pool.close()


def _is_named(words: re.Pattern[str], url: URL, location: str) -> bool:
    """Return whether a redirect's host or path has one of the words, other than those that `url` has too."""
    own, target = (set(words.findall(one.partition("?")[0].lower())) for one in (str(url), location))
    return bool(target - own)


def retry_after_s(header: str, now_s: float) -> float:
    """Return the delay that a Retry-After header requests, in seconds or as a date, or 0 if it is invalid."""
    try:
        if header.strip().replace(".", "", 1).isdecimal():
            return float(header)
        date = parsedate_tz(header)
        return 0.0 if date is None else max(0.0, mktime_tz(date) - now_s)
    except ValueError, OverflowError:
        return 0.0
