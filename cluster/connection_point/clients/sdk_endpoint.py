"""The endpoint of a client that speaks the SDK's wire protocol."""

from __future__ import annotations

from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.endpoint import SocketEndpoint
from cluster.connection_point.clients.turns import Turns
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.messages import ClientConnected, CloseClient, PauseClient, ResumeClient, SendClient
from cluster.wire.codec import FrameReader, FrameTooLargeError, encode_frame
from cluster.wire.frames import Bye, ServerFrame

FRAMES_PER_US = 2
"""The assumed speed of splitting received bytes into frames, used to charge a client for the processing time."""
TLS_PREFIX = int.from_bytes(b"\x16\x03", "little")
"""The first two bytes of a TLS handshake, used to detect a TLS client on a plain port.

They are compared with the low 16 bits of what would be the frame size.
"""


class SdkEndpoint(SocketEndpoint):
    """Splits a socket's bytes into frames, and encodes the frames for it."""

    def __init__(
        self, event: ClientConnected, clock: Clock, out: Output, connections: Connections, turns: Turns
    ) -> None:
        self._number = event.connection
        self._clock = clock
        self._out = out
        self._connections = connections
        self._turns = turns
        self._reader = FrameReader(connections.login_bytes)
        self.connection = connections.new(event.connection, self, event.address, event.certificate_name)

    def received(self, data: bytes) -> None:
        connection, reader = self.connection, self._reader
        if connection.session is not None:
            reader.limit = self._connections.frame_bytes
        try:
            bodies = reader.feed(data)
        except FrameTooLargeError as error:
            reason = str(error)
            if connection.session is None and error.announced & 0xFFFF == TLS_PREFIX:
                reason = "the client speaks TLS, which this port does not: its address begins with kittiwake://"
            self._connections.refuse(connection, Bye("too_large", reason))
            return
        if not reader.pending:
            connection.partial_ms = None
        elif bodies or connection.partial_ms is None:
            connection.partial_ms = self._clock.now_ms
        connection.allowance -= len(bodies) // FRAMES_PER_US
        self._turns.submit(connection, bodies)

    def disconnected(self) -> None:
        self._turns.disconnected(self.connection)

    def send(self, frame: ServerFrame) -> None:
        self._out.append(SendClient(self._number, encode_frame(frame)))

    def close(self) -> None:
        self._connections.sockets.pop(self._number, None)
        self._out.append(CloseClient(self._number))

    def set_paused(self, paused: bool) -> None:
        self._out.append(PauseClient(self._number) if paused else ResumeClient(self._number))
