"""An MQTT client's connection, plain or by WebSocket. The first byte tells which, as no packet begins
with the G of GET."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from actors.listener.client_socket import ClientSocket, SocketOwner
from cluster.loopback import is_loopback

if TYPE_CHECKING:
    from actors.listener.web_socket import WebSocket

GET = ord("G")


class WebRules(NamedTuple):
    """What counts for WebSocket. origins: web pages that may connect, as the configuration has them. message_bytes: the
    largest message, which is held until all of it is there."""

    origins: Sequence[str]
    message_bytes: int


class MqttSocket(ClientSocket):
    """One connection; its machine gets MQTT's bytes either way.

    _web: what frames the bytes; None without WebSocket.
    """

    PROTOCOL = "mqtt"
    ALPN = (None, "http/1.1")
    WITHOUT_TLS = b""

    def __init__(self, owner: SocketOwner, rules: WebRules) -> None:
        super().__init__(owner)
        self._rules = rules
        self._web: WebSocket | None = None
        self._has_begun = False

    def buffer_updated(self, nbytes: int) -> None:
        """Hand the bytes on, without the frames of WebSocket."""
        if not self._has_begun:
            self._has_begun = True
            if self._owner.read_buffer[0] == GET:
                self._web = self._upgrade()
        if self._linger is not None:
            return
        data = self._owner.read_buffer[:nbytes].tobytes()
        if self._web is None:
            self._owner.received(self, data)
        else:
            if data := self._web.received(data):
                self._owner.received(self, data)
            self._answer()

    def _upgrade(self) -> WebSocket:
        from actors.listener.web_socket import WebSocket  # most connection points never need it, and it takes memory

        here = None if self._transport is None else self._transport.get_extra_info("sockname")
        return WebSocket(
            self._rules.origins, self._rules.message_bytes, is_local=here is None or is_loopback(str(here[0]))
        )

    def _answer(self) -> None:
        """Write what belongs to WebSocket itself, and close when that is over."""
        assert self._web is not None, "a connection without WebSocket"
        answer = self._web.to_send()
        if answer:
            super().write([answer])
        if self._web.is_over:
            super().close()

    def write(self, data: list[bytes]) -> None:
        """Write the pieces in order, as one binary message with WebSocket."""
        if self._web is not None:
            self._web.send(b"".join(data))
            self._answer()
        else:
            super().write(data)

    def close(self) -> None:
        """Close once what was written has gone out; with WebSocket, say so before."""
        if self._web is not None and self._linger is None:
            self._web.close()
            self._answer()
        super().close()

    def _end(self, transport: asyncio.Transport) -> None:
        """Say that nothing more comes, and take no notice of what the client still sends until it closes.

        To close at once would reset the connection of a client that is sending, and it would never read the DISCONNECT
        that says why.
        """
        if not transport.can_write_eof():
            transport.close()
            return
        transport.resume_reading()
        try:
            transport.write_eof()
        except OSError:  # the client is gone already
            transport.abort()
