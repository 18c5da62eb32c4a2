"""A lane: exactly-once, ordered message delivery between two processes, across reconnects.

Each end numbers its messages from 1, buffers them until they are acknowledged, and retransmits from the first missing
one after a reconnect. The receiver accepts only the next expected number, and drops duplicates and messages after a
gap. This is go-back-N with cumulative acknowledgements. TCP does not reorder within a connection, so a reorder buffer
is unnecessary.

A frame is a little-endian uint32 length, a kind byte, a uint64, and the message if there is one:

    DATA  sequence  message
    ACK   upto      all messages up to this number were handled

A window limits the unacknowledged messages and bytes, and further messages wait in a backlog. The receiver acknowledges
after an eighth of the window, or at the next tick. While messages keep arriving, the acknowledgements of ticks can be
spaced further apart (`ack_every_ms`), because each one wakes the sender.

Fencing: the handshake, which the shell performs, names the incarnations (as in Birman's work) of both processes. A
`Lane` serves one pair of incarnations, so messages from before a restart never reach the new process.
"""

import struct
from collections import deque

from cluster.errors import CodecError

DATA, ACK = 0, 1
SILENT_MS = 3000
"""A connection to another machine is closed when its kernel has acknowledged neither data nor probes for this long.

The kernel would otherwise retransmit for 15 minutes, with pauses that grow to two minutes.
"""
_HEADER = struct.Struct("<BQ")
HEADER_BYTES = _HEADER.size
_frame_start = struct.Struct("<IBQ").pack

COPIED_BYTES = 1 << 16
"""Messages of this size or more are returned as a memoryview instead of being copied."""
WINDOW_MESSAGES = 4096
WINDOW_BYTES = 32 << 20


class Lane:
    """One end of a bidirectional lane, without I/O.

    `send` and `receive` buffer outgoing frames, and `poll` returns them. While the lane is disconnected, messages
    accumulate in the backlog, which only the senders' own flow control bounds.

    Args:
        ack_every_ms: The minimum interval between the acknowledgements that `tick` sends. It does not apply if no
            message has arrived since the previous tick.
    """

    def __init__(
        self,
        *,
        window_messages: int = WINDOW_MESSAGES,
        window_bytes: int = WINDOW_BYTES,
        ack_every_ms: int = 0,
    ) -> None:
        assert window_messages >= 1, "a lane without a window"
        assert window_bytes >= 1, "a lane without a window"
        self._window_messages = window_messages
        self._window_bytes = window_bytes
        self._ack_after_messages = window_messages // 8
        self._ack_after_bytes = window_bytes // 8
        self._ack_every_ms = ack_every_ms
        self.connected = False
        # Send side: sequence numbers up to `_acknowledged` are confirmed, then come `_flight` and `_backlog`.
        self._acknowledged = 0
        self._flight: deque[bytes] = deque()  # sent, but not acknowledged
        self._flight_bytes = 0
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._out: list[bytes] = []
        self._least: tuple[int, int] | None = None  # minimum (messages, bytes) buffered after an ACK
        # Receive side: messages up to `_received` were delivered, and those up to `_ack_sent` were acknowledged.
        self._received = 0
        self._ack_sent = 0
        self._bytes_since_ack = 0
        self._received_at_tick = 0  # shows whether a message has arrived since the previous tick
        self._ack_due_ms = 0
        self.duplicates = 0
        self.resent = 0

    # Sending

    @property
    def held_bytes(self) -> int:
        """The bytes buffered for transmission or retransmission."""
        return self._flight_bytes + self._backlog_bytes

    @property
    def held(self) -> range:
        """The sequence numbers of the messages that the peer has not acknowledged."""
        return range(self._acknowledged + 1, self._acknowledged + 1 + len(self._flight) + len(self._backlog))

    def take_backlog(self) -> tuple[int, int]:
        """Return the minimum unacknowledged (messages, bytes) since the last call.

        The backlog is sampled when an acknowledgement arrives. Between acknowledgements, it would include messages that
        the peer has already handled.
        """
        now = (len(self._flight) + len(self._backlog), self.held_bytes)
        least, self._least = self._least, None
        return now if least is None else min(now, least)

    def send(self, message: bytes) -> None:
        """Queue a message, and buffer it until the peer acknowledges it."""
        if not self._backlog and self.connected and self._fits(len(message)):
            self._launch(message)
        else:
            self._backlog.append(message)
            self._backlog_bytes += len(message)

    def _fits(self, size: int) -> bool:
        return not self._flight or (
            len(self._flight) < self._window_messages and self._flight_bytes + size <= self._window_bytes
        )

    def _launch(self, message: bytes) -> None:
        self._flight.append(message)
        self._flight_bytes += len(message)
        self._out.append(_frame_start(HEADER_BYTES + len(message), DATA, self._acknowledged + len(self._flight)))
        self._out.append(message)

    def _refill(self) -> None:
        while self._backlog and self._fits(len(self._backlog[0])):
            message = self._backlog.popleft()
            self._backlog_bytes -= len(message)
            self._launch(message)

    def poll(self) -> list[bytes]:
        """Return the chunks of bytes to write now. The caller takes ownership of the list."""
        out = self._out
        if out:
            self._out = []
        return out

    # Connections

    @property
    def received(self) -> int:
        """The last sequence number received from the peer, which each end reports in the handshake."""
        return self._received

    def connect(self, peer_received: int) -> None:
        """Resume on a new connection, retransmitting everything after the sequence number `peer_received`.

        Raises:
            CodecError: `peer_received` is below the peer's last acknowledgement or above the last message sent.
        """
        if peer_received < self._acknowledged:
            raise CodecError(f"has taken {peer_received}, and acknowledged {self._acknowledged} before")
        self._settle(peer_received)
        self.connected = True
        self._ack_sent = self._received
        self._bytes_since_ack = 0
        self._go_back()
        self._refill()

    def disconnect(self) -> None:
        """Mark the connection as lost. Unacknowledged messages are retransmitted after the next `connect`."""
        self.connected = False
        self._out.clear()

    def _go_back(self) -> None:
        self._out.clear()
        self.resent += len(self._flight)
        for place, message in enumerate(self._flight, self._acknowledged + 1):
            self._out.append(_frame_start(HEADER_BYTES + len(message), DATA, place))
            self._out.append(message)

    def _settle(self, upto: int) -> None:
        if upto > self._acknowledged + len(self._flight):
            raise CodecError(f"acknowledges {upto}, only {self._acknowledged + len(self._flight)} were sent")
        while self._acknowledged < upto:
            self._flight_bytes -= len(self._flight.popleft())
            self._acknowledged += 1

    # Receiving

    def receive(self, body: bytes) -> bytes | memoryview | None:
        """Handle a frame body, and return its message if it is next in sequence. Raises CodecError if malformed."""
        if len(body) < HEADER_BYTES:
            raise CodecError(f"a lane frame of {len(body)} bytes, the header alone has {HEADER_BYTES}")
        kind, number = _HEADER.unpack_from(body)
        if kind == ACK:
            self._settle(number)
            held = (len(self._flight) + len(self._backlog), self._flight_bytes + self._backlog_bytes)
            if self._least is None or held < self._least:
                self._least = held
            self._refill()
            return None
        if kind != DATA:
            raise CodecError(f"a lane frame of kind {kind}")
        if number != self._received + 1:
            self.duplicates += number <= self._received
            # Repeat the last acknowledgement: it reveals a gap to the sender, and is harmless after a duplicate.
            self._send_ack()
            return None
        self._received = number
        self._bytes_since_ack += len(body)
        if number - self._ack_sent >= self._ack_after_messages or self._bytes_since_ack >= self._ack_after_bytes:
            self._send_ack()
        return body[HEADER_BYTES:] if len(body) < COPIED_BYTES else memoryview(body)[HEADER_BYTES:]

    @property
    def owes_ack(self) -> bool:
        """Whether a received message is unacknowledged. Only such a lane needs `tick`."""
        return self._ack_sent < self._received

    def acknowledge(self) -> None:
        """Send an acknowledgement now, if one is owed."""
        if self.connected and self.owes_ack:
            self._send_ack()

    def _send_ack(self) -> None:
        self._ack_sent = self._received
        self._bytes_since_ack = 0
        self._out.append(_frame_start(HEADER_BYTES, ACK, self._received))

    def tick(self, now_ms: int) -> None:
        """Send an acknowledgement if one is due."""
        if not self.connected:
            return
        if self.owes_ack:
            if now_ms >= self._ack_due_ms or self._received == self._received_at_tick:
                self._ack_due_ms = now_ms + self._ack_every_ms
                self._send_ack()
            self._received_at_tick = self._received
