"""Builds queue chunks, and drives the durable sessions of one connection point."""

import struct

import msgpack

from cluster.config import Durable, Flow
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.restoring import restore_sessions
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.usage import SharedUsage
from cluster.connection_point.journal import Journal
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.queue.outbox import Chunk
from cluster.connection_point.stored_policy import parse_policy
from cluster.testing.session_disk import SessionDisk
from cluster.wire import columns

BIG = Durable(queue_messages=100_000)


def chunk(first: int, count: int, numbers: tuple[int, ...] = (0,)) -> Chunk:
    """Return a chunk of notifications whose payloads are numbered from `first`."""
    payloads = [msgpack.packb({"n": first + place}) for place in range(count)]
    return Chunk(
        [("p", 3, 7)],
        bytes(4 * count),
        columns.pack(columns.UINT64, range(first, first + count)),
        columns.pack(columns.UINT32, map(len, payloads)),
        columns.pack(columns.UINT32, [len(numbers)] * count),
        columns.pack(columns.UINT32, list(numbers) * count),
        b"".join(payloads),
    )


class Home:
    """A durable session with its journal and disk. `client` holds the client's state."""

    def __init__(self, config: Durable = BIG, flow: Flow | None = None, policy: str = "block") -> None:
        self.config = config
        self.flow = flow or Flow()
        self.disk = SessionDisk()
        self.journal = Journal()
        self.room = SharedUsage(MessageStore(self.journal), self.config)
        self.session = self._fresh()
        self.session.save_subscription(0, HeldSubscription("a > 1", parse_policy(policy), b"normal"))
        self.journal.changed(self.session)
        self.sync()

    def _fresh(self) -> DurableSession:
        return DurableSession(5, "lab", self.journal, self.room, self.config, self.flow, 4096)

    def round(self) -> None:
        portion = self.journal.take()
        if portion is not None:
            self.disk.ask(portion)

    def stored(self, count: int | None = None) -> None:
        upto = self.disk.sync(count)
        if upto is not None:
            self.journal.stored(upto)

    def sync(self) -> None:
        while True:
            self.round()
            if not self.disk.waiting:
                return
            self.stored()

    def crash(self) -> None:
        self.disk.crash()
        self.journal = Journal()
        self.room = SharedUsage(MessageStore(self.journal), self.config)
        (self.session,) = restore_sessions(self.disk.read(), self.journal, self.room, self.config, self.flow, 4096)

    def attach(self, window: int = 10) -> None:
        self.session.attach(window, 1)
        self.sync()

    def take(self, guard=None) -> list[tuple[int, bool]]:
        """Return (position, redelivery flag) for each notification that the session sends."""
        return [
            (position, bool(again))
            for portion in self.session.take(guard)
            for position, again in zip(
                struct.unpack(f"<{len(portion)}Q", portion.frame().positions), portion.frame().redelivered, strict=True
            )
        ]
