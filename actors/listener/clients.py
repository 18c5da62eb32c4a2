"""The clients' connections of a connection point: what comes is told to its machine; what the machine sends is gathered
and written once a turn."""

from __future__ import annotations

import asyncio
import errno
import time
from collections import deque
from collections.abc import Callable

from actors.listener.acceptor import Acceptor
from actors.listener.certificate_files import CertificateFiles
from actors.listener.client_socket import READ_BYTES, ClientSocket
from actors.listener.gathering import Gathering
from actors.listener.handshakes import Handshakes
from actors.listener.mqtt_socket import MqttSocket, WebRules
from actors.listener.tls_socket import TlsSocket
from cluster.messages import ClientBytes, ClientClosed, ClientConnected, ClientFree, ClientFull, Event, HandshakeFailed

CLOSED_A_TURN = 4
CLOSED_REST_S = 0.004
"""The machine hears of so many ended connections at a time, with this rest in between, and of one with each new one.
Thousands end at once when a network fails, and clearing them away would take the processor from the other clients."""


class Clients:
    """dispatch: hands an event to the machine. address: the client port's; None for a role without one.
    files: with which the port speaks TLS; None for a port without it.

    _acceptors: of the client port, and of the one for MQTT if there is one.
    gathering: through which their bytes go to the machine.
    sockets: the connections, by number. read_buffer: what all of them read into, one after the other.
    _out:    what is to be written, by number.
    _closed: ended connections that the machine has not heard of.
    """

    def __init__(
        self, dispatch: Callable[[Event], None], address: tuple[str, int] | None, files: CertificateFiles | None = None
    ) -> None:
        self._dispatch = dispatch
        self.gathering = Gathering(dispatch)
        self._address = address
        self._files = files
        self._loop = asyncio.get_running_loop()
        self.acceptor: Acceptor | None = None
        self._acceptors: list[Acceptor] = []
        self._handshakes: Handshakes | None = None
        self.sockets: dict[int, ClientSocket] = {}
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self._out: dict[int, list[bytes]] = {}
        self._closed: deque[int] = deque()
        self._is_telling_closed = False
        self._next_number = 1

    async def bind(self) -> tuple[str, int]:
        """Take the client port, so that its number is known. Raises OSError."""
        assert self._address is not None, "this role has no client port"
        if self._files is not None:
            self._handshakes = Handshakes(self._files, self._handshake_failed)
        self.acceptor = self._acceptor(lambda: ClientSocket(self))
        return await self.acceptor.bind(*self._address)

    async def bind_mqtt(self, host: str, port: int, rules: WebRules, *, or_any: bool = False) -> tuple[str, int]:
        """Take the port for MQTT, after the client port; clients who come before `open` wait. Raises OSError.

        rules: for WebSocket. or_any: take any free port if this one is taken.
        """
        acceptor = self._acceptor(lambda: MqttSocket(self, rules))
        try:
            return await acceptor.bind(host, port, listen=True)
        except OSError as error:
            if not or_any or error.errno != errno.EADDRINUSE:
                raise
        return await acceptor.bind(host, 0, listen=True)

    def _acceptor(self, make: Callable[[], ClientSocket]) -> Acceptor:
        """Return what accepts connections, with TLS if there are files for it."""
        handshakes = self._handshakes
        acceptor = Acceptor(make if handshakes is None else lambda: TlsSocket(handshakes, make()))
        self._acceptors.append(acceptor)
        return acceptor

    def open(self) -> None:
        """Accept clients from here on."""
        assert self._acceptors, "no client port is bound"
        for acceptor in self._acceptors:
            acceptor.open()

    def rest(self, seconds: float) -> None:
        """Pause accepting for so long."""
        assert self._acceptors, "no client port is bound"
        for acceptor in self._acceptors:
            acceptor.rest(seconds)

    def close(self) -> None:
        """Close the ports, and each connection once what was written has gone out."""
        for acceptor in self._acceptors:
            acceptor.close()
        if self._handshakes is not None:
            self._handshakes.close()
        for client in list(self.sockets.values()):
            client.close()

    def gauges(self) -> dict[str, int]:
        """Return what is to be known of the port's certificate."""
        return {} if self._files is None else self._files.gauges()

    # What the machine asks for -----------------------------------------------------------------------------------

    def send(self, connection: int, data: bytes) -> None:
        """Have bytes written with the next `flush`."""
        self._out.setdefault(connection, []).append(data)

    def flush(self) -> None:
        """Write what is to be sent, one write a client."""
        if self._out:
            out, self._out = self._out, {}
            for connection, data in out.items():
                self._write(connection, data)

    def _write(self, connection: int, data: list[bytes]) -> None:
        client = self.sockets.get(connection)
        if client is not None and data:
            client.write(data)

    def end(self, connection: int) -> None:
        """Write what is to be sent to a client, and close its connection."""
        self._write(connection, self._out.pop(connection, []))
        client = self.sockets.get(connection)
        if client is not None:
            client.close()

    def pause(self, connection: int) -> None:
        """Stop reading a client's socket."""
        if connection in self.sockets:
            self.sockets[connection].pause()

    def resume(self, connection: int) -> None:
        """Read a client's socket again."""
        if connection in self.sockets:
            self.sockets[connection].resume()

    # What sockets tell -------------------------------------------------------------------------------------------

    def connected(self, client: ClientSocket) -> None:
        """Take note of a socket that was accepted."""
        if self._closed:
            self._dispatch(ClientClosed(self._closed.popleft()))
        client.number = self._next_number
        self._next_number += 1
        self.sockets[client.number] = client
        self._dispatch(ClientConnected(client.number, client.address, client.certificate_name, client.PROTOCOL))

    def _handshake_failed(self, address: str, reason: str) -> None:
        self._dispatch(HandshakeFailed(address, reason))

    def received(self, client: ClientSocket, data: bytes) -> None:
        """Take bytes that came from a client."""
        # A NamedTuple's own constructor takes twice as long.
        self.gathering.take(tuple.__new__(ClientBytes, (client.number, data, time.time_ns() // 1000)))

    def full(self, client: ClientSocket, full: bool) -> None:
        """Take note that too much waits to be written to a client, or no longer does."""
        # Called during a write: the machine's other instructions are carried out first.
        self._loop.call_soon(self._dispatch, ClientFull(client.number) if full else ClientFree(client.number))

    def closed(self, client: ClientSocket) -> None:
        """Take note that a client's socket is gone."""
        self.gathering.closed(client.number)
        self.sockets.pop(client.number, None)
        self._out.pop(client.number, None)
        if not self._is_telling_closed:
            self._is_telling_closed = True
            self._loop.call_soon(self._tell_closed)
        self._closed.append(client.number)

    def _tell_closed(self) -> None:
        for _ in range(min(CLOSED_A_TURN, len(self._closed))):
            self._dispatch(ClientClosed(self._closed.popleft()))
        self._is_telling_closed = bool(self._closed)
        if self._closed:
            self._loop.call_later(CLOSED_REST_S, self._tell_closed)
