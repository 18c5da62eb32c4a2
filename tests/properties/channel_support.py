"""The helpers that `test_channel.py` shares with other test modules."""

import random
import struct

from cluster.wire.codec import FrameReader
from cluster.wire.lane import Lane


def bodies(lane: Lane) -> list[bytes]:
    """Return the bodies of the frames that the lane has ready to send."""
    reader = FrameReader(1 << 20)
    out = reader.feed(b"".join(lane.poll()))
    assert not reader.pending, "half a frame"
    return out


class ResendingLane(Lane):
    """A lane that also retransmits after `resend_ms` without progress, as a network that loses frames requires."""

    def __init__(self, resend_ms: int | None = None, **options: int) -> None:
        super().__init__(**options)
        self._resend_ms = resend_ms
        self._timer: tuple[int, int] | None = None  # the acknowledged number when it started, and the time

    def connect(self, peer_received: int) -> None:
        super().connect(peer_received)
        self._timer = None

    def tick(self, now_ms: int) -> None:
        super().tick(now_ms)
        if not self.connected or self._resend_ms is None or not self._flight:
            return
        if self._timer is None or self._timer[0] != self._acknowledged:
            self._timer = self._acknowledged, now_ms
        elif now_ms - self._timer[1] >= self._resend_ms:
            self._timer = self._acknowledged, now_ms
            self._go_back()
            self._send_ack()  # `_go_back` cleared the buffered acknowledgement


class Network:
    """Both ends of a lane over a faulty network. `faults` is the fraction of frames lost, duplicated or reordered."""

    def __init__(self, rng: random.Random, faults: float, resend_ms: int | None, window: tuple[int, int]) -> None:
        self.rng = rng
        self.faults = faults
        self.window = window
        self.ends = [ResendingLane(resend_ms, window_messages=window[0], window_bytes=window[1]) for _ in range(2)]
        self.flying: list[list[bytes]] = [[], []]  # by receiver
        self.sent: list[list[bytes]] = [[], []]  # by sender
        self.got: list[list[bytes]] = [[], []]  # by receiver
        self.now_ms = 0

    def send(self, end: int) -> None:
        message = struct.pack("<I", len(self.sent[end])) + self.rng.randbytes(self.rng.choice((0, 1, 10, 60)))
        self.sent[end].append(message)
        self.ends[end].send(message)

    def poll(self, end: int) -> None:
        for body in bodies(self.ends[end]):
            assert self.ends[end].connected, "a lane without a connection wants to write"
            where = self.flying[1 - end]
            chance = self.rng.random()
            if chance < self.faults:
                continue
            if chance < 2 * self.faults:
                where.append(body)
            if chance < 3 * self.faults:
                where.insert(self.rng.randint(0, len(where)), body)
            else:
                where.append(body)

    def arrive(self, end: int) -> None:
        if self.flying[end]:
            message = self.ends[end].receive(self.flying[end].pop(0))
            if message is not None:
                self.got[end].append(message)

    def cut(self) -> None:
        """Drop the connection and all frames in flight. A new connection resumes from what each end received."""
        for end in self.ends:
            end.disconnect()
        self.flying = [[], []]

    def connect(self) -> None:
        taken = [end.received for end in self.ends]
        for index, end in enumerate(self.ends):
            end.connect(taken[1 - index])

    def tick(self) -> None:
        self.now_ms += 50
        for end in self.ends:
            end.tick(self.now_ms)

    def check(self) -> None:
        for end in range(2):
            lane = self.ends[end]
            got = self.got[1 - end]
            assert got == self.sent[end][: len(got)], "not once, or not in order"
            flight = len(self.sent[end]) - len(lane._backlog) - lane._acknowledged
            assert flight <= self.window[0]
            held = b"".join(self.sent[end][lane._acknowledged :])
            assert lane.held_bytes == len(held), "bytes held are not those of the messages held"
            flying = self.sent[end][lane._acknowledged : lane._acknowledged + flight]
            assert flight <= 1 or sum(map(len, flying)) <= self.window[1]

    def settle(self) -> None:
        """Stop injecting faults, and run until all messages are delivered and the send buffers are empty."""
        self.faults = 0
        if not self.ends[0].connected:
            self.connect()
        for _ in range(3000):
            for end in range(2):
                self.poll(end)
                while self.flying[end]:
                    self.arrive(end)
            self.tick()
            if self.got == self.sent[::-1] and not any(lane.held_bytes or len(lane._backlog) for lane in self.ends):
                break
        for end in range(2):
            assert self.got[1 - end] == self.sent[end]
            assert self.ends[end].held_bytes == 0
            assert len(self.ends[end]._backlog) == 0
            assert not self.ends[end]._flight
