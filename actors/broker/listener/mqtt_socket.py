"""An MQTT client's connection, plain or over WebSocket.

The first byte selects the transport: no MQTT connection starts with the `G` of an HTTP GET.
"""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from actors.broker.listener.client_socket import ClientSocket, SocketOwner
from actors.broker.listener.tls_socket import TlsSocket
from cluster.helpers.loopback import is_loopback
from cluster.helpers.turns import Turn
from cluster.wire.proxy_header import UNLISTED, begins_header

if TYPE_CHECKING:
    from actors.broker.listener.web_socket import WebSocket

GET = ord("G")
READ_BYTES = 16 << 10
"""Maximum size of one read. It holds 2,300 of the smallest messages, which take about 50 ms under a role's filter."""


class WebRules(NamedTuple):
    origins: Sequence[str]
    message_bytes: int
    """Maximum size of a message, which may carry several packets."""


class MqttSocket(ClientSocket):
    """One MQTT connection. The state machine receives the same MQTT bytes with or without WebSocket."""

    PROTOCOL = "mqtt"
    ALPN = (None, "http/1.1")
    WITHOUT_TLS = b""

    def __init__(self, owner: SocketOwner, rules: WebRules) -> None:
        super().__init__(owner)
        self._rules = rules
        self._web: WebSocket | None = None
        self._has_begun = False  # whether the first byte has been seen, here or before the socket moved
        self._is_paused = False  # by the owner, as opposed to the short rest in `buffer_updated`
        self._turn = Turn()  # limits this client's time in one iteration of the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._has_begun = self.passed is not None and bool(self.passed.state)
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._web is not None:
            self._web.release()
            self._web = None

    def pause(self) -> None:
        self._is_paused = True
        super().pause()

    def resume(self) -> None:
        self._is_paused = False
        super().resume()

    def _end_rest(self) -> None:
        if not self._is_paused:
            self.resume()

    def get_buffer(self, sizehint: int) -> memoryview:
        del sizehint
        return self._owner.read_buffer[:READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes < READ_BYTES:
            self._forward(nbytes)
            return
        # uvloop reads up to 32 full buffers in a row, however long each of them takes.
        self._turn.is_over()  # starts the turn
        self._forward(nbytes)
        if self._turn.is_over() and self._linger is None:
            super().pause()
            asyncio.get_running_loop().call_soon(self._end_rest)

    def _forward(self, nbytes: int) -> None:
        """Forward the received bytes, with any WebSocket framing removed."""
        if not self._has_begun:
            self._has_begun = True
            if self._owner.read_buffer[0] == GET:
                self._web = self._upgrade()
            elif begins_header(self._owner.read_buffer[:nbytes]):
                self._owner.handshake_failed(self.address, UNLISTED)
                self.close()
            else:
                self._owner.passable(self)
        if self._linger is not None:  # the connection is closing
            return
        data = self._owner.read_buffer[:nbytes].tobytes()
        if self._web is None:
            self._owner.received(self, data)
        else:
            if data := self._web.received(data):
                self._owner.received(self, data)
            if refusal := self._web.refusal:
                self._owner.handshake_failed(self.address, f"WebSocket: {refusal}")
                self._web.close()
            self._answer()

    def pollable_descriptor(self) -> int | None:
        """Return the file descriptor of an open, unpaused connection without WebSocket. Otherwise None."""
        transport = self._transport
        if (
            transport is None
            or self._web
            or self._linger
            or (isinstance(transport, TlsSocket) and transport.has_unread)
        ):
            return None
        return self.accepted.fileno() if transport.is_reading() else None

    def _upgrade(self) -> WebSocket:
        from actors.broker.listener.web_socket import WebSocket  # imported lazily to save memory

        here = None if self._transport is None else self._transport.get_extra_info("sockname")
        is_local = here is None or is_loopback(self.proxied.destination or str(here[0]))
        return WebSocket(self._rules.origins, self._rules.message_bytes, is_local=is_local)

    def _answer(self) -> None:
        """Write the pending WebSocket output, and close the socket if the WebSocket has closed."""
        assert self._web is not None, "a connection without WebSocket"
        answer = self._web.to_send()
        if answer:
            super().write([answer])
        if self._web.is_over:
            super().close()

    def write(self, data: list[bytes]) -> None:
        """Write the chunks in order. Over WebSocket they form one binary message."""
        # `super()` takes as long as the rest of this method.
        ClientSocket.write(self, data if self._web is None else self._web.message(data))

    def close(self) -> None:
        """Close the connection once the write buffer is flushed. Over WebSocket, send a close frame first."""
        if self._web is not None and self._linger is None:
            self._web.close()
            self._answer()
        super().close()

    def _end(self, transport: asyncio.Transport) -> None:
        """Half-close the connection, and discard the client's input until it closes its side.

        Closing fully would reset the connection of a client that is still sending, and the client would never read its
        last messages, or the DISCONNECT packet with the reason.
        """
        transport.resume_reading()
        try:
            transport.write_eof()
        except OSError:  # the client has already disconnected
            transport.abort()
