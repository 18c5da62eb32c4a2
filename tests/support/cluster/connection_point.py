"""Test harness for one connection point's state machine, with simulated clients and no other layers."""

import struct
from typing import Any

import msgpack
import numpy as np

from cluster.config import ClientLimits, Config, Flow, Timing
from cluster.connection_point.machine import ConnectionPoint
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    DATA_LAYERS,
    EXIT_POINT,
    Acknowledge,
    Changed,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    CloseClient,
    Deliver,
    Event,
    Instruction,
    Member,
    Message,
    Peer,
    Received,
    RoundEnded,
    Send,
    SendClient,
    Serve,
    Tick,
    client_key,
)
from cluster.view import first_view
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.columns import U32, U64

START_MS = 1_000_000
NOW_US = 1_700_000_000_000_000


def small_config(**flow: int) -> Config:
    """Return a configuration with limits small enough for a short test to reach."""
    return Config(
        client_limits=ClientLimits(
            connections=6,
            waiting_clients=3,
            first_frame_bytes=256,
            login_ms=5_000,
            frame_bytes=4096,
            partial_frame_ms=10_000,
            publications_per_frame=8,
            subscriptions=3,
        ),
        flow=Flow(
            **{
                "publish_window": 8,
                "publish_window_bytes": 400,
                "publish_pool_bytes": 1000,
                "publish_floor_bytes": 100,
                "receive_window": 100,
                "queue_messages": 4,
                "queue_bytes": 10_000,
                "stall_ms": 30_000,
                **flow,
            }
        ),
        timing=Timing(client_heartbeat_ms=10_000),
    )


def packed(*publications: dict[str, Any]) -> tuple[bytes, bytes]:
    """Encode publications as the lengths and payload of a Publish frame."""
    pieces = [msgpack.packb(one) for one in publications]
    return struct.pack(f"<{len(pieces)}I", *map(len, pieces)), b"".join(pieces)


def publish(first: int, count: int = 1, acknowledge: int = 1, **attributes: Any) -> frames.Publish:
    """Return a Publish frame of `count` equal publications."""
    return frames.Publish(first, acknowledge, *packed(*[attributes or {"a": 1}] * count))


def hello(client_id: str = "lab", **changed: int) -> frames.Hello:
    """Return a valid Hello frame."""
    values = {"version": frames.VERSION, "instance": 5, "receive_window": 10} | changed
    return frames.Hello(values["version"], client_id, values["instance"], values["receive_window"])


def deliver(
    *rows: tuple[int, int, list[tuple[int, list[int]]]], payload: bytes = b"xy", publisher: str = "publisher"
) -> Deliver:
    """Return a Deliver with one run per row. A row is (token, sequence, [(session, matching subscriptions)])."""
    entries = sorted((session, place, numbers) for place, (_, _, whom) in enumerate(rows) for session, numbers in whom)
    sessions = sorted({session for session, _, _ in entries})
    u32 = lambda values: np.array(values, U32).tobytes()  # noqa: E731
    return Deliver(
        [(publisher, 5, NOW_US, token) for token, _, _ in rows],
        u32(range(len(rows))),
        np.array([sequence for _, sequence, _ in rows], U64).tobytes(),
        u32([len(payload)] * len(rows)),
        payload * len(rows),
        u32(sessions),
        u32([sum(one[0] == session for one in entries) for session in sessions]),
        u32([place for _, place, _ in entries]),
        u32([len(numbers) for _, _, numbers in entries]),
        u32([number for _, _, numbers in entries for number in numbers]),
    )


class Edge:
    """A connection point, the client ends of its connections, and the messages it has sent to peers."""

    def __init__(self, config: Config | None = None, slot: int = 0, *, access_points: int = 1) -> None:
        self.slot = slot
        self.machine = ConnectionPoint(slot, 1, config or small_config())
        self.sent: list[tuple[Peer, Message]] = []
        self.written: dict[int, list[frames.ServerFrame]] = {}
        self.closed: set[int] = set()
        self.now_ms = START_MS
        self._readers: dict[int, FrameReader] = {}
        self._connections = 0
        members = [Member(layer, 0, 1, "host", 1) for layer in DATA_LAYERS]
        members += [Member(ACCESS_POINT, number, 1, "host", 1) for number in range(1, access_points)]
        if slot:
            members.append(Member("connection_point", slot, 1, "host", 1))
        view = first_view(members)
        self.feed(Tick(self.now_ms, is_first=True))
        self.feed(Received(COORDINATOR_PEER, view.install()))
        self.instructions = self.feed(Received(COORDINATOR_PEER, Serve(1)))
        self.feed(Tick(self.now_ms))

    def feed(self, event: Event) -> list[Instruction]:
        """Pass an event to the connection point and record its instructions by destination."""
        out = self.machine.handle(event)
        for instruction in out:
            match instruction:
                case Send(peer, message):
                    self.sent.append((peer, message))
                case SendClient(connection, data):
                    assert connection not in self.closed, "written after the close"
                    for body in self._readers[connection].feed(data):
                        self.written.setdefault(connection, []).append(decode_server_frame(body))
                case CloseClient(connection):
                    self.closed.add(connection)
        return out

    def drain(self) -> None:
        """Signal that all pending input has been passed to the connection point."""
        self.feed(RoundEnded())

    def pass_ms(self, milliseconds: int) -> None:
        """Advance time in a single step."""
        self.now_ms += milliseconds
        self.feed(Tick(self.now_ms))

    def connect(self, address: str = "", certificate_name: str = "") -> int:
        """Open a connection; return its number."""
        self._connections += 1
        self._readers[self._connections] = FrameReader(1 << 24)
        self.feed(ClientConnected(self._connections, address, certificate_name))
        return self._connections

    def close(self, connection: int) -> None:
        """Simulate the client's socket closing."""
        self.feed(ClientClosed(connection))

    def say(self, connection: int, *said: frames.Frame) -> None:
        """Deliver a client's frames in a single read."""
        self.feed(self.bytes_of(connection, *said))

    def bytes_of(self, connection: int, *said: frames.Frame) -> ClientBytes:
        """Encode a client's frames as a ClientBytes event."""
        return ClientBytes(connection, b"".join(encode_frame(frame) for frame in said), NOW_US)

    def raw(self, connection: int, data: bytes) -> None:
        """Deliver raw bytes from a client."""
        self.feed(ClientBytes(connection, data, NOW_US))

    def login(self, client_id: str = "lab", **changed: int) -> int:
        """Connect, log in and discard the resulting output; return the connection number."""
        connection = self.connect()
        self.say(connection, hello(client_id, **changed))
        (welcome,) = self.heard(connection)
        assert isinstance(welcome, frames.Welcome), welcome
        self.sent.clear()
        return connection

    def heard(self, connection: int) -> list[frames.ServerFrame]:
        """Return the frames sent to the client since the last call."""
        return self.written.pop(connection, [])

    def bye(self, connection: int) -> frames.Bye:
        """Return the Bye last sent to the client, and assert that the connection was then closed."""
        last = self.heard(connection)[-1]
        assert isinstance(last, frames.Bye), last
        assert connection in self.closed
        return last

    def to_peers(self) -> list[tuple[Peer, Message]]:
        """Return the messages sent to peers since the last call."""
        sent, self.sent = self.sent, []
        return sent

    def key(self, connection: int) -> int:
        """Return the client's key."""
        session = self.machine.parts.table.connections[connection].session
        assert session is not None, "not logged in"
        return session.key

    def session_number(self, connection: int) -> int:
        """Return the number of the session at this connection."""
        return self.key(connection) & 0xFFFFFFFF

    @property
    def since(self) -> int:
        """Return the epoch of the last Recover, which the exit points have also received."""
        return self.machine._view_changes.recovered

    def acknowledge(self, key: int, upto: int, rejected: list[tuple[int, str]] | None = None) -> None:
        """Simulate the exit point acknowledging a client's publications."""
        outcomes = [(0, len(rejected or []), 0)]
        self.feed(Received(Peer(EXIT_POINT, 0), Acknowledge([(key, upto, rejected or [])], outcomes, self.since)))

    def confirm_changes(self) -> None:
        """Answer all subscription changes that were sent, as the access point does."""
        for peer, message in self.to_peers():
            changes = getattr(message, "changes", None)
            if changes is not None:
                self.feed(Received(peer, Changed([change.change for change in changes], 99)))

    def subscribe(self, connection: int, number: int, text: str = "a > 1", policy: str = "block") -> None:
        """Create a subscription and confirm it."""
        self.say(connection, frames.Subscribe(number, number, text, policy))
        self.confirm_changes()
        assert self.heard(connection) == [frames.Done(number)]

    def deliver(self, *rows: tuple[int, int, list[tuple[int, list[int]]]], payload: bytes = b"xy") -> None:
        """Simulate a Deliver from exit point 0."""
        self.feed(Received(Peer(EXIT_POINT, 0), deliver(*rows, payload=payload)))


def own_key(slot: int, session: int) -> int:
    """Return a client's key as a plain number."""
    return int(client_key(slot, session))
