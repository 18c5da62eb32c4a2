"""WebSocket for one MQTT client: who may connect, and MQTT's bytes in binary messages. It does no input or output.

Browsers send the page's `Origin`. Without a look at it any page could speak to a broker on the machine of whoever reads
that page, where no password is asked for.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from urllib.parse import urlsplit

from websockets.datastructures import MultipleValuesError
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from cluster.loopback import is_loopback

PATH = "/mqtt"
FIRST_BYTES = 64 << 10
"""Size of a message before the broker has answered. A message is held until all of it is there."""

log = logging.getLogger("kittiwake.websocket")
log.setLevel(logging.CRITICAL)  # the library tells of each connection, and of each bad one with a traceback


class WebSocket:
    """The frames of one connection.

    is_local: clients connect to loopback. is_over: nothing more is to be sent or received.
    """

    def __init__(self, origins: Sequence[str], message_bytes: int, *, is_local: bool) -> None:
        self._origins = origins
        self._message_bytes = message_bytes
        self._is_local = is_local
        self._frames = ServerProtocol(subprotocols=[Subprotocol("mqtt")], max_size=FIRST_BYTES, logger=log)
        self.is_over = False

    def received(self, data: bytes) -> bytes:
        """Take bytes from the socket; return those of MQTT in them."""
        self._frames.receive_data(data)
        found = []
        for event in self._frames.events_received():
            if isinstance(event, Request):
                self._frames.send_response(self._response(event))
            elif isinstance(event, Frame) and event.opcode is Opcode.TEXT:
                self._frames.fail(CloseCode.UNSUPPORTED_DATA, "MQTT takes binary messages")
                break
            elif isinstance(event, Frame) and event.opcode in (Opcode.BINARY, Opcode.CONT):
                found.append(event.data)
        return b"".join(found)

    def send(self, data: bytes) -> None:
        """Send bytes as one binary message; nothing if the connection is not open."""
        if self._frames.state is State.OPEN:
            self._frames.max_message_size = self._message_bytes
            self._frames.send_binary(data)

    def close(self) -> None:
        """Say that this is the end."""
        if self._frames.state is State.OPEN:
            self._frames.send_close(CloseCode.NORMAL_CLOSURE)
        self.is_over = True

    def to_send(self) -> bytes:
        """Return what is to be written to the socket."""
        writes = self._frames.data_to_send()
        self.is_over = self.is_over or b"" in writes  # an empty piece is the end
        return b"".join(writes)

    def _response(self, request: Request) -> Response:
        if request.path.partition("?")[0] != PATH:
            return self._frames.reject(404, f"MQTT is at {PATH}\n")
        try:
            origin, host = request.headers.get("Origin"), request.headers.get("Host", "")
        except MultipleValuesError:
            return self._frames.reject(400, "Origin or Host is given twice\n")
        if origin is not None and not self._may_connect(origin, host):
            return self._frames.reject(403, f"pages of {origin} may not connect; mqtt.origins names those that may\n")
        return self._frames.accept(request)

    def _may_connect(self, origin: str, host: str) -> bool:
        """Tell whether a page may connect: one that the configuration names, or one of the host that it connects to.

        On loopback that host must be called so as well: any name can be made to lead there.
        """
        if origin in self._origins or "*" in self._origins:
            return True
        try:
            page, broker = urlsplit(origin).hostname, urlsplit(f"//{host}").hostname
        except ValueError:
            return False
        return page is not None and page == broker and (not self._is_local or is_loopback(page))
