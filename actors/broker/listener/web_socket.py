"""WebSocket framing and origin checks for one MQTT client, without I/O.

Without the `Origin` check, any web page could connect to a broker on its visitor's machine, which may need no password.
"""

import logging
from collections.abc import Sequence
from urllib.parse import urlsplit

from websockets.datastructures import MultipleValuesError
from websockets.exceptions import NegotiationError
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from actors.broker.listener.web_fragments import Fragmenter
from cluster.helpers.loopback import is_loopback

SUBPROTOCOLS = ("mqtt", "mqttv3.1")
FIRST_BYTES = 64 << 10
"""Maximum size of the opening request, and of a WebSocket message until the broker's first reply."""
REQUEST_END = b"\r\n\r\n"

_FINAL_BINARY = 0x80 | Opcode.BINARY  # the first byte of an unfragmented binary message
_LENGTH_16, _LENGTH_64 = 126, 127  # as the second byte, they announce a length of that many bits

log = logging.getLogger("kittiwake.websocket")
log.setLevel(logging.CRITICAL)  # the library logs every connection, and a traceback for each failed one


def _subprotocol(_: ServerProtocol, offered: Sequence[Subprotocol]) -> Subprotocol | None:
    """Choose the first MQTT subprotocol that the client offers. A client may also offer none at all."""
    chosen = next((one for one in offered if one in SUBPROTOCOLS), None)
    if offered and chosen is None:
        raise NegotiationError(f"the subprotocol must be {' or '.join(SUBPROTOCOLS)}")
    return chosen


class WebSocket:
    """The WebSocket state of one connection. `is_local` means that the client connected to a loopback address."""

    def __init__(self, origins: Sequence[str], message_bytes: int, *, is_local: bool) -> None:
        self._origins = origins
        self._message_bytes = message_bytes
        self._is_local = is_local
        self._frames = ServerProtocol(select_subprotocol=_subprotocol, max_size=FIRST_BYTES, logger=log)
        self._request: bytearray | None = bytearray()  # what has arrived of the opening request; None after it
        self._fragmenter = Fragmenter()
        self.is_over = False  # whether the caller must close the socket
        self._refusal = ""

    @property
    def refusal(self) -> str:
        """Why the broker has ended the WebSocket, for the log; "" if the client did nothing wrong."""
        frames = self._frames
        is_violation = frames.parser_exc is not None and not isinstance(frames.parser_exc, EOFError)
        return self._refusal or str(frames.handshake_exc or (frames.parser_exc if is_violation else ""))

    def received(self, data: bytes) -> bytes:
        """Process bytes from the socket, and return the MQTT bytes that they carry."""
        if self._request is not None:
            data = self._read_request(self._request, data)
        return self._parse(self._fragmenter.feed(data, self._frames.max_message_size)) if data else b""

    def _read_request(self, request: bytearray, data: bytes) -> bytes:
        """Process the bytes that belong to the opening request, and return those that follow it."""
        earlier = len(request)
        request += data
        if (end := request.find(REQUEST_END, max(earlier - len(REQUEST_END), 0))) >= 0:
            own, self._request = end + len(REQUEST_END) - earlier, None
            self._parse(data[:own])
            return data[own:]
        if len(request) <= FIRST_BYTES:
            self._parse(data)
        elif not self.refusal:
            self._frames.send_response(self._reject(431, f"the request has more than {FIRST_BYTES} bytes"))
        return b""

    def _parse(self, data: bytes) -> bytes:
        self._frames.receive_data(data)
        found = []
        for event in self._frames.events_received():
            if isinstance(event, Request):
                self._frames.send_response(self._response(event))
            elif isinstance(event, Frame) and event.opcode is Opcode.TEXT:
                self._refusal = "MQTT takes binary messages"
                self._frames.fail(CloseCode.UNSUPPORTED_DATA, self._refusal)
                break
            elif isinstance(event, Frame) and event.opcode in (Opcode.BINARY, Opcode.CONT):
                found.append(event.data)
        return b"".join(found)

    def message(self, pieces: list[bytes]) -> list[bytes]:
        """Return the pieces as one binary message, or nothing if the connection is not open.

        A server's frame is only a header and the unmasked data (RFC 6455, section 5.2). The library would copy them.
        """
        if self._frames.state is not State.OPEN:
            return []
        self._frames.max_message_size = self._message_bytes
        size = sum(map(len, pieces))
        if size < _LENGTH_16:
            head = bytes((_FINAL_BINARY, size))
        elif size < 1 << 16:
            head = bytes((_FINAL_BINARY, _LENGTH_16)) + size.to_bytes(2)
        else:
            head = bytes((_FINAL_BINARY, _LENGTH_64)) + size.to_bytes(8)
        return [head, *pieces]

    def close(self) -> None:
        if self._frames.state is State.OPEN:
            self._frames.send_close(CloseCode.NORMAL_CLOSURE)
        self.is_over = True

    def release(self) -> None:
        """Break the library's reference cycles (`process/garbage.py`). No method may be called afterwards."""
        error: BaseException | None = self._frames.handshake_exc
        while error is not None:  # the refused request holds its error, and the error's frames hold the request
            error.__traceback__, error = None, error.__context__
        # The parser, the subprotocol callback and the tracebacks of stored errors all refer back to the protocol.
        vars(self._frames).clear()

    def to_send(self) -> bytes:
        writes = self._frames.data_to_send()
        self.is_over = self.is_over or b"" in writes  # an empty chunk signals end of stream
        return b"".join(writes)

    def _response(self, request: Request) -> Response:
        try:
            origin, host = request.headers.get("Origin"), request.headers.get("Host", "")
        except MultipleValuesError:
            return self._reject(400, "Origin or Host is given twice")
        if origin is not None and not self._may_connect(origin, host):
            return self._reject(403, f"pages of {origin} may not connect; mqtt.origins names those that may")
        return self._frames.accept(request)

    def _reject(self, status: int, reason: str) -> Response:
        self._refusal = reason
        return self._frames.reject(status, f"{reason}\n")

    def _may_connect(self, origin: str, host: str) -> bool:
        """Return whether the origin is listed in `mqtt.origins`, or has the same host as the request.

        On a loopback connection, that host must also be a loopback name, to prevent DNS rebinding.
        """
        if origin in self._origins or "*" in self._origins:
            return True
        try:
            page, broker = urlsplit(origin).hostname, urlsplit(f"//{host}").hostname
        except ValueError:
            return False
        return page is not None and page == broker and (not self._is_local or is_loopback(page))
