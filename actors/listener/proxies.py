"""Reads the PROXY protocol header of connections from trusted load balancers, before TLS and WebSocket.

The header is peeked at, and exactly its bytes are consumed, so the socket then works as if the client had connected
directly. Connections from other addresses are not inspected.

A listed address may also connect without a header, because the cluster's own commands and web server often run in the
same network as the load balancers.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import socket
from collections.abc import Callable, Sequence

from cluster.errors import CodecError
from cluster.wire.proxy_header import HEADER_BYTES, ProxyHeader, parse_header

HEADER_S = 5.0
"""Time allowed for the complete header. A proxy sends it as soon as it has connected."""
INCOMPLETE_S = 0.02
"""The interval at which an incomplete header is checked again. Peeked bytes keep the socket readable."""
NO_HEADER = ProxyHeader(0)
WARNED_MAX = 256

log = logging.getLogger("kittiwake")


class Proxies:
    """The trusted load balancers.

    Args:
        networks: Their IP addresses or networks.
        refused: Called with the proxy's address and the reason when a header is invalid or late.
    """

    def __init__(self, networks: Sequence[str], refused: Callable[[str, str], None]) -> None:
        self._networks = [ipaddress.ip_network(one, strict=False) for one in networks]
        self._refused = refused
        self._warned: set[str] = set()

    async def header_of(self, accepted: socket.socket, *, is_expected: bool = True) -> ProxyHeader | None:
        """Consume and return the connection's header. Return None if the caller must close the connection.

        That is the case for an invalid header, and for a health check that sends nothing else.

        Args:
            is_expected: Warn once for each listed address that sends no header.

        Raises:
            OSError: The connection is lost.
        """
        peer = accepted.getpeername()[0] if self._networks else ""
        if not peer or not any(ipaddress.ip_address(peer) in network for network in self._networks):
            return NO_HEADER
        try:
            async with asyncio.timeout(HEADER_S):
                header = await _read_header(accepted)
        except (TimeoutError, CodecError) as error:
            self._refused(peer, f"PROXY header: {str(error) or f'not complete within {HEADER_S:g} s'}")
            return None
        if header == NO_HEADER and is_expected and peer not in self._warned and len(self._warned) < WARNED_MAX:
            self._warned.add(peer)
            log.warning("%s is in client_port.proxies but sent no PROXY header; a load balancer must send one", peer)
        if header is not None and header.source in ("", peer):  # the proxy's own connection, probably a health check
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEADER_S):
                    return header if await _peek(accepted) else None
        return header


async def _read_header(accepted: socket.socket) -> ProxyHeader | None:
    """Consume the header. Return None if the connection ends without a byte. Raises CodecError."""
    while data := await _peek(accepted):
        header = parse_header(data)
        if header is not None:
            if header.size:
                accepted.recv(header.size)
            return header
        await asyncio.sleep(INCOMPLETE_S)
    return None


async def _peek(accepted: socket.socket) -> bytes:
    """Wait for bytes and return them without consuming them. Return b"" at the end of the stream."""
    loop = asyncio.get_running_loop()
    while True:
        with contextlib.suppress(BlockingIOError):
            return accepted.recv(HEADER_BYTES, socket.MSG_PEEK)
        readable = asyncio.Event()
        loop.add_reader(accepted, readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(accepted)
