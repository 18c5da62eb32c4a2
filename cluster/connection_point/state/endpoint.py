"""The interface between a connection point and every kind of client. Both directions carry frame objects.

    kind                endpoint              translates frames to and from
    SDK socket          `SdkEndpoint`         length-prefixed msgpack
    MQTT socket         `MqttEndpoint`        MQTT packets
    forwarded client    `ForwardedEndpoint`   messages to and from the connection point that has the socket
    condition           `ConditionEndpoint`   calls to the condition's runner

An endpoint passes its client's frames to `Turns.submit`. The connection point replies by calling `send`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable

from cluster.messages import Instruction, PassClient
from cluster.mqtt.connection import MqttConnection
from cluster.wire.frames import ServerFrame
from cluster.wire.mqtt_state import LoginWill


class ClientEndpoint(ABC):
    """The connection point's handle on one client.

    These methods are called in the middle of other work, so they must not call back into the connection point. An
    endpoint buffers the frames that they trigger, and submits them later.
    """

    __slots__ = ()

    is_pinged_often = False
    """Whether the client is pinged every `timing.client_ping_ms`, instead of every `timing.client_heartbeat_ms`."""
    awaits_admission = False
    """Whether the socket is paused until its large packet is admitted (`endpoints/uploads.py`)."""

    @abstractmethod
    def send(self, frame: ServerFrame) -> None:
        """Send a frame to the client. Do not modify it: frames for different clients may share their data."""

    def send_unacknowledged(self, payload: bytes, matches: bytes, numbers: bytes) -> bool:
        """Try to send notifications directly, without expecting an acknowledgement.

        The arguments are the columns of a Notify frame.

        Returns False, having done nothing, if the notifications must be queued and passed to `send` instead.
        """
        return False

    def send_range(
        self, positions: range, origins: Iterable[tuple[str, int, int]], payload: bytes, numbers: bytes
    ) -> bool:
        """Try to send a durable session's notifications without a frame. None may have a flag or be a rule's result."""
        return False

    def puback(self, sequence: int) -> bytes:
        """Return the PUBACK of the only publication in flight, for the caller to send. Empty if it needs a frame."""
        return b""

    @abstractmethod
    def close(self) -> None:
        """Close the connection after the frames sent so far."""

    def catch_up(self, time_ms: int) -> None:  # noqa: B027
        """Make `has_unsubmitted` true until everything that the socket had received by `time_ms` is here."""

    def after_reading(self, action: Callable[[], None]) -> None:
        """Call `action` once everything that an MQTT socket here has received is read, or the socket has closed."""
        action()

    def set_paused(self, paused: bool) -> None:  # noqa: B027
        """Stop or resume reading from the client. Clients without a socket are limited by their credit instead."""

    def connection_ended(self) -> None:  # noqa: B027
        """Handle the end of the connection."""

    @property
    def will(self) -> LoginWill:
        """The will in the CONNECT of an MQTT login that is pending."""
        return LoginWill()

    @property
    def mqtt(self) -> MqttConnection | None:
        """The protocol state of an MQTT client whose socket is here."""
        return None

    @property
    def is_ending(self) -> bool:
        """Whether an MQTT client has left, and only its last packets remain to be handled."""
        return False

    @property
    def has_only_connect(self) -> bool:
        """Whether an MQTT socket here waits for CONNACK, and has sent nothing but CONNECT."""
        return False

    @property
    def is_abandoned(self) -> bool:
        """Whether such a socket is closed."""
        return False

    @property
    def has_unsubmitted(self) -> bool:
        """Whether an MQTT client may have sent packets that have not been passed on to the connection point yet."""
        return False

    @property
    def discards_durable_session(self) -> bool:
        """Whether logging in ends a durable session with the same client id, as an MQTT clean start does."""
        return False


class ClosedEndpoint(ClientEndpoint):
    """Replaces the endpoint in the record of a closed connection, so that the two do not form a reference cycle."""

    __slots__ = ()

    def send(self, frame: ServerFrame) -> None:
        """Discard the frame."""

    def close(self) -> None:
        """Do nothing."""


class SocketEndpoint(ClientEndpoint):
    """An endpoint whose client has a socket at this connection point."""

    __slots__ = ()

    @abstractmethod
    def received(self, data: bytes) -> None:
        """Handle bytes read from the socket."""

    @property
    def missing_bytes(self) -> int:
        """How many bytes the incomplete packet or frame lacks, or 0 if there is none."""
        return 0

    @abstractmethod
    def disconnected(self) -> None:
        """Handle the loss of the socket."""

    def log_closed(self, reason: str) -> None:
        """Log why the broker has closed the socket."""

    def stalled(self, stalled_ms: int) -> None:
        """Extend the endpoint's own deadlines by the time for which this process did not run."""

    def set_full(self, full: bool) -> None:
        """Handle the socket's write buffer filling up or draining."""


class PassedEndpoint(ClosedEndpoint, SocketEndpoint):
    """Stands for a socket that is being passed to another connection point, and sends its last reads after it."""

    def __init__(self, out: list[Instruction], order: PassClient) -> None:
        self._out = out
        self._order = order._replace(state=b"")
        out.append(order)

    def received(self, data: bytes) -> None:
        self._out.append(self._order._replace(unread=data))

    def disconnected(self) -> None:
        """Do nothing."""
