"""One client's connection to a connection point: forwards received bytes, writes replies, and reports backpressure."""

import asyncio
import os
import socket
import time
from collections.abc import Callable
from typing import Any, Protocol

from actors.broker.listener.client_trust import certificate_of
from actors.broker.listener.pausable import Pausable
from actors.broker.listener.socket_passing import PassedSocket
from actors.broker.listener.write_buffer import WriteBuffer, WriteBuffers
from cluster.messages import ClientCertificate
from cluster.wire.codec import ALPN, encode_frame
from cluster.wire.frames import Bye
from cluster.wire.pieces import LARGE_BYTES
from cluster.wire.proxy_header import ProxyHeader

READ_BYTES = 64 << 10
"""Maximum size of one read. It holds 3,000 of the smallest frames, which take 2 ms to parse."""
UNREAD_BYTES = 256 << 10
"""Write buffer size at which a client is reported as full. Bytes in the kernel's buffer do not count.

While the memory for write buffers is scarce, any size is reported.
"""
PROGRESS_S = 1.0
"""The shortest interval at which that report is repeated, to show that the client is still reading."""
CLIENT_BUFFER_BYTES = 8 << 20
"""Write buffer size at which the connection is aborted.

Flow control limits notifications much earlier. This limit stops a client that sends requests and never reads the
replies.
"""
LINGER_S = 5.0
"""How long a closing connection may take to flush its write buffer before it is aborted."""
MOVED_LINGER_S = 60.0
"""How long a client that has moved may take to read the rest of its old connection. The SDK waits as long."""


class SocketOwner(Protocol):
    """The callbacks through which a client socket reports its events."""

    read_buffer: memoryview
    """The receive buffer that all sockets share."""
    write_buffers: WriteBuffers
    tick_if_overdue: Callable[[], None]
    """Keeps the heartbeats going during callbacks that dispatch no event, as when a whole fleet disconnects."""

    def connected(self, client: ClientSocket) -> None:
        """Register a new connection."""

    def received(self, client: ClientSocket, data: bytes) -> None:
        """Process bytes read from the client."""

    def passable(self, client: ClientSocket) -> None:
        """Report a connection without a WebSocket, whose socket may therefore move to another connection point."""

    def full(self, client: ClientSocket, full: bool) -> None:
        """Report that the client's write buffer became full, or has drained."""

    def handshake_failed(self, address: str, reason: str) -> None:
        """Report a client that violated the TLS or WebSocket protocol."""

    def closed(self, client: ClientSocket) -> None:
        """Unregister a closed connection."""


class ClientSocket(Pausable, asyncio.BufferedProtocol):
    """One client's connection. All connections share one read buffer, because each read is copied before the next."""

    PROTOCOL = ""
    """The name of the client's protocol, or "" for the SDK's. The state machine gets it when the client connects."""
    listener = ""
    """The name of the entry in `mqtt.listeners` that accepted the client, or "" for the protocol's main port."""
    accepted: socket.socket
    """The socket that the transport owns. uvloop's own wrapper would create a socket object for each system call."""
    is_pinned = False
    """Whether the client came through a port that only this connection point listens on."""
    is_unread = True
    """Whether no process has passed bytes of this client to a state machine yet."""
    proxied = ProxyHeader(0)
    """The addresses that a trusted load balancer has reported for this connection, if any."""
    passed: PassedSocket | None = None
    """What has come with the socket from another connection point, until the state machine has it."""
    fault = ""
    """See `ClientClosed`."""
    _buffer: WriteBuffer | None = None
    """None while the kernel has taken all output."""
    _full_s: float | None = None
    """When the buffer was last reported as full; None unless it is."""
    _ends_when_written = False
    """Whether `close` has left the end of the connection until the buffer is empty."""
    ALPN: tuple[str | None, ...] = (None, ALPN)
    """The ALPN protocols accepted in a TLS handshake. None accepts clients without ALPN."""
    WITHOUT_TLS = encode_frame(Bye("malformed", "this port speaks TLS: its address begins with kittiwakes://"))
    """The reply to a plaintext client on a TLS port."""

    def __init__(self, owner: SocketOwner) -> None:
        self._owner = owner
        self._transport: asyncio.Transport | None = None
        self._linger: asyncio.TimerHandle | None = None  # set by `close`, after which input is discarded
        self.has_moved = False  # see `CloseClient`
        self.number = 0  # the connection's number, which the owner assigns

    @property
    def address(self) -> str:
        """The client's IP address, or "" if it has already disconnected."""
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return self.proxied.source or (str(peer[0]) if peer else "")

    @property
    def certificate(self) -> ClientCertificate | None:
        if self._transport is None or (tls := self._transport.get_extra_info("ssl_object")) is None:
            return None
        return certificate_of(tls, self._transport.get_extra_info("tls_setting"))

    @property
    def certificate_name(self) -> str:
        """The first DNS name in the client's certificate, or else its common name, or "" if it has neither."""
        names = (name for kind, name in self._certificate.get("subjectAltName", ()) if kind == "DNS")
        return str(next(names, self.common_name))

    @property
    def common_name(self) -> str:
        """The common name in the client's certificate, or "" if there is none."""
        parts = self._certificate.get("subject", ())
        return str(next((name for part in parts for kind, name in part if kind == "commonName"), ""))

    @property
    def _certificate(self) -> dict[str, Any]:
        tls = None if self._transport is None else self._transport.get_extra_info("ssl_object")
        return (tls and tls.getpeercert()) or {}

    @property
    def port(self) -> tuple[str, str]:
        return self.PROTOCOL, self.listener

    @property
    def has_tls(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    @property
    def transport(self) -> object:
        """The event loop's transport, or the `TlsSocket` in front of it."""
        return self._transport

    @property
    def tcp(self) -> socket.socket | None:
        """The socket, for queries to the kernel, unless it is closing."""
        transport = self._transport
        return None if transport is None or transport.is_closing() else self.accepted

    @property
    def has_unwritten(self) -> bool:
        transport = self._transport
        return transport is not None and not transport.is_closing() and self._buffer is not None

    def detach(self) -> socket.socket:
        """Take the socket from the event loop. Raises OSError.

        If the connection is lost or has unwritten bytes, return a socket whose peer has left. Its taker then handles
        the client's last packets and its will.
        """
        transport = self._transport
        assert transport is not None, "not connected"
        try:
            if not transport.is_closing() and not self.has_unwritten:
                return socket.socket(fileno=os.dup(self.accepted.fileno()))
            ended, peer = socket.socketpair()
            peer.close()
            return ended
        finally:
            transport.abort()

    def pollable_descriptor(self) -> int | None:
        """Return the socket's file descriptor if it can be polled and read without this class, otherwise None."""
        return None

    def read_now(self) -> bool:
        """Read the socket without waiting for the event loop, unless it is paused. Return whether it had any bytes.

        The event loop still handles the end of the connection, which it finds with its own next read.
        """
        transport = self._transport
        if transport is None or transport.is_closing() or not transport.is_reading():
            return False
        protocol = transport if isinstance(transport, asyncio.BufferedProtocol) else self  # TLS comes first
        try:
            count = self.accepted.recv_into(protocol.get_buffer(-1), 0, socket.MSG_DONTWAIT)
        except OSError:
            return False
        if count:
            protocol.buffer_updated(count)
        return count > 0

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(high=0)  # report each write that the kernel has not taken whole
        self._owner.connected(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        del sizehint
        return self._owner.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._linger is None:
            self._owner.received(self, bytes(self._owner.read_buffer[:nbytes]))

    def eof_received(self) -> None:
        self._owner.tick_if_overdue()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._linger is not None:
            self._linger.cancel()
        self._discard_buffer()
        self._owner.closed(self)

    def pause_writing(self) -> None:
        self._open_buffer()

    def resume_writing(self) -> None:
        asyncio.get_running_loop().call_soon(self._continue_writing)  # a tick must not run inside the transport

    def _continue_writing(self) -> None:
        self._write_buffered()
        if self._full_s is not None and time.monotonic() - self._full_s >= PROGRESS_S:
            self._report_full()
        self._owner.tick_if_overdue()

    def write(self, data: list[bytes]) -> None:
        """Write the chunks in order, and abort the connection if its buffer exceeds CLIENT_BUFFER_BYTES."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._buffer is None and sum(map(len, data)) < LARGE_BYTES:
            self._transport.write(b"".join(data))
        else:
            self._open_buffer().extend(data)
            self._write_buffered()

    def _open_buffer(self) -> WriteBuffer:
        assert self._transport is not None, "not connected"
        if self._buffer is None:
            self._buffer = WriteBuffer(self._owner.write_buffers, self._transport, is_encrypted=self.has_tls)
        return self._buffer

    def _write_buffered(self) -> None:
        """Write what the kernel takes, and act on what is left."""
        buffer, transport = self._buffer, self._transport
        if buffer is None or transport is None:
            return
        buffer.write()
        if transport.is_closing():
            return
        if not buffer.size:
            self._drained(transport)
        elif buffer.size > CLIENT_BUFFER_BYTES:
            self.fault = f"it has left more than {CLIENT_BUFFER_BYTES} bytes unread"
            transport.abort()
        elif self._full_s is None and (buffer.size > UNREAD_BYTES or self._owner.write_buffers.is_scarce):
            self._report_full()

    def _report_full(self) -> None:
        self._full_s = time.monotonic()
        self._owner.full(self, True)

    def _drained(self, transport: asyncio.Transport) -> None:
        if self._full_s is not None:
            self._owner.full(self, False)
        self._discard_buffer()
        if self._ends_when_written:
            self._ends_when_written = False
            self._end(transport)

    def _discard_buffer(self) -> None:
        if self._buffer is not None:
            self._buffer.discard()
            self._buffer = self._full_s = None

    def close(self) -> None:
        """Close the connection once the write buffer is flushed, or abort it after LINGER_S or MOVED_LINGER_S."""
        if self._transport is None or self._linger is not None:
            return
        limit_s = MOVED_LINGER_S if self.has_moved else LINGER_S
        self._linger = asyncio.get_running_loop().call_later(limit_s, self._transport.abort)
        if self._buffer is None:
            self._end(self._transport)
        else:
            self._ends_when_written = True
            self.resume()  # a client may read only after it has written

    def _end(self, transport: asyncio.Transport) -> None:
        # A moved client grants credit while it reads the rest. A closed socket would answer that with a reset.
        if self.has_moved:
            self.resume()
        else:
            transport.close()
