"""Opens the TCP connections between cluster processes, with mutual TLS 1.3 if they are on different machines.

Both ends decide whether to use TLS in the same way: a connection stays within one machine if its two IP addresses are
equal. If address translation makes the ends disagree, the handshake fails, and no data is sent.

Any certificate from the configured CA is accepted, whatever its names, because processes move between machines.
The CA must therefore sign no other certificates.
"""

import asyncio
import contextlib
import errno
import logging
import socket
import ssl
import time
from collections.abc import Callable

from actors.broker.listener.acceptor import Acceptor
from actors.broker.listener.certificate_files import load_authorities, load_certificate
from cluster.config import LaneSettings, LaneTls
from cluster.errors import ConfigError
from cluster.wire.lane import SILENT_MS

CONNECT_S = 5.0
"""Timeout for connecting to a peer process, including TLS. The kernel alone would wait two minutes for a dead host."""
KEEP_ALIVE_S = 1
"""The interval of TCP keep-alive probes on an idle connection to another machine.

Only one end of a lane dials. Without probes, that end would not notice that the other has closed the connection
during a network cut, until it had something to send.
"""
REASONS_LOGGED = 100
"""Maximum number of distinct TLS failures that one process logs."""

log = logging.getLogger("kittiwake")

type MakeProtocol = Callable[[], asyncio.Protocol]


class LaneSockets:
    """Listens for and connects to other cluster processes, as the `lanes` section of the configuration specifies."""

    def __init__(self, settings: LaneSettings | None = None) -> None:
        self._settings = settings or LaneSettings()
        self._loop = asyncio.get_running_loop()
        self._acceptor: Acceptor | None = None
        self._logged: set[tuple[str, str]] = set()  # (host, reason) of each logged TLS failure

    async def listen(self, make: MakeProtocol, host: str, port: int, *, from_end: bool = False) -> int:
        """Accept connections on `port`, or on a free one of `lanes.ports` if it is 0, and return the port number.

        Args:
            from_end: Take the highest free port of the range. A restarted coordinator needs its former port, which
                the other processes would take first if it were the lowest.

        Raises:
            OSError: No port can be bound.
            ConfigError: The TLS files are unusable.
        """
        if self._settings.tls is not None:
            lane_context(self._settings.tls, server=True)  # unusable files must fail now, not at the first connection
        self._acceptor = Acceptor(lambda accepted: self._accept(make, accepted))
        candidates = [port] if port else sorted(self._settings.port_numbers, reverse=from_end)
        for candidate in candidates:
            try:
                _, bound = await self._acceptor.bind(host, candidate, listen=True)
            except OSError as error:
                if error.errno != errno.EADDRINUSE or port or self._settings.ports is None:
                    raise
            else:
                self._acceptor.open()
                return bound
        raise OSError(errno.EADDRINUSE, f"{host}: all of lanes.ports ({self._settings.ports}) are in use")

    def close(self) -> None:
        """Stop listening. Established connections stay open."""
        if self._acceptor is not None:
            self._acceptor.close()

    async def connect(self, make: MakeProtocol, host: str, port: int) -> asyncio.Transport:
        """Connect to a peer process and return the transport. Raises OSError, also for a timeout or a TLS failure."""
        transport = await self._connect(make, host, port)
        if not transport.is_closing():
            _limit_silence(transport.get_extra_info("socket"))
        return transport

    async def _connect(self, make: MakeProtocol, host: str, port: int) -> asyncio.Transport:
        async with asyncio.timeout(CONNECT_S):
            if self._settings.tls is None:
                return (await self._loop.create_connection(make, host, port))[0]
            (family, kind, protocol, _, address), *_ = await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            try:
                with contextlib.ExitStack() as on_failure:
                    connection = on_failure.enter_context(socket.socket(family, kind, protocol))
                    connection.setblocking(False)
                    await self._loop.sock_connect(connection, address)
                    context = self._context(connection, server=False)
                    # The transport closes the socket from here on. It may still use it after a cancellation.
                    on_failure.pop_all()
                name = None if context is None else ""  # with TLS, asyncio requires a host name or ""
                return (await self._loop.create_connection(make, sock=connection, ssl=context, server_hostname=name))[0]
            except ssl.SSLError as error:
                self._log_failure(host, error)
                raise

    async def _accept(self, make: MakeProtocol, accepted: socket.socket) -> None:
        host = "a peer"
        try:
            host = accepted.getpeername()[0]
            _limit_silence(accepted)
            context = self._context(accepted, server=True)
            timeout_s = None if context is None else CONNECT_S
            await self._loop.connect_accepted_socket(make, accepted, ssl=context, ssl_handshake_timeout=timeout_s)
        except OSError as error:
            accepted.close()
            if isinstance(error, ssl.SSLError):
                self._log_failure(host, error)

    def _context(self, connection: socket.socket, *, server: bool) -> ssl.SSLContext | None:
        """Return the TLS context for a connected socket, or None if it needs no TLS. Raises SSLError."""
        if self._settings.tls is None or connection.getsockname()[0] == connection.getpeername()[0]:
            return None
        try:
            # Connections between processes are rare, so reading the files each time is a cheap way to renew them.
            return lane_context(self._settings.tls, server=server)
        except ConfigError as error:
            raise ssl.SSLError(errno.EINVAL, str(error)) from error

    def _log_failure(self, host: str, error: ssl.SSLError) -> None:
        failure = (host, error.strerror or str(error))
        if failure not in self._logged and len(self._logged) < REASONS_LOGGED:
            self._logged.add(failure)
            log.error("no TLS connection with %s: %s; check the files in lanes.tls on both machines", *failure)


def _limit_silence(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # the connection is already closed
        if hasattr(socket, "TCP_USER_TIMEOUT") and connection.getsockname()[0] != connection.getpeername()[0]:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENT_MS)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEP_ALIVE_S)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def lane_context(files: LaneTls, *, server: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context that requires the peer's certificate. Raises ConfigError if the files are unusable."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    load_authorities(context, files.ca, "lanes.tls: ca")
    load_certificate(context, files.certificate, files.key, "lanes.tls")
    return context


def certificate_gauges(settings: LaneSettings) -> dict[str, int]:
    """Return the time until this machine's lane certificate expires, in microseconds, or nothing if it has none."""
    if settings.tls is None:
        return {}
    try:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _, ends_s = load_certificate(context, settings.tls.certificate, settings.tls.key, "lanes.tls")
    except ConfigError:
        ends_s = time.time()  # new connections fail with unusable files, as they do with an expired certificate
    return {"lanes_certificate_expires_seconds": round((ends_s - time.time()) * 1e6)}
