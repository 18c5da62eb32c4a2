"""Parse cluster URLs and open connections to their hosts.

A URL is `kittiwake://host:port[,host:port...]`, or `kittiwakes://...` for TLS. The scheme may be omitted.
"""

import asyncio
import ipaddress
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from weakref import WeakValueDictionary

import aiohappyeyeballs

from cluster.client.threads import in_thread
from cluster.client.tls import Tls, refused
from cluster.errors import ConfigError
from cluster.helpers.loopback import EVERYWHERE, is_loopback

SCHEME = "kittiwake://"
TLS_SCHEME = "kittiwakes://"
DEFAULT_PORT = 7400
REACHED_S = 5.0
"""The timeout for the TCP connection that precedes a TLS handshake."""
NEXT_ADDRESS_S = 0.25
"""The delay before also trying a host name's next IP address (Happy Eyeballs)."""
TLS_WAIT_LIMIT_S = 60.0
HANDSHAKES = 32
"""Maximum concurrent TLS handshakes per event loop and address.

Without a limit, a thousand clients in one process would progress so slowly that the broker timed most of them out.
"""
DEFAULT_URL = f"{SCHEME}127.0.0.1:{DEFAULT_PORT}"
URL_VARIABLE = "KITTIWAKE_URL"

ProtocolFactory = Callable[[], asyncio.Protocol]
Connector = Callable[[ProtocolFactory], Awaitable[asyncio.Transport]]
"""A function that opens a transport for the factory's protocol. If it raises OSError, the client tries again."""
Ways = tuple[list[Connector], Callable[[str], Connector]]
"""A connect function for each host of a URL, and a factory that makes one for an address the broker redirects to."""


class _OmittedUrl(str):
    """Distinguishes an omitted argument from the default address that a program passes explicitly."""


OMITTED_URL: str = _OmittedUrl(DEFAULT_URL)


def whole_url(url: str) -> str:
    """Add the default scheme to a URL that has none."""
    return url if "://" in url else SCHEME + url


def has_tls(url: str) -> bool:
    return url.startswith(TLS_SCHEME)


def parse_url(url: str) -> list[tuple[str, int]]:
    """Return the (host, port) pairs of a URL, of which there is at least one.

    IPv6 addresses must be in brackets. The port defaults to 7400, and the scheme and a trailing slash are optional.

    Raises:
        ConfigError: The URL is invalid. The message omits a URL that may contain a secret.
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
    parts = (join_address(host, port) for host, port in addresses)
    return (TLS_SCHEME if tls else SCHEME) + ",".join(dict.fromkeys(parts))


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(address: str) -> tuple[str, int]:
    """Split a `host:port` address from the broker, in which an IPv6 host may lack brackets."""
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port) if port.isdigit() else DEFAULT_PORT


def address_connector(address: str) -> Connector:
    """Return a function that opens a plain TCP connection to a `host:port` address sent by the broker."""
    return tcp_connector(*parse_address(address))


def plain_ways(hosts: Sequence[tuple[str, int]], *, secret: str = "") -> Ways:
    """Return functions that open plain TCP connections: one per host, and a factory for redirect addresses.

    Args:
        secret: How error messages should describe the credential that the client sends, or "" if it sends none.

    Raises:
        ConfigError: The credential would be sent to a non-loopback host. For a redirect, the connector raises OSError.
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
    """Return functions that open TLS connections: one per host, and a factory for redirect addresses.

    Args:
        server_name: The name that all certificates must be valid for. If None, a host name is checked against itself,
            and an IP address against the URL's first host name, or itself if there is none. Redirects are checked
            against the URL's first host name, or its first IP address if there is none.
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
    """Parse a redirect address, replacing a wildcard host such as 0.0.0.0 with the URL's first host."""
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
    """Return a short description of a connection error, such as `Connection refused`."""
    # asyncio concatenates the errors of all of a host's addresses, so extract the distinct error numbers.
    numbers = dict.fromkeys(re.findall(r"\[Errno (\d+)\]", str(error))) if isinstance(error, OSError) else {}
    return ", ".join(os.strerror(int(number)) for number in numbers) or str(error) or repr(error)


def tcp_connector(host: str, port: int) -> Connector:
    return TcpConnector(host, port)


_turns: WeakValueDictionary[tuple[int, str, int], asyncio.Semaphore] = WeakValueDictionary()
"""The semaphores that limit concurrent TLS handshakes, by (event loop, host, port)."""


@dataclass(frozen=True, slots=True)
class TcpConnector:
    """Opens TCP connections to one address, optionally with TLS."""

    host: str
    port: int
    tls: Tls | None = None
    server_name: str = ""
    """The name that the server's certificate must be valid for. Empty means `host`."""

    @property
    def patience_s(self) -> float | None:
        """The extended login timeout for TLS, or None for the default.

        When a thousand clients connect at once, a short timeout would make most of them abandon their handshakes and
        retry.
        """
        return None if self.tls is None else TLS_WAIT_LIMIT_S

    async def __call__(self, factory: ProtocolFactory) -> asyncio.Transport:
        """Open a connection for the factory's protocol. Raises OSError on failure."""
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
    """Return a socket connected to one of the host's addresses. Raises OSError with the errors of all attempts.

    The attempts overlap as in RFC 8305, so an unresponsive address only delays the next one. asyncio's
    `happy_eyeballs_delay` does the same, but uvloop does not support it.
    """
    addresses = await in_thread(lambda: socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
    return await aiohappyeyeballs.start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_S)
