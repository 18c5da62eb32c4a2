"""Drives each broker from a publisher process and a subscriber process, and checks every delivery."""

import asyncio
import contextlib
import statistics
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from bench.common.process import busy_s, run
from bench.common.workers import Workers
from bench.durable.clients import GROUPS, Clients, Reading, reading

DEVICES = 100
LOADS = {
    "stream": "one publisher sends as fast as its window allows",
    "devices": f"{DEVICES} publishers each wait for the acknowledgement of a reading before sending the next",
}
ERRORS = ("lost", "duplicated", "out_of_order")
WARM_UP_S = 0.5
QUIET_S = 15.0
"""Missing readings count as lost once none has arrived for this long."""


class Tally:
    """Counts the readings that subscribers receive, and those that are repeated or overtaken."""

    def __init__(self) -> None:
        self.distinct = self.duplicated = self.out_of_order = 0
        self.last_s = 0.0
        self._expected: dict[tuple[int, int], int] = {}
        self._skipped: set[tuple[int, int]] = set()

    def receive(self, one: Reading) -> None:
        publisher, n, group = int(one["publisher"]), int(one["n"]), int(one["group"])
        expected = self._expected.get((publisher, group), group)
        self.last_s = time.monotonic()
        if n >= expected:
            if n > expected:
                self._skipped.update((publisher, missing) for missing in range(expected, n, GROUPS))
            self._expected[publisher, group] = n + GROUPS
            self.distinct += 1
        elif (publisher, n) in self._skipped:
            self._skipped.remove((publisher, n))
            self.distinct += 1
            self.out_of_order += 1
        else:
            self.duplicated += 1


async def _subscribe(clients: Clients, pipe: Connection) -> None:
    tally = Tally()
    async with contextlib.AsyncExitStack() as closing:
        for group in range(GROUPS):
            await clients.subscribe(group, tally.receive, closing)
        pipe.send(None)
        while (total := await asyncio.to_thread(pipe.recv)) is not None:
            asked_s = time.monotonic()
            while tally.distinct < total and time.monotonic() - max(tally.last_s, asked_s) < QUIET_S:
                await asyncio.sleep(0.01)
            errors = total - tally.distinct, tally.duplicated, tally.out_of_order
            pipe.send((tally.last_s, dict(zip(ERRORS, errors, strict=True))))


async def _publish(clients: Clients, pipe: Connection) -> None:
    sent = [0] * DEVICES
    latencies_s: list[float] = []

    def readings(publisher: int, end_s: float) -> Iterator[Reading]:
        while time.monotonic() < end_s:
            sent[publisher] += 1
            yield reading(publisher, sent[publisher] - 1)

    async def device(publisher: int, end_s: float) -> None:
        for one in readings(publisher, end_s):
            begun_s = time.monotonic()
            await clients.publish(publisher, one)
            latencies_s.append(time.monotonic() - begun_s)

    async with contextlib.AsyncExitStack() as closing:
        await clients.connect_publishers(DEVICES, closing)
        pipe.send(None)
        while (order := await asyncio.to_thread(pipe.recv)) is not None:
            (load, seconds), begun_s = order, time.monotonic()
            latencies_s.clear()
            if load == "stream":
                await clients.stream(0, readings(0, begun_s + seconds))
            else:
                await asyncio.gather(*(device(publisher, begun_s + seconds) for publisher in range(DEVICES)))
            pipe.send((begun_s, sum(sent), statistics.median(latencies_s or [0.0])))


def subscribers(clients: Clients, pipe: Connection) -> None:
    run(_subscribe(clients, pipe))


def publishers(clients: Clients, pipe: Connection) -> None:
    run(_publish(clients, pipe))


class Run(NamedTuple):
    per_second: int
    """The rate of readings that were both acknowledged and delivered."""
    machine_cpu_us: float
    """The CPU time per reading of all processes on the machine, including the clients."""
    acknowledged_ms: float
    """The median time until a reading is acknowledged. Not measured for the load `stream`."""


class Generator:
    """The publisher process and the subscriber process of one broker."""

    def __init__(self, clients: Clients) -> None:
        self._workers = Workers()
        for target in (subscribers, publishers):
            self._workers.start(target.__name__, target, clients)
        self._total = 0
        self.errors: dict[str, int] = {}
        """The errors of all runs so far."""

    async def connected(self) -> None:
        for name in self._workers.pids:
            await self._workers.receive(name)

    async def run(self, load: str, seconds: float) -> Run:
        workers, before, busy_before_s = self._workers, self._total, busy_s()
        workers.send("publishers", (load, seconds))
        begun_s, self._total, latency_s = await workers.receive("publishers")
        workers.send("subscribers", self._total)
        last_s, self.errors = await workers.receive("subscribers")
        count = self._total - before
        return Run(round(count / (last_s - begun_s)), (busy_s() - busy_before_s) / count * 1e6, latency_s * 1e3)

    def close(self) -> None:
        for name in self._workers.pids:
            with contextlib.suppress(OSError):  # it has failed
                self._workers.send(name, None)
        self._workers.close()


def summary(runs: list[Run]) -> dict[str, Any]:
    rates, cpu_us, latencies_ms = zip(*runs, strict=True)
    return {
        "per_second": round(statistics.median(rates)),
        "range": [min(rates), max(rates)],
        "machine_cpu_us": round(statistics.median(cpu_us), 1),
        "acknowledged_ms": round(statistics.median(latencies_ms), 2) or None,
    }


async def measure(brokers: dict[str, Clients], seconds: float, runs: int) -> dict[str, dict[str, Any]]:
    """Return each broker's errors, and its results for each load.

    The brokers take turns, so that a change in the machine's speed affects them all alike.
    """
    results: dict[str, dict[str, Any]] = {name: {} for name in brokers}
    with contextlib.ExitStack() as closing:
        generators = {name: closing.enter_context(contextlib.closing(Generator(one))) for name, one in brokers.items()}
        for generator in generators.values():
            await generator.connected()
        for load in LOADS:
            measured: dict[str, list[Run]] = {name: [] for name in brokers}
            for duration_s in (min(WARM_UP_S, seconds), *[seconds] * runs):
                for name, generator in generators.items():
                    measured[name].append(await generator.run(load, duration_s))
            for name, (_, *timed) in measured.items():
                results[name][load] = summary(timed)
    return {name: result | generators[name].errors for name, result in results.items()}
