"""The endpoint of a client that speaks the SDK's wire protocol."""

from __future__ import annotations

from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.endpoint import SocketEndpoint
from cluster.connection_point.clients.forwarded_clients import WINDOW_BYTES, ForwardedClients, HomeChannel
from cluster.connection_point.clients.turns import Turns
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.messages import ClientConnected, CloseClient, PauseClient, ResumeClient, SendClient, ToClient
from cluster.wire.codec import FrameReader, FrameTooLargeError, encode_frame
from cluster.wire.frames import Bye, ServerFrame, Welcome
from cluster.wire.proxy_header import UNLISTED, begins_header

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
            elif connection.session is None and begins_header(data):
                reason = UNLISTED
            self._connections.refuse(connection, Bye("too_large", reason))
            return
        if not reader.pending:
            connection.partial_ms = None
        elif bodies or connection.partial_ms is None:
            connection.partial_ms = self._clock.now_ms
        connection.allowance -= len(bodies) // FRAMES_PER_US
        self._submit(bodies)

    def _submit(self, bodies: list[bytes]) -> None:
        self._turns.submit(self.connection, bodies)

    def disconnected(self) -> None:
        self._turns.disconnected(self.connection)

    def send(self, frame: ServerFrame) -> None:
        self._out.append(SendClient(self._number, encode_frame(frame)))

    def close(self) -> None:
        self._connections.sockets.pop(self._number, None)
        self._out.append(CloseClient(self._number))

    def set_paused(self, paused: bool) -> None:
        self._out.append(PauseClient(self._number) if paused else ResumeClient(self._number))


class ForwardingSdkEndpoint(SdkEndpoint):
    """An SDK client on a shared port, which is forwarded if another connection point stores its durable session."""

    def __init__(
        self,
        event: ClientConnected,
        clock: Clock,
        out: Output,
        connections: Connections,
        turns: Turns,
        forwarded: ForwardedClients,
    ) -> None:
        super().__init__(event, clock, out, connections, turns)
        self._forwarded = forwarded
        self._hello: bytes | None = None
        """The encoded login frame, which the home needs. It has the password, so it is cleared after the login."""
        self._home: HomeChannel | None = None
        self._unacknowledged = 0

    def received(self, data: bytes) -> None:
        if self._home is None:
            super().received(data)
            return
        try:
            bodies = self._reader.feed(data)
        except FrameTooLargeError as error:
            self._log(str(error))
            self._end(Bye("too_large", str(error)))
            return
        self._forward(self._home, bodies)

    def _submit(self, bodies: list[bytes]) -> None:
        if self._hello is None and bodies:
            self._hello = bodies[0]
        self._turns.submit(self.connection, bodies)

    def _forward(self, home: HomeChannel, bodies: list[bytes]) -> None:
        if bodies:
            self._count_unacknowledged(home.send(bodies))

    def _count_unacknowledged(self, change: int) -> None:
        was_full = self._unacknowledged >= WINDOW_BYTES
        self._unacknowledged += change
        if was_full != (self._unacknowledged >= WINDOW_BYTES):
            self.set_paused(not was_full)

    def disconnected(self) -> None:
        if self._home is None:
            super().disconnected()
        else:
            self._home.send([], ended=True)
            self._home.close()

    def set_full(self, full: bool) -> None:
        if self._home is not None:
            self._home.set_full(full)

    def send(self, frame: ServerFrame) -> None:
        if type(frame) is Welcome:
            self._hello = b""
        if self.connection.home is None:  # otherwise this is the Bye that ends the login here, and `close` follows
            super().send(frame)

    def close(self) -> None:
        """Close the socket, or start forwarding if the login has found the session at another connection point."""
        connection, hello, self._hello = self.connection, self._hello, b""
        if connection.home is None or not hello:
            super().close()
            return
        self._home = HomeChannel(self._forwarded, self, connection.home)
        self._reader.limit = self._connections.frame_bytes
        self.set_paused(False)
        self._count_unacknowledged(self._home.send([hello], opens=True))
        backlog, connection.backlog = connection.backlog, ()
        self._forward(self._home, [body for body in backlog if isinstance(body, bytes)])

    def received_from_home(self, message: ToClient) -> None:
        if message.data:
            self._out.append(SendClient(self._number, message.data))
        self._count_unacknowledged(-message.taken)
        if message.ended:
            self._close_socket()

    def lose_home(self, reason: str) -> None:
        self._log(reason)
        super().send(Bye("unavailable", reason))
        self._close_socket()

    def move(self, addresses: list[str]) -> None:
        usable = [one for one in addresses if one] or [""]
        self._end(Bye("redirect", "this connection point is about to leave", usable[self._number % len(usable)]))

    def _log(self, reason: str) -> None:
        connection = self.connection
        self._connections.refusal_log.write_about("connection closed", connection.client_id, connection.address, reason)

    def _end(self, bye: Bye) -> None:
        """End the connection at the home too, and send the client the reason."""
        self.disconnected()
        super().send(bye)
        self._close_socket()

    def _close_socket(self) -> None:
        assert self._home is not None, "the client is not forwarded"
        self._home.close()
        super().close()
