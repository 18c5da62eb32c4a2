"""Fuzzes the first frame that an unauthenticated client sends to an in-process connection point with users.

    python -m tests.first_frames 10000000       takes about ten minutes; the test suite runs a few thousand

Each connection sends random bytes, another frame, or a corrupted or truncated Hello, and then closes. The connection
point must not raise, send an unknown Bye code, or leak memory.
"""

import random
import struct
import sys
import time
from collections import Counter
from typing import Any

import msgspec

from actors.broker.runtime.node import resident_bytes
from cluster.config import Config
from cluster.messages import (
    COORDINATOR_PEER,
    Authenticate,
    Authenticated,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    Event,
    Received,
    RoundEnded,
    SendClient,
    Tick,
    Users,
)
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.secrets import StoredSecret, stored_secret
from cluster.wire import frames
from cluster.wire.codec import decode_server_frame
from tests.support.cluster.connection_point import NOW_US, Edge

SECRET = "aaqeayeaudaocajbifqydiob4ibceqt"
DOCUMENT = UsersDocument(
    {"sensor": Role(publish="all")},
    {
        "pza": User(role="sensor", secrets=(str(stored_secret(SECRET)),)),
        "maria": User(role="sensor", secrets=(str(StoredSecret(bytes(32), bytes(8), (1, 1, 1))),)),
    },
)
CODES = frozenset(
    {"malformed", "version", "client_id", "durable", "too_large", "too_many", "login", "welcome", "judged", "more"}
)
"""Expected outcomes: a Bye code, `welcome`, `judged` (authentication pending) or `more` (incomplete frame)."""
VALUES: tuple[Any, ...] = (
    *(None, True, 0, -1, 1, 2**63, 2**64 - 1, 1.5, "", "pza", "maria/1", "x" * 300, "\0", "é", b"", b"\xff", [], {}),
    *([[]] * 20, {"a": {}}, msgspec.msgpack.Ext(5, b"x"), msgspec.Raw(b"\xc1"), msgspec.Raw(b"\xa2\xff\xfe")),
)
FIELDS = len(frames.Hello.__struct_fields__)
PORTION = 1000
"""Number of connections between two Tick events."""


def first_bytes(rng: random.Random) -> bytes:
    """Return the random bytes that one unauthenticated client sends."""
    draw = rng.random()
    if draw < 0.1:
        return rng.randbytes(rng.randrange(64))
    if draw < 0.2:
        body = rng.randbytes(rng.randrange(64))
        return struct.pack("<I", len(body)) + body
    fields = [1, 1, rng.choice(("/1", "pza/1", "pza", "lab")), 5, 10, draw < 0.3, 0, 0, 0, "pza", SECRET]
    if draw < 0.3:
        return _framed(fields[: rng.randrange(len(fields) + 1)])
    if draw < 0.8:
        for _ in range(rng.choice((1, 1, 2, 5))):
            fields[rng.randrange(len(fields))] = rng.choice(VALUES)
        return _framed(fields)
    data = bytearray(_framed(fields))
    if draw < 0.9:
        return bytes(data[: rng.randrange(len(data))])
    for _ in range(rng.choice((1, 2, 8))):
        data[rng.randrange(len(data))] = rng.randrange(256)
    return bytes(data)


def _framed(fields: list[Any]) -> bytes:
    body = msgspec.msgpack.encode(fields)
    return struct.pack("<I", len(body)) + body


class Strangers:
    """Feeds unauthenticated connections to a connection point, one at a time, and counts the outcomes."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._edge = Edge(Config())
        self._feed(Received(COORDINATOR_PEER, Users(1, encode(DOCUMENT))))
        self._now_ms = self._edge.now_ms
        self._number = 0
        self.outcomes: Counter[str] = Counter()

    def _feed(self, event: Event) -> list[Any]:
        return self._edge.machine.handle(event)

    def come(self, count: int) -> None:
        """Open `count` connections, each of which sends random bytes and closes."""
        for _ in range(count):
            self._number += 1
            number, data = self._number, first_bytes(self._rng)
            self._feed(ClientConnected(number, f"192.0.2.{number % 250}"))
            out = self._feed(ClientBytes(number, data, NOW_US + 1000 * self._now_ms))
            self.outcomes[self._outcome(number, out)] += 1
            self._feed(ClientClosed(number))
            for one in out:
                if isinstance(one, Authenticate):
                    self._feed(Authenticated(number, None))
            if number % PORTION == 0:
                self._now_ms += 50
                self._feed(Tick(self._now_ms))
                self._feed(RoundEnded())

    def _outcome(self, number: int, out: list[Any]) -> str:
        told = [decode_server_frame(one.data[4:]) for one in out if isinstance(one, SendClient)]
        if told:
            return told[-1].code if isinstance(told[-1], frames.Bye) else "welcome"
        connection = self._edge.machine.parts.table.connections[number]
        return "judged" if connection.is_authenticating else "more"

    def check(self) -> None:
        """Assert that every outcome was expected and that no connection or login state has leaked."""
        unknown = self.outcomes.keys() - CODES
        assert not unknown, f"told to strangers: {unknown}"
        machine = self._edge.machine
        assert not machine.parts.table.connections, "connections are left"
        assert not machine.parts.authentication._attempts, "logins are left"
        assert not machine.parts.authentication._checking, "checks are left"


def main() -> None:
    """Run the number of connections given on the command line; print outcomes, time and memory use."""
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
    strangers = Strangers(seed=1)
    strangers.come(count // 20)  # warm-up: fills the bounded caches
    before, began = resident_bytes(), time.perf_counter()
    for _ in range(19):
        strangers.come(count // 20)
        seconds, megabytes = time.perf_counter() - began, resident_bytes() / 2**20
        print(f"{strangers.outcomes.total():12,} {megabytes:8.1f} MB {seconds:8.0f} s", flush=True)
    strangers.check()
    print(", ".join(f"{outcome} {count:,}" for outcome, count in strangers.outcomes.most_common()))
    print(f"memory: {(resident_bytes() - before) / 2**20:+.1f} MB since the first twentieth")


if __name__ == "__main__":
    main()
