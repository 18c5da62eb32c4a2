"""The endpoint of a client that speaks the SDK's wire protocol."""

import re

from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.endpoints.forwarded_clients import HOME_LOST, WINDOW_BYTES, ForwardedClients, HomeChannel
from cluster.connection_point.endpoints.turns import Turns
from cluster.connection_point.endpoints.uploads import Sender, Uploads
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.endpoint import PassedEndpoint
from cluster.connection_point.state.output import Output
from cluster.errors import CodecError
from cluster.messages import ClientConnected, CloseClient, PassClient, PauseClient, ResumeClient, SendClient, ToClient
from cluster.wire.codec import FrameReader, FrameTooLargeError, decode_client_frame, encode_frame
from cluster.wire.frames import DRAINED, Bye, Ping, Pong, ServerFrame, Welcome
from cluster.wire.pieces import frame_pieces, relayed_pieces
from cluster.wire.proxy_header import UNLISTED, begins_header

FRAMES_PER_US = 2
"""The assumed speed of splitting received bytes into frames, used to charge a client for the processing time."""
TLS_PREFIX = int.from_bytes(b"\x16\x03", "little")
"""The first two bytes of a TLS handshake. On a plain port, they appear as the low 16 bits of the frame size."""
MQTT_CONNECT = re.compile(rb"\x10.{1,4}\x00(\x04MQTT|\x06MQIsdp)", re.DOTALL)
HTTP_REQUEST = re.compile(rb"(GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) ")
PING = encode_frame(Ping())
PONG_BYTES = 16
"""The size of the longest msgpack encoding of a Pong frame."""


class SdkEndpoint(Sender):
    """Splits a socket's bytes into frames, and encodes the frames for it."""

    is_pinged_often = True

    def __init__(
        self,
        event: ClientConnected,
        clock: Clock,
        out: Output,
        connections: Connections,
        turns: Turns,
        uploads: Uploads,
    ) -> None:
        self._uploads = uploads
        self._number = event.connection
        self._clock = clock
        self._out = out
        self._connections = connections
        self._turns = turns
        self._reader = FrameReader(connections.login_bytes)
        self._has_moved = False
        self._is_paused = False  # the connection point wants no more frames for now
        self._is_reading = True  # whether the shell was last asked to read the socket
        self.connection = connections.new(
            event.connection, self, event.address, event.certificate_name, certificate=event.certificate
        )

    def received(self, data: bytes) -> None:
        connection, reader = self.connection, self._reader
        if connection.session is not None:
            reader.limit = connection.frame_bytes
        try:
            bodies = reader.feed(data)
        except FrameTooLargeError as error:
            reason = str(error)
            if connection.session is None and error.announced & 0xFFFF == TLS_PREFIX:
                reason = "the client speaks TLS, which this port does not: its address begins with kittiwake://"
            elif connection.session is None and begins_header(data):
                reason = UNLISTED
            elif connection.session is None and MQTT_CONNECT.match(data):
                reason = "wrong port: the client speaks MQTT, and this port is for the SDK; see the setting mqtt.port"
            elif connection.session is None and HTTP_REQUEST.match(data):
                reason = "wrong port: the client speaks HTTP, and this port is for the SDK; see web.port and mqtt.port"
            self._connections.refuse(connection, Bye("too_large", reason))
            return
        if not reader.pending:
            connection.partial_ms = None
        elif bodies or connection.partial_ms is None or connection.frame_bytes > self._connections.frame_bytes:
            # An uplink's large frame may take long on a slow line, so only a pause counts, as for an MQTT packet.
            connection.partial_ms = self._clock.now_ms
        connection.allowance -= len(bodies) // FRAMES_PER_US
        self._submit(bodies)
        self._uploads.received(self, len(data))

    def _submit(self, bodies: list[bytes]) -> None:
        self._turns.submit(self.connection, bodies)

    def log_closed(self, reason: str) -> None:
        connection = self.connection
        self._connections.refusal_log.write_about("connection closed", connection.client_id, connection.address, reason)

    def disconnected(self) -> None:
        self._uploads.remove(self._number)
        self._turns.disconnected(self.connection)

    def send(self, frame: ServerFrame) -> None:
        self._has_moved = frame is DRAINED
        for piece in frame_pieces(frame):
            self._out.append(SendClient(self._number, piece))

    def close(self) -> None:
        self._uploads.remove(self._number)
        self._connections.sockets.pop(self._number, None)
        self._out.append(CloseClient(self._number, self._has_moved))

    def set_paused(self, paused: bool) -> None:
        self._is_paused = paused
        self._uploads.request(self._number)
        self._update_reading()

    def _update_reading(self) -> None:
        is_reading = not (self._is_paused or self.awaits_admission)
        if is_reading != self._is_reading:
            self._is_reading = is_reading
            self._out.append(ResumeClient(self._number) if is_reading else PauseClient(self._number))

    @property
    def announced_bytes(self) -> int:
        return self._reader.announced

    @property
    def missing_bytes(self) -> int:
        return max(self._reader.announced - self._reader.pending, 0)

    @property
    def is_ready(self) -> bool:
        return not self._is_paused

    def has_unhandled(self, size: int) -> bool:
        return self._is_paused  # by frames that wait for their turn, or for the home to take them

    def set_awaiting(self, awaits_admission: bool) -> None:
        if awaits_admission != self.awaits_admission:
            self.awaits_admission = awaits_admission
            self._connections.restart_deadlines(self.connection)
            self._update_reading()

    def time_out(self, reason: str) -> None:
        self._connections.refuse(self.connection, Bye("timeout", reason))


class ForwardingSdkEndpoint(SdkEndpoint):
    """An SDK client on a shared port, which is forwarded if another connection point stores its durable session."""

    def __init__(
        self,
        event: ClientConnected,
        clock: Clock,
        out: Output,
        connections: Connections,
        turns: Turns,
        uploads: Uploads,
        forwarded: ForwardedClients,
    ) -> None:
        super().__init__(event, clock, out, connections, turns, uploads)
        self._forwarded = forwarded
        self._hello: bytes | None = None
        """The encoded login frame, which the home needs. It has the password, so it is cleared after the login."""
        self._home: HomeChannel | None = None  # set while forwarding to the session's connection point (its home)
        self._unacknowledged = 0  # forwarded bytes that the home has not acknowledged
        self._home_heard_ms = self._written_ms = 0  # the last message from the home, and the last write to the socket
        self._pings: bytearray | None = None
        """For each unanswered Ping, oldest first, whether the home sent it.

        None until the home's first Ping, because a Ping must not interrupt the home's reply to the login.
        """

    def received(self, data: bytes) -> None:
        if self._home is None:
            super().received(data)
            return
        try:
            bodies = self._reader.feed(data)
        except FrameTooLargeError as error:
            self.log_closed(str(error))
            self._end(Bye("too_large", str(error)))
            return
        if self._pings:  # forward only the Pongs that answer the home's Pings
            bodies = [body for body in bodies if not self._pings or not _is_pong(body) or self._pings.pop(0)]
        self._forward(self._home, bodies)
        self._uploads.received(self, len(data))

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
            self._uploads.remove(self._number)
            self._home.send([], ended=True)
            self._home.close()

    def time_out(self, reason: str) -> None:
        if self._home is None:
            super().time_out(reason)
        else:
            self.log_closed(reason)
            self._end(Bye("timeout", reason))

    def set_full(self, full: bool) -> None:
        if self._home is not None:
            self._home.set_full(full)

    def send(self, frame: ServerFrame) -> None:
        if type(frame) is Welcome:
            self._hello = b""
        if self.connection.home is None:  # otherwise this is the Bye that ends the login here, and `close` follows
            super().send(frame)

    def close(self) -> None:
        """Close the socket, or pass or forward it if the login has found the session at another connection point."""
        connection, hello, self._hello = self.connection, self._hello, b""
        if connection.home is None or not hello:
            super().close()
            return
        has_only_hello = not connection.backlog and not self._reader.pending
        if connection.is_passable and has_only_hello and self._forwarded.membership.is_beside(connection.home):
            order = PassClient(self._number, connection.home, b"", len(hello).to_bytes(4, "little") + hello)
            self._connections.sockets[self._number] = PassedEndpoint(self._out, order)
            return
        self._home = HomeChannel(self._forwarded, self, connection.home)
        self._home_heard_ms = self._clock.now_ms
        self._forwarded.timers[self._number] = self._tick
        self._reader.limit = self._connections.frame_bytes
        self.set_paused(False)
        self._count_unacknowledged(self._home.send([hello], opens=True))
        backlog, connection.backlog = connection.backlog, ()
        self._forward(self._home, [body for body in backlog if isinstance(body, bytes)])

    def received_from_home(self, message: ToClient) -> None:
        self._home_heard_ms = self._clock.now_ms
        if message.data == PING:
            self._ping(is_from_home=True)
        elif message.data:
            self._write(message.data)
        self._count_unacknowledged(-message.taken)
        if message.ended:
            self._close_socket()

    def stalled(self, stalled_ms: int) -> None:
        self._home_heard_ms += stalled_ms

    def _tick(self) -> None:
        """Disconnect the client if its home is silent. Otherwise ping it, unless it got data in this interval."""
        now_ms, ping_ms = self._clock.now_ms, self._connections.ping_ms
        assert self._home is not None, "the client is not forwarded"
        if self.awaits_admission or self._number in self._connections.held_back:
            self._home.report_unread()
        if now_ms - self._home_heard_ms > self._connections.silence_ms:
            self.lose_home(HOME_LOST)
        elif self._pings is not None and now_ms // ping_ms != self._written_ms // ping_ms:
            self._ping(is_from_home=False)

    def _ping(self, *, is_from_home: bool) -> None:
        self._pings = self._pings or bytearray()
        self._pings.append(is_from_home)
        self._write(PING)

    def _write(self, data: bytes) -> None:
        self._written_ms = self._clock.now_ms
        self._out += [SendClient(self._number, piece) for piece in relayed_pieces(data)]

    def lose_home(self, reason: str) -> None:
        self.log_closed(reason)
        super().send(Bye("unavailable", reason))
        self._close_socket()

    def move(self, addresses: list[str]) -> None:
        usable = [one for one in addresses if one] or [""]
        self._end(Bye("redirect", "this connection point is about to leave", usable[self._number % len(usable)]))

    def _end(self, bye: Bye) -> None:
        """End the connection at the home too, and send the client the reason."""
        self.disconnected()
        super().send(bye)
        self._close_socket()

    def _close_socket(self) -> None:
        assert self._home is not None, "the client is not forwarded"
        self._home.close()
        super().close()


def _is_pong(body: bytes) -> bool:
    try:
        return len(body) <= PONG_BYTES and type(decode_client_frame(body)) is Pong
    except CodecError:
        return False  # the home refuses the frame
