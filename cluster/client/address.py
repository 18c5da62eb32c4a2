"""Where the connection points are, and how to get there.

`kittiwake://host:port[,host:port...]`, or without the scheme; `kittiwakes://` where they are to be reached by TLS.
"""

from __future__ import annotations

import asyncio
import ipaddress
import os
import re
import socket
import ssl
from asyncio import FIRST_COMPLETED
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any
from weakref import WeakValueDictionary

from cluster.client.tls import Tls, refused
from cluster.errors import ConfigError
from cluster.loopback import is_loopback

SCHEME = "kittiwake://"
TLS_SCHEME = "kittiwakes://"
DEFAULT_PORT = 7400
EVERYWHERE = ("0.0.0.0", "::", "")
"""Hosts on which a server listens on all addresses of its machine."""
REACHED_S = 5.0
"""A host that has not taken a connection by TLS within this time is given up, and the next one tried."""
NEXT_ADDRESS_S = 0.25
"""When one address of a name has not answered for this long, the next one is tried as well."""
TLS_PATIENCE_S = 60.0
HANDSHAKES = 32
"""TLS handshakes with one address that an event loop has underway. A thousand clients of one program take it some
seconds: without a limit the broker would give up most of them, as the next message takes too long."""
DEFAULT_URL = f"{SCHEME}127.0.0.1:{DEFAULT_PORT}"

ProtocolFactory = Callable[[], asyncio.Protocol]
Connector = Callable[[ProtocolFactory], Awaitable[asyncio.Transport]]
"""Opens one transport for the protocol that the factory makes. Trouble is an OSError; another host or another
moment is tried then."""
Ways = tuple[list[Connector], Callable[[str], Connector]]
"""The connectors to the hosts of a URL; and what returns the one to an address that the broker names."""
_AddressInfo = tuple[int, int, int, str, tuple[Any, ...]]


def whole_url(url: str) -> str:
    """Return the URL with its scheme; one with any scheme is returned as it is."""
    return url if "://" in url else SCHEME + url


def has_tls(url: str) -> bool:
    """Tell whether the URL says that its hosts are reached by TLS."""
    return url.startswith(TLS_SCHEME)


def parse_url(url: str) -> list[tuple[str, int]]:
    """Return the (host, port) pairs of a URL, at least one.

    An IPv6 address stands in brackets; the port is 7400 where none is given; a slash at the end is allowed, and the
    scheme may be left out.
    Raises: ConfigError, which shows the part that does not fit; nothing is shown of an address that may hold a secret.
    """
    url = whole_url(url)
    if "@" in url:
        raise ConfigError(
            "the address has an @: a user and its password do not belong into it, as addresses are logged. Give them "
            "as `user` and `password`, or in KITTIWAKE_USER and KITTIWAKE_PASSWORD"
        )
    if "?" in url:
        raise ConfigError(f"the address has a ?: it is {SCHEME}host:port, or {TLS_SCHEME}host:port, and no more")
    if not url.startswith((SCHEME, TLS_SCHEME)):
        raise ConfigError(f"the address {url!r} does not begin with {SCHEME} or {TLS_SCHEME}")
    addresses = []
    for part in url.partition("://")[2].removesuffix("/").split(","):
        if part.startswith("["):
            host, closed, rest = part[1:].partition("]")
            colon, port = rest[:1], rest[1:]
            wrong = not closed or colon not in ("", ":")
        else:
            host, colon, port = part.partition(":")
            wrong = False
        wrong = wrong or not host or any(character in "/?#@ []" for character in host)
        if colon and not wrong:
            wrong = not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536)
        if wrong:
            raise ConfigError(f"{part!r} in the address {url!r} is not a host:port")
        addresses.append((host, int(port) if colon else DEFAULT_PORT))
    return addresses


def join_url(addresses: Iterable[tuple[str, int]], *, tls: bool = False) -> str:
    """Return the URL of these addresses, each once."""
    parts = (join_address(host, port) for host, port in addresses)
    return (TLS_SCHEME if tls else SCHEME) + ",".join(dict.fromkeys(parts))


def join_address(host: str, port: int) -> str:
    """Return host:port, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(address: str) -> tuple[str, int]:
    """Return host and port of an address as brokers name it: host:port, an IPv6 host in brackets or not."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port) if port.isdigit() else DEFAULT_PORT


def address_connector(address: str) -> Connector:
    """Return a connector for an address as brokers name it."""
    return tcp_connector(*parse_address(address))


def plain_ways(hosts: Sequence[tuple[str, int]], *, secret: str = "") -> Ways:
    """Return the ways to these hosts without TLS.

    secret: what the client sends there that others must not read, for the error; "" if there is nothing.
    Raises: ConfigError if the secret would leave this machine. A way to an address that the broker names raises OSError
            in that case.
    """
    for host, _ in hosts:
        if secret and not is_loopback(host):
            reason = f"the address of a port with TLS begins with {TLS_SCHEME}"
            raise ConfigError(f"{secret} would go to {host} in clear; {reason}")

    def resolve(address: str) -> Connector:
        host, port = _named(address, hosts)
        if secret and not is_loopback(host):
            return _refused(f"{secret} would go to {host} in clear")
        return tcp_connector(host, port)

    return [tcp_connector(host, port) for host, port in hosts], resolve


def tls_ways(hosts: Sequence[tuple[str, int]], tls: Tls, server_name: str | None) -> Ways:
    """Return the ways to these hosts by TLS.

    server_name: the name for which all certificates must be valid. None: a host in the URL must have one for its own
                 name, an IP address one for the first name in the URL, or for itself if there is none. The addresses
                 that the broker names must have one for the first name in the URL, or for its first address.
    """
    names = [host for host, _ in hosts if not _is_ip(host)]
    first = server_name or (names[0] if names else hosts[0][0])

    def resolve(address: str) -> Connector:
        return TcpConnector(*_named(address, hosts), tls, first)

    connectors: list[Connector] = [
        TcpConnector(host, port, tls, first if server_name or (names and _is_ip(host)) else host)
        for host, port in hosts
    ]
    return connectors, resolve


def _named(address: str, hosts: Sequence[tuple[str, int]]) -> tuple[str, int]:
    """Return host and port of an address that the broker names.

    A connection point that listens on all addresses of its machine may know none that leads there from elsewhere: then
    it is the URL's first host.
    """
    host, port = parse_address(address)
    return (hosts[0][0] if host in EVERYWHERE else host), port


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _refused(reason: str) -> Connector:
    async def connect(_: ProtocolFactory) -> asyncio.Transport:
        raise OSError(reason)

    return connect


def trouble_of(error: Exception) -> str:
    """Return why a connection could not be opened, in the system's words: `Connection refused`."""
    # asyncio gives its own text, and joins those of all addresses of a host.
    numbers = dict.fromkeys(re.findall(r"\[Errno (\d+)\]", str(error))) if isinstance(error, OSError) else {}
    return ", ".join(os.strerror(int(number)) for number in numbers) or str(error) or repr(error)


def tcp_connector(host: str, port: int) -> Connector:
    """Return a connector that opens TCP connections to this address."""
    return TcpConnector(host, port)


_turns: WeakValueDictionary[tuple[int, str, int], asyncio.Semaphore] = WeakValueDictionary()
"""By event loop, host and port: for handshakes."""


@dataclass(frozen=True, slots=True)
class TcpConnector:
    """Opens TCP connections to one address.

    tls:         speak TLS, and send nothing before a certificate for `server_name` was verified; None for plain TCP.
    server_name: "" stands for the host itself.
    """

    host: str
    port: int
    tls: Tls | None = None
    server_name: str = ""

    @property
    def patience_s(self) -> float | None:
        """How long a client waits for Welcome, if that is longer than usual.

        A handshake takes milliseconds on either side. Of a thousand clients that come at once most would give up before
        their turn and come again, and the work on their handshakes would be lost.
        """
        return None if self.tls is None else TLS_PATIENCE_S

    async def __call__(self, factory: ProtocolFactory) -> asyncio.Transport:
        """Open a connection for the protocol that the factory makes. Raises OSError."""
        loop = asyncio.get_running_loop()
        try:
            if self.tls is not None:
                async with self._turn():
                    return await self._by_tls(factory, self.tls)
            if _is_ip(self.host):
                transport, _ = await loop.create_connection(factory, self.host, self.port)
            else:
                transport, _ = await loop.create_connection(factory, sock=await _reached(self.host, self.port))
            return transport
        except socket.gaierror as error:
            raise OSError(f"{self.host}: {error.strerror}") from error

    def _turn(self) -> asyncio.Semaphore:
        key = id(asyncio.get_running_loop()), self.host, self.port
        return _turns.setdefault(key, asyncio.Semaphore(HANDSHAKES))

    async def _by_tls(self, factory: ProtocolFactory, tls: Tls) -> asyncio.Transport:
        context = tls.context()
        try:
            async with asyncio.timeout(REACHED_S):
                reached = await _reached(self.host, self.port)
        except TimeoutError as error:
            raise OSError(f"no answer within {REACHED_S:g} s") from error
        try:
            transport, _ = await asyncio.get_running_loop().create_connection(
                factory, sock=reached, ssl=context, server_hostname=self.server_name or self.host
            )
        except ssl.SSLError as error:
            raise refused(error, join_address(self.host, self.port)) from error
        return transport


async def _reached(host: str, port: int) -> socket.socket:
    """Return a socket that is connected to one of the host's addresses. Raises OSError, which names all troubles.

    The attempts overlap as in RFC 8305, so an address that does not answer only delays the next one. asyncio's
    `happy_eyeballs_delay` would do the same, but uvloop does not accept it.
    """
    untried = deque(_interleaved(await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)))
    attempts: list[asyncio.Task[socket.socket]] = []
    troubles = []
    try:
        while untried or attempts:
            if untried:
                attempts.append(asyncio.create_task(_connected(untried.popleft())))
            await asyncio.wait(attempts, timeout=NEXT_ADDRESS_S if untried else None, return_when=FIRST_COMPLETED)
            for attempt in [one for one in attempts if one.done()]:
                attempts.remove(attempt)
                try:
                    return attempt.result()
                except OSError as error:
                    troubles.append(str(error))
        raise OSError(", ".join(troubles))
    finally:
        for attempt in attempts:
            if not attempt.cancel() and not attempt.cancelled() and attempt.exception() is None:
                attempt.result().close()


def _interleaved(addresses: Iterable[_AddressInfo]) -> list[_AddressInfo]:
    """Return the addresses with their families alternating, as a whole family may be unreachable."""
    by_family: dict[int, list[_AddressInfo]] = {}
    for address in addresses:
        by_family.setdefault(address[0], []).append(address)
    return [address for row in zip_longest(*by_family.values()) for address in row if address is not None]


async def _connected(address: _AddressInfo) -> socket.socket:
    family, kind, protocol, _, found = address
    opened = socket.socket(family, kind, protocol)
    try:
        opened.setblocking(False)
        await asyncio.get_running_loop().sock_connect(opened, found)
    except BaseException:
        opened.close()
        raise
    return opened
