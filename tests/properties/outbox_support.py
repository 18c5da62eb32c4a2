"""The helpers that `test_outbox.py` shares with other test modules."""

import random
import struct
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import msgpack
import numpy as np

from cluster.connection_point.queue.drops import Drops
from cluster.connection_point.queue.outbox import REASONS, Chunk, MemoryQueue, Position
from cluster.language.queue_policy import Policy
from cluster.wire.columns import MASK_PAGE, UINT32, UINT64, pack
from tests.support.cluster.invariants import check_memory_queue

ASCENDING = ("latest_per_key", "drop_oldest", "drop_newest", "block", "disconnect")
POLICIES = [
    *map(Policy, ("block", "drop_oldest", "drop_newest", "disconnect")),
    *(Policy("latest_per_key", name) for name in ("key", "two")),
]


@dataclass
class Item:
    """A notification in the model. `position` is its push count, `size` its size as the outbox counts it, and `same`
    the equivalence class of each attribute's value.
    """

    position: int
    sequence: int
    numbers: tuple[int, ...]
    payload: bytes
    same: dict[Any, Any]

    @property
    def size(self) -> int:
        return len(self.payload) + 24 + 4 * len(self.numbers)


def chunk_of(items: list[Item]) -> Chunk:
    return Chunk(
        [("publisher", 1, 7)],
        pack(UINT32, [0] * len(items)),
        pack(UINT64, [item.sequence for item in items]),
        pack(UINT32, [len(item.payload) for item in items]),
        pack(UINT32, [len(item.numbers) for item in items]),
        pack(UINT32, [number for item in items for number in item.numbers]),
        b"".join(item.payload for item in items),
    )


def items_of(chunk: Chunk) -> list[tuple[int, tuple[int, ...], bytes]]:
    """Decode a chunk from its frame, as a client does."""
    frame = chunk.frame()
    count = len(frame.run) // 4
    sequences = struct.unpack(f"<{count}Q", frame.sequence)
    lengths = struct.unpack(f"<{count}I", frame.lengths)
    matches = struct.unpack(f"<{count}I", frame.matches)
    numbers = struct.unpack(f"<{sum(matches)}I", frame.numbers)
    assert sum(lengths) == len(frame.payload)
    assert all(run < len(frame.runs) for run in struct.unpack(f"<{count}I", frame.run))
    out = []
    at = place = 0
    for sequence, length, matched in zip(sequences, lengths, matches, strict=True):
        out.append((sequence, numbers[place : place + matched], frame.payload[at : at + length]))
        at, place = at + length, place + matched
    return out


VALUES: list[tuple[str, Any]] = [
    *(("number", number) for number in (1, 1.0, 2, 2**53, 2**53 + 1, float(2**53), 0, -0.0, 2**64 - 1)),
    *(("bool", truth) for truth in (True, False)),
    *(("string", text) for text in ("", "1", "a", "A", "\u00e9", "e\u0301")),
    ("null", None),
    ("absent", None),
]
"""(equivalence class, value) pairs. Values in one class count as the same key; numbers compare exactly."""


def payload_of(rng: random.Random, kinds: int) -> tuple[bytes, dict[str, Any]]:
    """Return a random payload and the equivalence class of each attribute's value."""
    kind, value = rng.choice(VALUES[-kinds:] if rng.random() < 0.5 else VALUES[:kinds])
    second = rng.randint(0, 1)
    attributes: dict[str, Any] = {} if kind == "absent" else {"key": value}
    attributes["padding"] = "p" * rng.choice((0, 0, 0, 20, 150, 600 if rng.random() < 0.2 else 5))
    attributes["two"] = second
    same = {"key": (kind, value), "two": ("number", second)}
    return msgpack.packb(attributes), same


class Model:
    """A list-based model of the outbox's queued and in-flight notifications.

    Pushes go to `fresh`. `settle` admits them one at a time, following the rules documented in outbox.py without using
    its data structures.
    """

    def __init__(self, rng: random.Random, policies: dict[int, Policy]) -> None:
        self.rng = rng
        self.window = rng.choice((1, 3, 10, 1000))
        self.flight_bytes = rng.choice((60, 500, 1 << 20))
        self.queue_messages = rng.choice((1, 5, 20, 1000))
        self.queue_bytes = rng.choice((100, 700, 1 << 20))
        self.frame_bytes = rng.choice((200, 1000, 1 << 20))
        self.kinds = rng.choice((2, 5, len(VALUES)))
        self.outbox = MemoryQueue(
            window=self.window,
            flight_bytes=self.flight_bytes,
            queue_messages=self.queue_messages,
            queue_bytes=self.queue_bytes,
            frame_bytes=self.frame_bytes,
        )
        self.policies = policies
        for number, policy in policies.items():
            self.outbox.set_policy(number, policy)
        self.waiting: list[Item] = []
        self.fresh: list[Item] = []
        self.sent: list[Item] = []
        self.consumed = 0
        self.pushed = 0
        self.dropped: dict[str, list[Item]] = {reason: [] for reason in REASONS}
        self.holds: list[tuple[Position, int]] = []  # each with the push count at that position
        self.overflowed = False
        self.told: dict[str, Drops] = {}
        self.counted = dict.fromkeys(REASONS, 0)  # drop counts returned by settle

    # The rules ---------------------------------------------------------------------------------------------------

    def decides(self, item: Item) -> str:
        return max((self.policies[number].name for number in item.numbers), key=ASCENDING.index)

    def over(self) -> bool:
        return len(self.waiting) > self.queue_messages or sum(one.size for one in self.waiting) > self.queue_bytes

    def drop(self, item: Item, reason: str) -> None:
        self.waiting.remove(item)
        self.dropped[reason].append(item)

    def outdated(self, place: int) -> bool:
        """Return whether a queued item is superseded by a newer one with the same key for all its subscriptions."""
        item = self.waiting[place]
        return all(
            any(
                number in newer.numbers
                and newer.same[self.policies[number].attribute] == item.same[self.policies[number].attribute]
                for newer in self.waiting[place + 1 :]
            )
            for number in item.numbers
        )

    def arrive(self, item: Item) -> None:
        decides = self.decides(item)
        self.waiting.append(item)
        if decides == "drop_newest" and self.over():
            self.drop(item, "drop_newest")
            return
        for place in reversed(range(len(self.waiting) - 1)):
            if self.decides(self.waiting[place]) == "latest_per_key" and self.outdated(place):
                self.drop(self.waiting[place], "latest_per_key")
        while self.over():
            lossy = [one for one in self.waiting if self.decides(one) in ("latest_per_key", "drop_oldest")]
            if not lossy:
                break
            self.drop(lossy[0], "drop_oldest")
        if item in self.waiting and decides == "disconnect" and self.over():
            self.overflowed = True

    # Steps -------------------------------------------------------------------------------------------------------

    def push(self, numbers: list[int]) -> None:
        items = []
        for _ in range(self.rng.choice((1, 1, 2, 5, 12))):
            self.pushed += 1
            own = tuple(sorted(self.rng.sample(numbers, self.rng.randint(1, min(3, len(numbers))))))
            payload, same = payload_of(self.rng, self.kinds)
            items.append(Item(self.pushed, self.pushed * 3, own, payload, same))
        self.fresh += items
        full = len(self.waiting) + len(self.fresh) > self.queue_messages
        if (full or sum(one.size for one in [*self.waiting, *self.fresh]) > self.queue_bytes) and self.is_idle():
            self.arrive_all()
        self.holds.append((self.outbox.push(chunk_of(items)), self.pushed))
        assert self.outbox.last == self.holds[-1][0]

    def is_idle(self) -> bool:
        """Return whether the outbox has no credit to send."""
        flying = self.sent[self.consumed :]
        idle = not self.outbox.has_credit()
        if not self.partly_consumed:
            assert idle == (len(flying) >= self.window or sum(one.size for one in flying) >= self.flight_bytes)
        return idle

    def arrive_all(self) -> None:
        fresh, self.fresh = self.fresh, []
        for item in fresh:
            self.arrive(item)

    def settle(self) -> None:
        self.arrive_all()
        self.compare_settled()

    def compare_settled(self) -> None:
        now = {reason: len(items) - self.counted[reason] for reason, items in self.dropped.items()}
        self.counted = {reason: len(items) for reason, items in self.dropped.items()}
        assert self.outbox.settle() == {reason: count for reason, count in now.items() if count}
        assert self.outbox.overflowed == self.overflowed

    def take(self) -> None:
        chunks = self.outbox.take()
        for chunk in chunks:
            for sequence, numbers, payload in items_of(chunk):
                item = (self.waiting or self.fresh).pop(0)
                assert (sequence, numbers, payload) == (item.sequence, item.numbers, item.payload)
                self.sent.append(item)
            assert len(chunk) == 1 or chunk.size <= self.frame_bytes // 2
        flying = self.sent[self.consumed :]
        assert len(flying) <= self.window
        if self.waiting or self.fresh:
            in_flight = sum(item.size for item in flying)
            assert len(flying) == self.window or in_flight >= self.flight_bytes or self.partly_consumed

    partly_consumed = False

    def consume(self) -> None:
        self.consumed = self.rng.randint(self.consumed, len(self.sent))
        # In-flight bytes are released only by whole chunks.
        self.partly_consumed = self.consumed < len(self.sent)
        assert self.outbox.flight.consume(self.consumed)

    def close(self, number: int) -> None:
        """Close a subscription. Like the connection point, call this directly after `settle`."""
        assert not self.fresh
        live = np.ones(8 * MASK_PAGE, np.bool_)
        live[number] = False
        ahead = list(accumulate(item.size for item in self.waiting))
        beyond = {
            item.position
            for count, (item, size) in enumerate(zip(self.waiting, ahead, strict=True), 1)
            if count > self.queue_messages or size > self.queue_bytes
        }
        self.outbox.keep(live)
        waiting, self.waiting = self.waiting, []
        if any(number in item.numbers for item in waiting):
            for item in waiting:
                rest = tuple(one for one in item.numbers if one != number)
                if rest:
                    before_it = len(self.dropped["drop_newest"])
                    self.arrive(replace(item, numbers=rest))
                    assert item.position in beyond or len(self.dropped["drop_newest"]) == before_it, "it had its place"
        else:
            self.waiting = waiting
        self.compare_settled()

    def tell(self) -> None:
        for reason, drops in self.outbox.drops.take().items():
            told = self.told.setdefault(reason, Drops())
            told.notifications += drops.notifications
            for number, count in drops.counts.items():
                told.counts[number] = told.counts.get(number, 0) + count

    # What must hold ----------------------------------------------------------------------------------------------

    def check(self) -> None:
        outbox = self.outbox
        check_memory_queue(outbox)
        everything = [*self.waiting, *self.fresh]
        assert outbox.queued == len(everything)
        assert outbox.queued_bytes == sum(item.size for item in everything)
        assert outbox.flight.sent == len(self.sent)
        assert outbox.flight.consumed == self.consumed
        for position, pushed in self.holds:
            ahead = [item for item in everything if item.position <= pushed]
            fits = len(ahead) <= self.queue_messages and sum(item.size for item in ahead) <= self.queue_bytes
            if outbox.admits(position):
                assert fits
            elif not self.fresh:
                # A mixed push is admitted once the part that is kept fits, at the latest when all of it fits.
                assert not fits
                assert any(self.decides(item) in ("block", "disconnect") for item in ahead)
        self.holds = [hold for hold in self.holds if not outbox.admits(hold[0])]

    def check_end(self) -> None:
        """Assert that each notification was sent or dropped once, in order, and that all drops were reported."""
        self.tell()
        for reason, items in self.dropped.items():
            counts: dict[int, int] = {}
            for item in items:
                for number in item.numbers:
                    counts[number] = counts.get(number, 0) + 1
            assert self.told.get(reason, Drops()) == Drops(len(items), counts)
        assert self.outbox.drops.take() == {}
        assert [item.position for item in self.sent] == sorted({item.position for item in self.sent})

    def run_dry(self) -> None:
        while self.waiting or self.fresh:
            self.consumed = len(self.sent)
            self.partly_consumed = False
            assert self.outbox.flight.consume(self.consumed)
            self.take()
            self.settle()
            self.check()
        assert not self.holds, "an empty queue holds somebody up"
        self.check_end()
