"""Simulated publishers and subscribers, which also verify the delivered notifications.

Clients are numbered, subscribers first. With n subscribers, filter f is subscription f // n of subscriber f % n. Each
publisher cycles through the publications, starting at a different frame.
"""

import msgspec
import numpy as np

from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.columns import UINT32, Column, pack, ranges, starts, u32

FRAME = 256
"""Publications in a frame."""
WINDOW = 8192
"""Publications that one publisher may have in flight."""
_RECEIVE_WINDOW = 65_536


class SweepError(Exception):
    """The cluster failed or delivered incorrect notifications, so the sweep has no result."""


class Load(msgspec.Struct):
    """An encoded workload and its expected matches."""

    forms: list[bytes]
    """Each filter, normalised and encoded as the matchers store it."""
    publications: list[bytes]
    """Each publication's encoded attributes. Their number is a multiple of FRAME."""
    hit_publications: bytes
    """The publication index of each match, in ascending order (uint32)."""
    hit_filters: bytes
    """The filter index of each match (uint32)."""


class _Expected:
    """For one subscriber, the subscriptions that each publication should match."""

    def __init__(self, publications: Column, numbers: Column, count: int) -> None:
        self.matches = np.bincount(publications, minlength=count)
        self.first = starts(self.matches)
        self.numbers = numbers


class Clients:
    """Encodes the frames that all clients send, and decodes the broker's replies. Does no I/O."""

    step = FRAME
    """The number of publications that one call of `publish` sends."""

    def __init__(self, load: Load, publishers: int, subscribers: int) -> None:
        self.subscribers = range(subscribers)
        self.publishers = range(subscribers, subscribers + publishers)
        self.everyone = range(subscribers + publishers)
        self.sessions: dict[int, int] = {}
        """The session number of each client that has logged in."""
        self.sent = dict.fromkeys(self.publishers, 0)
        self.acknowledged = dict.fromkeys(self.publishers, 0)
        self._readers = [FrameReader(1 << 26) for _ in self.everyone]
        self._payloads = np.array(load.publications, object)
        self._lengths = np.array(list(map(len, load.publications)))
        parts = [load.publications[at : at + FRAME] for at in range(0, len(load.publications), FRAME)]
        self._frames = [(pack(UINT32, map(len, part)), b"".join(part)) for part in parts]
        numbers, owners = np.divmod(u32(load.hit_filters), subscribers)
        self._expected = [
            _Expected(u32(load.hit_publications)[owners == one], numbers[owners == one], len(load.publications))
            for one in self.subscribers
        ]
        notified = sum((one.matches > 0 for one in self._expected), np.zeros(len(load.publications), np.int64))
        self._frame_notifications: list[int] = notified.reshape(-1, FRAME).sum(axis=1).tolist()
        self._due = 0
        self._consumed = [0] * subscribers
        self._unchecked: list[list[frames.Notify]] = [[] for _ in self.subscribers]
        self._checked = dict(self.sent)

    @property
    def published(self) -> int:
        return sum(self.sent.values())

    @property
    def completed(self) -> int:
        return sum(self.acknowledged.values())

    @property
    def notifications(self) -> int:
        return sum(self._consumed)

    @property
    def is_settled(self) -> bool:
        """Whether every publication is acknowledged and the expected number of notifications has arrived."""
        return self.sent == self.acknowledged and self.notifications >= self._due

    def hello(self, client: int) -> bytes:
        return encode_frame(frames.Hello(1, str(client), 1, _RECEIVE_WINDOW))

    def publish(self, client: int) -> bytes:
        """Return the publisher's next frame, or nothing if its window is full."""
        sent = self.sent[client]
        if sent - self.acknowledged[client] + FRAME > WINDOW:
            return b""
        self.sent[client] += FRAME
        at = (client + sent // FRAME) % len(self._frames)
        self._due += self._frame_notifications[at]
        return encode_frame(frames.Publish(sent + 1, frames.ACKNOWLEDGE_MATCHED, *self._frames[at]))

    def receive(self, client: int, data: bytes) -> bytes:
        """Process bytes from the broker and return the client's reply, which may be empty. Raises SweepError."""
        pong = consumed = b""
        for frame in map(decode_server_frame, self._readers[client].feed(data)):
            if isinstance(frame, frames.Notify):
                self._unchecked[client].append(frame)
                self._consumed[client] += len(frame.run) // 4
                consumed = encode_frame(frames.Consumed(self._consumed[client]))
            elif isinstance(frame, frames.Acknowledged) and not frame.rejected:
                self.acknowledged[client] = frame.upto
            elif isinstance(frame, frames.Welcome):
                self.sessions[client] = frame.session
            elif isinstance(frame, frames.Ping):
                pong = encode_frame(frames.Pong())
            else:
                raise SweepError(f"client {client} received {frame}")
        return pong + consumed

    def check(self) -> None:
        """Raise SweepError unless exactly the expected notifications have arrived since the last check."""
        if self.sent != self.acknowledged:
            raise SweepError("not every publication was acknowledged")
        before = np.array(list(self._checked.values()))
        counts = np.array(list(self.sent.values())) - before
        publisher, sequence = np.repeat(self.publishers, counts), ranges(before + 1, counts)
        for subscriber in self.subscribers:
            if fault := self._fault(subscriber, publisher, sequence):
                raise SweepError(f"subscriber {subscriber} received {fault}")
            self._unchecked[subscriber].clear()
        self._checked = dict(self.sent)

    def _index(self, publisher: Column, sequence: Column) -> Column:
        index: Column = (publisher * FRAME + sequence - 1) % len(self._payloads)
        return index

    def _fault(self, subscriber: int, all_publishers: Column, all_sequences: Column) -> str | None:
        received, expected = self._unchecked[subscriber], self._expected[subscriber]
        due = expected.matches[self._index(all_publishers, all_sequences)] > 0
        if not received:
            return "nothing" if due.any() else None
        publisher = np.concatenate([np.array([int(run[0]) for run in one.runs])[u32(one.run)] for one in received])
        sequence = np.frombuffer(b"".join(one.sequence for one in received), "<i8")
        order = publisher.argsort(kind="stable")
        if not np.array_equal((publisher[order], sequence[order]), (all_publishers[due], all_sequences[due])):
            return "missing, duplicate, reordered or unexpected publications"
        index = self._index(publisher, sequence)
        matches = u32(b"".join(one.matches for one in received))
        numbers = u32(b"".join(one.numbers for one in received))
        if not np.array_equal(matches, expected.matches[index]) or len(numbers) != matches.sum():
            return "wrong subscriptions"
        notification = np.arange(len(index)).repeat(matches) << 32
        wanted = expected.numbers[ranges(expected.first[index], expected.matches[index])]
        if not np.array_equal(np.sort(notification | numbers), notification | wanted):
            return "wrong subscriptions"
        lengths, payload = b"".join(one.lengths for one in received), b"".join(one.payload for one in received)
        if not np.array_equal(u32(lengths), self._lengths[index]) or payload != b"".join(self._payloads[index]):
            return "wrong payloads"
        return None
