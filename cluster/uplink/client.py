"""Login, heartbeats and framing for an uplink's connections to Kittiwake brokers, both source and destination."""

from abc import abstractmethod
from itertools import count

from cluster.errors import CodecError
from cluster.uplink.ends import RECONNECT, End
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame

LOGIN_US = 20_000_000
"""The time allowed for a login, which a broker delays after a wrong password."""
SILENT_HEARTBEATS = 3
FRAME_BYTES_MAX = 64 << 20

_ITEM_CODES = ("malformed", "too_large", "over_credit")
"""The codes of the Bye frames that a publication can cause."""
_HINTS = {
    "login": "the login was refused",
    "taken_over": "another program logged in with the same client id; give every gateway and link its own name",
}


class ProtocolClient(End):
    """A client of a Kittiwake broker, which leaves the frames after the login to its subclass."""

    def __init__(self, client_id: str) -> None:
        super().__init__()
        self.client_id = client_id
        """The client id to log in with."""
        self.publisher = client_id
        """The client id as the broker uses it, which may have gained a user name."""
        self._reader = FrameReader(FRAME_BYTES_MAX)
        self._requests = count(1)
        self._heard_us = 0  # the uptime of the last data received or, during the login, of the connection's start
        self._silence_us = LOGIN_US  # how long the broker may be silent before the connection is closed

    @abstractmethod
    def _hello(self, user: str, password: str) -> frames.Hello:
        """Return the login frame."""

    @abstractmethod
    def _handle(self, frame: frames.ServerFrame, uptime_us: int) -> None:
        """Handle a frame, after this class has done its part."""

    def connected(self, user: str, password: str, uptime_us: int) -> None:
        self._reader = FrameReader(FRAME_BYTES_MAX)
        self._heard_us, self._silence_us = uptime_us, LOGIN_US
        self._write(self._hello(user, password))

    def received(self, data: bytes, uptime_us: int) -> None:
        try:
            for body in self._reader.feed(data):
                if self.closing is None:
                    frame = decode_server_frame(body)
                    self._handle_common(frame, uptime_us)
                    self._handle(frame, uptime_us)
        except CodecError as error:
            self.closing = f"the answer is not Kittiwake's protocol ({error}); check the port"
        if self.is_open:
            self._heard_us = uptime_us

    def tick(self, uptime_us: int) -> None:
        if self.closing is None and uptime_us - self._heard_us > self._silence_us:
            self.closing = f"no answer for {self._silence_us / 1e6:g} s"
            self.is_outage = True

    def _write(self, frame: frames.ClientFrame) -> None:
        self.output.append(encode_frame(frame))

    def _handle_common(self, frame: frames.ServerFrame, uptime_us: int) -> None:
        if isinstance(frame, frames.Welcome):
            self.is_open, self.cluster, self.state_id = True, frame.cluster, frame.cluster + frame.lineage
            self.publisher = frame.client_id or self.client_id
            self._silence_us = SILENT_HEARTBEATS * 1000 * frame.heartbeat_ms
            self.clock_error_us = (uptime_us - self._heard_us) // 2  # half the round trip of the login
            self.clock_offset_us = frame.now_us - (uptime_us - self.clock_error_us) if frame.now_us else None
        elif isinstance(frame, frames.Ping):
            self._write(frames.Pong())
        elif isinstance(frame, frames.Move):
            # Everything unacknowledged is sent again, so the old connection need not drain.
            self.redirect, self.closing = next(filter(None, frame.addresses), ""), RECONNECT
        elif isinstance(frame, frames.Bye):
            self.redirect, self.is_outage = frame.address, frame.code not in _ITEM_CODES
            self.closing = f"{_HINTS.get(frame.code, frame.code)}: {frame.reason}"
