"""Measure the CPU load that malicious logged-in clients can cause.

    uv run python -m bench.hostile_work

All state machines run in this process, without sockets or users. Two attacks from `bench.hostile.attacks` each run for
SECONDS of simulated time: expensive filters, and malformed publications.
"""

import argparse
import struct
import sys
import time
from collections import Counter
from typing import Final

from bench.common.machine_lock import run_alone
from bench.hostile.attacks import bad_publications, costly_filters
from cluster.config import Config
from cluster.messages import CONNECTION_POINT, ClientBytes, ClientConnected, Peer
from cluster.testing.assembly import Assembly
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame

SECONDS: Final = 2.0
TICK_MS: Final = 50
EDGE: Final = Peer(CONNECTION_POINT, 0)


class World:
    """An in-process cluster with a manual clock. `refused` counts the disconnected clients by error code."""

    def __init__(self) -> None:
        self.refused: Counter[str] = Counter()
        self._readers: dict[int, FrameReader] = {}
        self._acknowledged: Counter[int] = Counter()
        self._window: dict[int, int] = {}
        self._now_ms = 0
        self._assembly = Assembly(Config(), self._written, now_ms=lambda: self._now_ms)
        self.tick()

    def _written(self, _: Peer, connection: int, data: bytes | None) -> None:
        for body in self._readers[connection].feed(data or b""):
            match decode_server_frame(body):
                case frames.Welcome() as welcome:
                    self._window[connection] = welcome.publish_window
                case frames.Acknowledged(upto, window):
                    self._window[connection] = window
                    self._acknowledged[connection] = upto
                case frames.Bye(code):
                    self.refused[code] += 1
                case _:
                    pass

    def settle(self) -> None:
        """Deliver messages until the cluster is idle."""
        assembly = self._assembly
        while assembly.lanes or assembly.touched:
            while assembly.lanes:
                assembly.deliver(*next(iter(assembly.lanes)))
            for peer in sorted(assembly.touched):
                assembly.drain(peer)

    def tick(self) -> None:
        self._now_ms += TICK_MS
        for peer in list(self._assembly.roles):
            self._assembly.tick(peer)
        self.settle()

    def login(self, client_id: str) -> int:
        """Log in a new client and return its connection id."""
        connection = len(self._readers) + 1
        self._readers[connection] = FrameReader(1 << 26)
        self._assembly.feed(EDGE, ClientConnected(connection))
        self.send(connection, frames.Hello(frames.VERSION, client_id, 1, 1024))
        return connection

    def send(self, connection: int, *sent: frames.Frame) -> None:
        data = b"".join(map(encode_frame, sent))
        self._assembly.feed(EDGE, ClientBytes(connection, data, 1000 * self._now_ms))
        self.settle()

    def publish(self, connection: int, run: list[bytes]) -> bool:
        """Publish as much of the batch as flow control allows. Return whether that part was acknowledged."""
        run = run[: self._window[connection]]
        if not run:
            return False
        first = self._acknowledged[connection] + 1
        lengths = struct.pack(f"<{len(run)}I", *map(len, run))
        self.send(connection, frames.Publish(first, frames.ACKNOWLEDGE_MATCHED, lengths, b"".join(run)))
        return self._acknowledged[connection] == first + len(run) - 1


def filters(world: World) -> None:
    """Subscribe 20 clients to 50 of the most expensive filters each."""
    texts = costly_filters()
    for place in range(20):
        client = world.login(f"costly-{place}")
        world.send(client, *(frames.Subscribe(n, n % 20, texts[(place + n) % len(texts)], "block") for n in range(50)))
    for _ in range(round(1000 * SECONDS / TICK_MS)):
        world.tick()


def publications(world: World) -> None:
    """Make 60 clients publish four frames each, with up to 8,000 malformed publications per frame."""
    bad = bad_publications()
    runs = [*([one] for one in bad), bad, [b"\xc1"] * 8000, [b""] * 8000]
    for place in range(60):
        client = world.login(f"bad-{place}")
        for step in range(4):
            if not world.publish(client, runs[(place + step) % len(runs)]):
                break
        if place % 3 == 2:
            world.tick()
            world.tick()


def main() -> int:
    for attack in (filters, publications):
        world = World()
        begin = time.process_time()
        attack(world)
        share = (time.process_time() - begin) / SECONDS
        ended = ", ".join(f"{count} ended with {code}" for code, count in world.refused.items())
        print(f"{attack.__name__:13} {share:6.1%} of a core over {SECONDS:g} s{'; ' if ended else ''}{ended}")
    return 0


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    sys.exit(run_alone(main))
