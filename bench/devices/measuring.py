"""Measures a broker's CPU time, latency and batch size during one phase of load, and counts wrong deliveries."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from bench.common.brokers import RunningBroker, SliceStatus
from bench.common.process import process_tree, processor_s
from bench.common.workers import Workers

SAMPLE_S = 0.25
"""How often the CPU time is read, so that a process that exits is still counted."""

BrokerResults = dict[str, Any]


class Observed(NamedTuple):
    """What the clients saw during one phase of load."""

    publications: int
    deliveries: int
    """The expected number of deliveries, by which the CPU time is divided."""
    latencies_s: list[float]
    """The sorted latencies of the deliveries that arrived."""
    wrong: int
    unacknowledged: int


@contextlib.asynccontextmanager
async def cpu_time(pids: Callable[[], Iterable[int]]) -> AsyncIterator[dict[int, float]]:
    """Measure the CPU seconds of each process during the block, also of those that start or exit in it."""
    used: dict[int, float] = {}

    def read(pids: Iterable[int]) -> dict[int, float]:
        found = {}
        for pid in pids:
            with contextlib.suppress(OSError):  # the process has exited
                found[pid] = processor_s(pid)
        return found

    async def sample() -> None:
        while True:
            await asyncio.sleep(SAMPLE_S)
            latest.update(read(before))

    before = read(pids())
    latest = dict(before)
    sampling = asyncio.create_task(sample())
    try:
        yield used
    finally:
        sampling.cancel()
    latest |= read(pids())
    used.update({pid: seconds - before.get(pid, 0) for pid, seconds in latest.items()})


async def measured(
    broker: RunningBroker,
    subscriber_pid: int,
    phase: Callable[[], Awaitable[Observed]],
    statuses: list[SliceStatus] | None = None,
) -> BrokerResults:
    """Run a phase of load, and return its results.

    Args:
        statuses: The status after each earlier phase, to which this one is appended. Reusing the last saves a second.
    """
    unknown = SliceStatus(broker.pids, 0)
    before = statuses[-1] if statuses else await broker.slices() if broker.slices else unknown
    async with cpu_time(lambda: [subscriber_pid, *broker.helper_pids, *process_tree(broker.root_pid)]) as used_s:
        seen = await phase()
    after = await broker.slices() if broker.slices else unknown
    if statuses is not None:
        statuses.append(after)
    groups = {
        "broker": {*before.pids, *after.pids},
        "connections": {before.pids[0], after.pids[0]},
        "subscribers": {subscriber_pid},
        "all": used_s.keys() - {subscriber_pid},
    }
    used = {name: sum(used_s.get(pid, 0) for pid in pids) for name, pids in groups.items()}
    batches = after.batches - before.batches
    has_moved = after.pids != before.pids  # a slice that moves restarts its counters
    delays = seen.latencies_s
    return {
        "publications": seen.publications,
        "missing": max(seen.deliveries - len(delays), 0) + seen.unacknowledged,
        "wrong": seen.wrong,
        "cpu_us": {name: round(seconds / seen.deliveries * 1e6, 1) for name, seconds in used.items()},
        "delay_ms": {f"p{part}": round(1e3 * delays[len(delays) * part // 100], 2) for part in (50, 99) if delays},
        "batch": round(seen.publications / batches, 1) if batches > 0 and not has_moved else None,
        "slice_processes": len(after.pids),
        "split": len(after.pids) > len(broker.pids),
    }


async def at_rate(
    workers: Workers, broker: RunningBroker, rate: int, seconds: float, statuses: list[SliceStatus] | None = None
) -> BrokerResults:
    """Measure an open loop: the worker processes of `load.py` publish at a fixed rate, however the broker responds."""

    async def phase() -> Observed:
        total = max(round(rate * seconds), 1)
        workers.send("devices", (rate, total))
        unacknowledged = await workers.receive("devices", seconds + 300)
        workers.send("subscribers", total)
        latencies_s, wrong = await workers.receive("subscribers")
        return Observed(total, total, latencies_s, wrong, unacknowledged)

    return await measured(broker, workers.pids["subscribers"], phase, statuses)


async def one_at_a_time(
    workers: Workers, broker: RunningBroker, seconds: float, statuses: list[SliceStatus] | None = None
) -> BrokerResults:
    """Measure a closed loop, in which the worker process of `closed_loop.py` waits for each message to arrive."""

    async def phase() -> Observed:
        workers.send("clients", seconds)
        seen: Observed = await workers.receive("clients", seconds + 300)
        return seen

    return await measured(broker, workers.pids["clients"], phase, statuses)
