"""What a case consists of: a setup that starts a server, and a function that runs one trial on it."""

import asyncio
import contextlib
import random
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

from bench.wide.counters import client_cpu_us, descendants, increase, memory_mb, read_counters
from bench.wide.inputs import Reading

TAIL_S = 0.01
"""A measurement lasts this much longer than its operations, so that it includes the work that follows a reply."""
SETTLE_S, BUSY_SHARE = 0.05, 0.2
"""A measurement starts once the server has used less than this share of a core for this long."""

type Sample = dict[str, float]
"""The measurements of one trial. Totals are divided by the number of operations."""


class WrongResultError(Exception):
    """A case has received something else than it should have."""


def expect(what: str, found: Sequence[object], expected: Sequence[object]) -> None:
    """Raise WrongResultError, with the first difference, unless the sequences are equal."""
    for place, (one, wanted) in enumerate(zip_longest(found, expected, fillvalue="nothing")):
        if one != wanted:
            counts = f"found {len(found)} and expected {len(expected)}"
            raise WrongResultError(f"{what}: {counts}; number {place} is {one!r:.200} instead of {wanted!r:.200}")


class Place(NamedTuple):
    """Where and how a setup starts its server."""

    folder: Path
    checkout: Path
    rng: random.Random
    scale: float


@dataclass
class Server:
    """A running broker, with the services that belong to it."""

    place: Place
    roots: list[int]
    """The measured processes are these and their descendants."""
    url: str = ""
    """The address for the SDK, or for the peer's own client library."""
    mqtt_port: int = 0
    upstream_port: int = 0
    """The MQTT port of the broker to which this one forwards, and at which the subscribers therefore connect."""
    http_url: str = ""
    web_pid: int = 0
    """The process that keeps the map's history, whose written bytes are also reported separately."""
    counts_syncs: bool = True
    """False for a program that syncs without the C library, where `syncs.c` cannot see it."""
    stored: list[Reading] = field(default_factory=list)
    """The readings that the setup has put into the matched output."""
    sunk: Callable[[], list[int]] = list
    """Returns the `n` of the readings that have reached a sink's destination since the last call."""


class Setup(NamedTuple):
    """The cases with the same setup share one server."""

    name: str
    start: Callable[[Place], contextlib.AbstractAsyncContextManager[Server]]
    is_peer: bool = False
    """Whether it is another product, and so the same for every checkout."""


@dataclass
class Trial:
    """One run of a case, which prepares its inputs, measures its operations, and then checks the results."""

    server: Server
    rng: random.Random
    scale: float
    cleanup: contextlib.AsyncExitStack = field(default_factory=contextlib.AsyncExitStack)
    latencies_s: list[float] = field(default_factory=list)
    _operations: float = 0
    _used: Counter[str] = field(default_factory=Counter)
    _elapsed_s: float = 0
    _memory_mb: float = 0

    def count(self, full: int) -> int:
        """Scale a number of operations or items."""
        return max(round(full * self.scale), min(full, 2))

    async def enter[T](self, context: contextlib.AbstractAsyncContextManager[T]) -> T:
        """Enter a context until the trial ends."""
        return await self.cleanup.enter_async_context(context)

    async def settle(self) -> None:
        """Wait until the server has finished its earlier work."""
        pids = descendants(self.server.roots)
        while True:
            before = read_counters(pids)
            await asyncio.sleep(SETTLE_S)
            used_us = sum(one["cpu_us"] for one in increase(before, read_counters(pids)).values())
            if used_us < BUSY_SHARE * SETTLE_S * 1e6:
                return

    @contextlib.asynccontextmanager
    async def measuring(self, operations: float, *, settles: bool = True) -> AsyncIterator[None]:
        """Measure a block that performs this many operations. Several blocks of one trial are added up."""
        if settles:
            await self.settle()
        before, client_before_us = read_counters(descendants(self.server.roots)), client_cpu_us()
        began_s = time.monotonic()
        yield
        self._elapsed_s += time.monotonic() - began_s
        self._used["client_cpu_us"] += client_cpu_us() - client_before_us
        await asyncio.sleep(TAIL_S)
        used = increase(before, read_counters(descendants(self.server.roots)))
        for one in used.values():
            self._used.update(one)
        if self.server.web_pid:
            self._used["web_written_bytes"] += used[self.server.web_pid]["written_bytes"]
        self._operations += operations
        self._memory_mb = memory_mb(used)

    async def one_at_a_time[T, R](self, operation: Callable[[T], Awaitable[R]], inputs: Sequence[T]) -> list[R]:
        """Measure an operation and its latency for each input in turn, and return the results."""
        results = []
        async with self.measuring(len(inputs)):
            for one in inputs:
                began_s = time.monotonic()
                results.append(await operation(one))
                self.latencies_s.append(time.monotonic() - began_s)
        return results

    def sample(self) -> Sample:
        names = ["cpu_us", "client_cpu_us", "written_bytes", "wake_ups"]
        names += ["syncs"] if self.server.counts_syncs else []
        names += ["web_written_bytes"] if self.server.web_pid else []
        sample = {name: self._used[name] / self._operations for name in names}
        sample["total_cpu_us"] = sample["cpu_us"] + sample["client_cpu_us"]
        if latencies_s := sorted(self.latencies_s):
            sample["p50_ms"] = statistics.median(latencies_s) * 1e3
            sample["p99_ms"] = latencies_s[len(latencies_s) * 99 // 100] * 1e3
        return sample | {"per_s": self._operations / self._elapsed_s, "memory_mb": self._memory_mb}


class Case:
    """A row of the table.

    Args:
        run: Called with a `Trial` and `arguments`. The options `--seconds` and `--scale` change the argument `seconds`.
        beside: The cases of which this one's results are reported as multiples. They run in the same rounds.
    """

    def __init__(
        self, name: str, setup: Setup, run: Callable[..., Awaitable[None]], *beside: str, **arguments: Any
    ) -> None:
        self.name = name
        self.setup = setup
        self.run = run
        self.beside = beside
        self.arguments = arguments
