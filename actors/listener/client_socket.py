"""A client's connection to a connection point: hands bytes on, writes them, and reports a client that does not read."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from actors.pausable import Pausable
from cluster.client.tls import ALPN
from cluster.wire.codec import encode_frame
from cluster.wire.frames import Bye

READ_BYTES = 64 << 10
"""How much is read from a client at once: three thousand of the smallest frames, which take 2 ms to cut."""
UNREAD_BYTES = 256 << 10
"""How much may wait to be written to a client, beyond the kernel's buffer, before the machine hears ClientFull."""
CLIENT_BUFFER_BYTES = 8 << 20
"""How much may wait to be written to a client; beyond it the connection is cut. Credit bounds notifications long
before: this is for a client that sends requests and never reads the answers."""
LINGER_S = 5.0
"""How long a closed client may take to read what was written before the socket is cut."""


class SocketOwner(Protocol):
    """The callbacks through which a client socket reports its events."""

    read_buffer: memoryview
    """The receive buffer that all sockets share."""

    def connected(self, client: ClientSocket) -> None:
        """Register a new connection."""

    def received(self, client: ClientSocket, data: bytes) -> None:
        """Process bytes read from the client."""

    def full(self, client: ClientSocket, full: bool) -> None:
        """Report that the client's write buffer became full, or has drained."""

    def closed(self, client: ClientSocket) -> None:
        """Unregister a closed connection."""


class ClientSocket(Pausable, asyncio.BufferedProtocol):
    """One client's connection. All connections read into one buffer, as each read is handed on before the next.

    PROTOCOL:    what the client speaks, as ClientConnected has it.
    ALPN:        what it may have asked for in a TLS handshake; None for nothing.
    WITHOUT_TLS: what a client is told that speaks no TLS where it has to.
    """

    PROTOCOL = ""
    ALPN: tuple[str | None, ...] = (None, ALPN)
    WITHOUT_TLS = encode_frame(Bye("malformed", "this port speaks TLS: its address begins with kittiwakes://"))

    def __init__(self, owner: SocketOwner) -> None:
        self._owner = owner
        self._transport: asyncio.Transport | None = None
        self._linger: asyncio.TimerHandle | None = None
        self.number = 0

    @property
    def address(self) -> str:
        """The client's address without the port, "" if it has left already."""
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return str(peer[0]) if peer else ""

    @property
    def certificate_name(self) -> str:
        """The first DNS name of the certificate that the client has shown, else its common name; "" without either."""
        tls = None if self._transport is None else self._transport.get_extra_info("ssl_object")
        certificate: dict[str, Any] = (tls and tls.getpeercert()) or {}
        names = [name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS"]
        names += [name for part in certificate.get("subject", ()) for kind, name in part if kind == "commonName"]
        return str(names[0]) if names else ""

    def connection_made(self, transport: Any) -> None:
        """Report that a client is connected."""
        self._transport = transport
        transport.set_write_buffer_limits(high=UNREAD_BYTES)
        self._owner.connected(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer that the next bytes are read into."""
        del sizehint
        return self._owner.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Hand the bytes on, unless the connection is being closed."""
        if self._linger is None:
            self._owner.received(self, bytes(self._owner.read_buffer[:nbytes]))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report that the connection has ended."""
        if self._linger is not None:
            self._linger.cancel()
        self._owner.closed(self)

    def pause_writing(self) -> None:
        """Report that too much waits, as the client does not read."""
        self._owner.full(self, True)

    def resume_writing(self) -> None:
        """Report that the client reads again."""
        self._owner.full(self, False)

    def write(self, data: list[bytes]) -> None:
        """Write the pieces in order."""
        if self._transport is not None and not self._transport.is_closing():
            # Not writelines: in Python 3.12 and 3.13 it does not call pause_writing when too much waits.
            self._transport.write(b"".join(data))
            if self._transport.get_write_buffer_size() > CLIENT_BUFFER_BYTES:
                self._transport.abort()

    def close(self) -> None:
        """Close once what was written has gone out, at the latest after LINGER_S."""
        if self._transport is None or self._linger is not None:
            return
        self._linger = asyncio.get_running_loop().call_later(LINGER_S, self._transport.abort)
        self._end(self._transport)

    def _end(self, transport: asyncio.Transport) -> None:
        """Close the transport, or have the client do so."""
        transport.close()
