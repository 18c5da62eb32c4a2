"""The helpers that `test_changes.py` shares with other test modules."""

import struct

import msgpack

from cluster import parse
from cluster.config import Config
from cluster.language import encode_normal
from cluster.matcher.machine import Matcher
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    Again,
    Applied,
    ApplyChanges,
    Batch,
    Instruction,
    Message,
    Peer,
    Received,
    Result,
    RoundEnded,
    Run,
    Send,
    SubscriptionChange,
    Switch,
    Tick,
)
from cluster.view import View, key_group
from tests.support.cluster.views import prepare, view

AP4, AP6 = Peer(ACCESS_POINT, 4), Peer(ACCESS_POINT, 6)

ONE = view(1, access_points=(4, 6), exit_points=(0, 2))
TWO = view(2, access_points=(4, 6), exit_points=(0, 2), matchers=(0, 1))
FORM = encode_normal(parse("exists a").normal_form)


def ids(low: int, high: int, count: int) -> list[int]:
    """Return `count` subscription ids, each of a different client, whose key groups are in [low, high)."""
    found = (client << 20 for client in range(1, 100_000))
    return [one for one, _ in zip((one for one in found if low <= key_group(one) < high), range(count), strict=False)]


STAYS, MOVES = ids(0, 2048, 8), ids(2048, 4096, 8)


def change(number: int, subscription: int, form: bytes | None = FORM) -> SubscriptionChange:
    return SubscriptionChange(number, subscription, form)


class Bench:
    """Test harness for a matcher that serves one view and prepares for the next."""

    def __init__(self, slot: int = 0, before: View = ONE, after: View | None = TWO) -> None:
        self.machine = Matcher(slot, 1, Config())
        assert self.tell(COORDINATOR_PEER, before.install()) == []
        self.after = after
        self.sequence = 1

    def prepare(self) -> Bench:
        assert self.after is not None
        assert self.tell(COORDINATOR_PEER, prepare(self.after)) == []
        return self

    def tell(self, peer: Peer, message: Message) -> list[Instruction]:
        return self.machine.handle(Received(peer, message))

    def change(self, *changes: SubscriptionChange, epoch: int = 1, by: Peer = AP4) -> list[Instruction]:
        """Send subscription changes, check the matcher's reply, and return its other instructions."""
        out = self.tell(by, ApplyChanges(epoch, 3, list(changes)))
        answer = Send(by, Applied(3, [one.change for one in changes]))
        assert out[-1] == answer
        return out[:-1]

    def drain(self) -> list[Instruction]:
        return self.machine.handle(RoundEnded())

    def rest(self) -> list[Instruction]:
        """Run the matcher's background work to completion and return the instructions emitted."""
        said = []
        for _ in range(1000):
            out = self.drain()
            said += [one for one in out if not isinstance(one, Again)]
            if not any(isinstance(one, Again) for one in out):
                return said
        raise AssertionError("it always wants more")

    def tick(self) -> None:
        assert self.machine.handle(Tick(0)) == []

    def hits(self, epoch: int, matchers: tuple[int, ...] = (0, 1)) -> set[int]:
        """Publish a message that satisfies every filter, and return the ids of the matched subscriptions."""
        payload = msgpack.packb({"a": 1})
        run = Run("p", 1, 9, self.sequence, 1, 5)
        batch = Batch(epoch, list(matchers), 1, [run], [0], [1], struct.pack("<I", len(payload)), payload)
        (out,) = self.machine.handle(Received(AP4, batch))
        assert isinstance(out, Send)
        result = out.message
        assert isinstance(result, Result)
        assert (result.epoch, result.expect) == (epoch, list(matchers))
        return {client << 20 for client in struct.unpack(f"<{len(result.clients) // 8}Q", result.clients)}

    def switch(self) -> list[Instruction]:
        """Send Switch from both access points and return the matcher's instructions."""
        return [one for by in (AP4, AP6) for one in self.tell(by, Switch(2, [(0, 1), (2, 1)]))]
