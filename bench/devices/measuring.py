"""Measures a broker's CPU time, latency and batch size during one phase of load, and counts wrong deliveries."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from bench.common.brokers import RunningBroker
from bench.common.process import cpu_s, started_at
from bench.common.workers import Workers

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


async def measured(
    broker: RunningBroker, subscriber_pid: int, phase: Callable[[], Awaitable[Observed]]
) -> BrokerResults:
    """Run a phase of load, and return its results."""
    groups = {
        "broker": broker.pids,
        "connections": broker.pids[:1],
        "subscribers": [subscriber_pid],
        "all": list(filter(started_at, broker.all_pids)),
    }
    batches_before = await broker.batches() if broker.batches else 0
    before = {name: sum(map(cpu_s, pids)) for name, pids in groups.items()}
    seen = await phase()
    used = {name: sum(map(cpu_s, pids)) - before[name] for name, pids in groups.items()}
    batches = await broker.batches() - batches_before if broker.batches else 0
    delays = seen.latencies_s
    return {
        "publications": seen.publications,
        "missing": max(seen.deliveries - len(delays), 0) + seen.unacknowledged,
        "wrong": seen.wrong,
        "cpu_us": {name: round(used_s / seen.deliveries * 1e6, 1) for name, used_s in used.items()},
        "delay_ms": {f"p{part}": round(1e3 * delays[len(delays) * part // 100], 1) for part in (50, 99) if delays},
        "batch": round(seen.publications / batches, 1) if batches else None,
    }


async def at_rate(workers: Workers, broker: RunningBroker, rate: int, seconds: float) -> BrokerResults:
    """Measure an open loop: the worker processes of `load.py` publish at a fixed rate, however the broker responds."""

    async def phase() -> Observed:
        total = max(round(rate * seconds), 1)
        workers.send("devices", (rate, total))
        unacknowledged = await workers.receive("devices", seconds + 300)
        workers.send("subscribers", total)
        latencies_s, wrong = await workers.receive("subscribers")
        return Observed(total, total, latencies_s, wrong, unacknowledged)

    return await measured(broker, workers.pids["subscribers"], phase)


async def one_at_a_time(workers: Workers, broker: RunningBroker, seconds: float) -> BrokerResults:
    """Measure a closed loop, in which the worker process of `closed_loop.py` waits for each message to arrive."""

    async def phase() -> Observed:
        workers.send("clients", seconds)
        seen: Observed = await workers.receive("clients", seconds + 300)
        return seen

    return await measured(broker, workers.pids["clients"], phase)
