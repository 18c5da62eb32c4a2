"""Keeps one end of an uplink connected to its broker, for as long as it takes."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from actors.broker.storage.secret_files import read_secret_file
from cluster.client.address import (
    TLS_SCHEME,
    Connector,
    has_tls,
    parse_url,
    plain_ways,
    tls_ways,
    trouble_of,
    whole_url,
)
from cluster.client.core.backoff import STEADY_S, WORKING_S, Backoff
from cluster.client.credentials import Credentials, Password
from cluster.client.tls import Tls
from cluster.errors import ConfigError
from cluster.uplink.ends import RETRY_S, End
from cluster.uplink.settings import BrokerSettings

CONNECT_S = 20.0
REDIRECTS_MAX = 3
"""Maximum consecutive reconnects without a delay."""

log = logging.getLogger("kittiwake.uplink")


def uptime_us() -> int:
    """Return the time since the machine started, including suspension where the system counts it."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) // 1000


class Dialer:
    """How to reach one broker.

    Args:
        connectors: A function that connects for each of the broker's addresses.
        resolve: Returns such a function for a host:port that the broker redirects to.
        name: The broker's address, for messages.
    """

    def __init__(
        self,
        connectors: Sequence[Connector],
        resolve: Callable[[str], Connector],
        *,
        user: str | None = None,
        password: Password | None = None,
        name: str = "the broker",
    ) -> None:
        self.connectors, self.resolve, self.name = connectors, resolve, name
        self.credentials = Credentials(user, password)

    @classmethod
    def to(cls, settings: BrokerSettings) -> Dialer:
        """Return the dialer for a Kittiwake broker. Raises ConfigError."""
        url = whole_url(settings.url)
        hosts = parse_url(url)
        if (settings.certificate is None) != (settings.key is None):
            raise ConfigError("a client certificate needs both `certificate` and `key`")
        if has_tls(url):
            files = (settings.certificate, settings.key) if settings.certificate and settings.key else None
            ways = tls_ways(hosts, Tls(settings.ca, files), settings.server_name)
        elif settings.ca or settings.certificate or settings.server_name:
            raise ConfigError(f"{url} has settings for TLS, so its address must begin with {TLS_SCHEME}")
        else:
            ways = plain_ways(hosts, secret="the password" if settings.password_file else "")
        password = None if settings.password_file is None else partial(read_secret_file, settings.password_file)
        return cls(*ways, user=settings.user, password=password, name=url)


class _Socket(asyncio.Protocol):
    def __init__(self, made: Callable[[asyncio.Transport], None], received: Callable[[bytes], None]) -> None:
        self._made, self._received = made, received
        self.transport: asyncio.Transport | None = None
        self.lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._made(self.transport)

    def data_received(self, data: bytes) -> None:
        self._received(data)

    def connection_lost(self, exception: Exception | None) -> None:
        if not self.lost.done():
            self.lost.set_result("the broker closed the connection" if exception is None else trouble_of(exception))


class EndConnection:
    """The successive connections of one end.

    Args:
        post: Runs a function between two turns of the uplink, in order. Only such functions may use the end.
        disconnected: Notifies the uplink that the end's connection has ended.
    """

    def __init__(
        self, end: End, dialer: Dialer, post: Callable[[Callable[[], None]], None], disconnected: Callable[[End], None]
    ) -> None:
        self._end, self._dialer, self._post, self._disconnected = end, dialer, post, disconnected
        self._transport: asyncio.Transport | None = None
        self._opened_s: float | None = None  # when the end became open on the current connection
        self._logged: str | None = None  # the last logged reason for a disconnection, until the next success

    def tick(self) -> None:
        if self._transport is not None:
            self._end.tick(uptime_us())

    def flush(self) -> None:
        """Write the end's output, or close its connection if it asks for that."""
        end, transport = self._end, self._transport
        if transport is not None and end.closing is not None:
            transport.abort()
        elif transport is not None and end.output and not transport.is_closing():
            transport.write(b"".join(end.output))  # the broker's flow control bounds the buffer
        end.output.clear()
        if end.is_open and self._opened_s is None:
            self._opened_s = time.monotonic()
            if self._logged is not None:
                log.warning("connected to %s", self._dialer.name)
                self._logged = None

    async def run(self) -> None:
        """Connect again and again, until cancelled."""
        backoff, connectors = Backoff(*RETRY_S, random.Random()), self._dialer.connectors
        redirected: list[Connector] = []  # the address of the latest redirect, which is tried first
        attempts = hurried = 0  # the failed attempts, which select the address, and the reconnects without a delay
        while True:
            candidates = [*redirected, *connectors]
            socket_reason = await self._connection(candidates[attempts % len(candidates)])
            ended: asyncio.Future[tuple[str, str]] = asyncio.get_running_loop().create_future()
            self._post(partial(self._ended, socket_reason, ended))
            reason, redirect = await ended
            opened_s, self._opened_s = self._opened_s, None
            if opened_s is not None:
                # A line that has worked is tried again at once. A broker that soon ends the connection itself is not.
                lasted_s = time.monotonic() - opened_s
                has_worked = reason == socket_reason and (lasted_s >= WORKING_S or self._end.has_carried)
                backoff.connection_lost(time.monotonic(), STEADY_S if has_worked else lasted_s)
            least_s, self._end.retry_delay_s, self._end.has_carried = self._end.retry_delay_s, 0.0, False
            attempts += opened_s is None
            if redirect:
                redirected, attempts = [self._dialer.resolve(redirect)], 0
            if (redirect or not reason) and hurried < REDIRECTS_MAX:  # no reason: the end has asked to reconnect
                hurried += 1
                continue
            if reason != self._logged:
                log.warning("no connection to %s: %s; trying again", self._dialer.name, reason)
                self._logged = reason
            hurried = 0
            await asyncio.sleep(max(backoff.next_delay_s(time.monotonic(), ""), least_s))

    async def _connection(self, connector: Connector) -> str:
        """Run one connection, and return why it has ended."""
        socket = None
        try:
            async with asyncio.timeout(CONNECT_S):
                password = await self._dialer.credentials.password()
                opened = socket = _Socket(
                    lambda transport: self._post(partial(self._made, transport, password)),
                    lambda data: self._post(partial(self._received, data, uptime_us())),
                )
                await connector(lambda: opened)
            return await socket.lost
        except TimeoutError:
            return f"no answer within {CONNECT_S:g} s"
        except (OSError, ConfigError, UnicodeError) as error:
            return trouble_of(error)
        finally:
            if socket is not None and socket.transport is not None:
                socket.transport.abort()

    def _made(self, transport: asyncio.Transport, password: str) -> None:
        self._disconnected(self._end)  # the end may have asked for a new connection while it had none
        self._transport = transport
        self._end.connected(self._dialer.credentials.user, password, uptime_us())

    def _received(self, data: bytes, at_us: int) -> None:
        if self._end.closing is None:
            self._end.received(data, at_us)

    def _ended(self, reason: str, ended: asyncio.Future[tuple[str, str]]) -> None:
        end = self._end
        reason = reason if end.closing is None or self._transport is None else end.closing
        redirect, end.redirect = end.redirect, ""
        end.trouble, self._transport = reason or "reconnecting", None
        end.is_outage |= not end.is_open
        self._disconnected(end)
        if not ended.done():
            ended.set_result((reason, redirect))
