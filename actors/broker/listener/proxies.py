"""Reads the PROXY protocol header of connections from trusted load balancers, before TLS and WebSocket.

The header is peeked at, and exactly its bytes are consumed, so the socket then works as if the client had connected
directly. Connections from other addresses are not inspected.

A listed address must send the header. If a load balancer that omits it were served, nobody would notice that its
clients can send headers of their own, and so choose their addresses.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Sequence

from cluster.errors import CodecError
from cluster.wire.proxy_header import HEADER_BYTES, ProxyHeader, is_listed, parse_header

HEADER_S = 5.0
"""Time allowed for the complete header. A proxy sends it as soon as it has connected."""
INCOMPLETE_S = 0.02
"""The interval at which an incomplete header is checked again. Peeked bytes keep the socket readable."""
NO_HEADER = ProxyHeader(0)
MISSING = "no PROXY header, which every address in client_port.proxies must send"


class Proxies:
    """The trusted load balancers.

    Args:
        networks: Their IP addresses or networks.
        refused: Called with the proxy's address and the reason when a header is missing, invalid or late.
    """

    def __init__(self, networks: Sequence[str], refused: Callable[[str, str], object]) -> None:
        self._networks = networks
        self._refused = refused

    async def header_of(self, accepted: socket.socket, *, is_required: bool = True) -> ProxyHeader | None:
        """Consume and return the connection's header. Return None if the caller must close the connection.

        The result is None for a missing or invalid header, and for a health check that sends nothing else.

        Args:
            is_required: Refuse a listed address that sends no header. Pass False only if the address is not used.

        Raises:
            OSError: The connection is lost.
        """
        peer = accepted.getpeername()[0] if self._networks else ""
        if not is_listed(peer, self._networks):
            return NO_HEADER
        try:
            async with asyncio.timeout(HEADER_S):
                header = await _read_header(accepted)
        except (TimeoutError, CodecError) as error:
            self._refused(peer, f"PROXY header: {str(error) or f'not complete within {HEADER_S:g} s'}")
            return None
        if header == NO_HEADER and is_required:
            self._refused(peer, MISSING)
            return None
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
