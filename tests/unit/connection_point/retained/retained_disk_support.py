"""The helpers that `test_retained_disk.py` shares with other test modules."""

from dataclasses import dataclass, field

from cluster.config import Config
from cluster.language import encode_normal, parse
from cluster.messages import (
    COORDINATOR_PEER,
    AboutRetained,
    Event,
    FindRetained,
    FoundRetained,
    Instruction,
    JournalRestored,
    Received,
    RetainedPublication,
    Store,
    Stored,
    Tick,
)
from cluster.testing.session_disk import SessionDisk
from cluster.wire import frames
from tests.support.cluster.connection_point import NOW_US, START_MS, Edge, packed
from tests.support.cluster.peer import from_peer, relayed
from tests.support.cluster.views import view

MINUTE_MS = 60_000
OTHER = 1
EVERYTHING = encode_normal(parse("exists a").normal_form)


@dataclass
class Bench(Edge):
    """A connection point with a disk. `others` sets whether the cluster has a second connection point."""

    others: bool = False
    disk: SessionDisk = field(default_factory=SessionDisk)
    incarnation: int = 1

    def __post_init__(self) -> None:
        Edge.__init__(self)
        if self.others:
            self.feed(Received(COORDINATOR_PEER, view(2, connection_points=(0, OTHER)).install()))
        self.sent.clear()

    def feed(self, event: Event) -> list[Instruction]:
        out = super().feed(event)
        for instruction in out:
            if isinstance(instruction, Store):
                self.disk.ask(instruction)
        return out

    def sync(self) -> None:
        upto = self.disk.sync()
        if upto is not None:
            self.feed(Stored(upto))
            self.drain()

    def again(self, now_us: int = NOW_US) -> Bench:
        """Simulate a crash; return the next incarnation, restored from disk."""
        self.disk.crash()
        after = Bench.__new__(Bench)
        after.others, after.disk, after.incarnation = self.others, self.disk, self.incarnation + 1
        after.machine_restored(now_us)
        return after

    def machine_restored(self, now_us: int) -> None:
        recovered = self.disk.read()
        Edge.__init__(self)
        fresh = type(self.machine)(0, self.incarnation, self.machine_config())
        self.machine = fresh
        self.feed(Tick(START_MS, is_first=True))
        self.feed(JournalRestored(recovered, now_us))
        self.feed(Received(COORDINATOR_PEER, view(2, connection_points=(0, OTHER) if self.others else (0,)).install()))
        self.feed(Tick(START_MS))
        self.sent.clear()

    def machine_config(self) -> Config:
        return Config()

    def publish(self, client: int, first: int, count: int = 1, *, for_ms: int = MINUTE_MS) -> None:
        self.say(client, frames.Publish(first, 1, *packed(*[{"a": 1}] * count), for_ms))

    def ask(self, content: AboutRetained) -> None:
        """Deliver a request from the other connection point."""
        self.feed(from_peer(self.machine, OTHER, content))
        self.drain()

    def told(self) -> list[AboutRetained]:
        """Return the messages sent to the other connection point since the last call."""
        return relayed(self.to_peers())

    def valid(self) -> list[RetainedPublication]:
        """Return the valid publications stored here, as a query from the other connection point sees them."""
        self.told()
        self.ask(FindRetained(99, None, EVERYTHING))
        (found,) = self.told()
        assert isinstance(found, FoundRetained)
        assert found.ended
        return found.publications
