"""Measure the latency from a reading's acknowledgement to its Delta table and to its aggregate in PostgreSQL.

    uv run python -m bench.spark.freshness --rate 5000 --seconds 45

An edge runs the pipeline with its default settings on local Spark. The readings come from one publisher, so the number
of rows shows which of them have arrived.
"""

import argparse
import asyncio
import json
import random
import tempfile
import time
from bisect import bisect_left
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg

from actors.services.pipeline.places import table_statuses
from bench.common.brokers import command_process
from bench.common.machine_lock import run_alone
from bench.common.servers import PostgresServer
from cluster.client import Client, connect
from cluster.config import load_config

STATIONS = 1000
BATCH_S = 0.1
POLL_S = 0.25
WAIT_LIMIT_S = 120.0
_COUNT = "SELECT sum(readings) FROM kittiwake_aggregates WHERE source = 'air_1h' AND quantity = 'no2'"

Counts = list[tuple[int, float]]
"""A growing number of readings, each with the time at which it was reached."""


async def publish(client: Client, rate: int, seconds: float, first: int) -> Counts:
    step_s = max(BATCH_S, 1 / rate)
    rng, size, begun_s = random.Random(first), round(rate * step_s), time.monotonic()
    acknowledged: Counts = []
    for number in range(round(seconds / step_s)):
        await asyncio.sleep(begun_s + number * step_s - time.monotonic())
        stations = (f"s{rng.randrange(STATIONS)}" for _ in range(size))
        await client.publish_many([{"station": one, "no2": rng.random(), "temp": rng.random()} for one in stations])
        acknowledged.append((first + (number + 1) * size, time.monotonic()))
    return acknowledged


async def watch(count: Callable[[], int], seen: Counts) -> None:
    while True:
        seen.append((await asyncio.to_thread(count), time.monotonic()))
        await asyncio.sleep(POLL_S)


def latencies(acknowledged: Counts, seen: Counts) -> dict[str, float]:
    assert seen[-1][0] == acknowledged[-1][0], f"{seen[-1][0]} of {acknowledged[-1][0]} readings have arrived"
    found = sorted(seen[bisect_left(seen, (count, 0))][1] - at_s for count, at_s in acknowledged)
    shares = {"p50_s": 0.5, "p95_s": 0.95, "max_s": 1}
    return {name: round(found[round(share * (len(found) - 1))], 2) for name, share in shares.items()}


async def measure(folder: str, url: str, rate: int, seconds: float) -> dict[str, Any]:
    pipeline = {"to": "lake", "tables": {"air": {"every": ["1h", "1d"]}}, "postgres": {"url": url}}

    def in_postgres() -> int:
        with psycopg.connect(url) as connection:
            try:
                return int(connection.execute(_COUNT).fetchall()[0][0] or 0)
            except psycopg.errors.UndefinedTable:
                return 0

    async def arrival(count: int) -> None:
        async with asyncio.timeout(WAIT_LIMIT_S):
            while not all(one and one[-1][0] >= count for one in seen.values()):
                for task in filter(asyncio.Task.done, watches):
                    task.result()
                await asyncio.sleep(POLL_S)

    async with command_process("edge", folder, pipeline=pipeline) as (_, address), connect(address) as client:
        config = load_config(Path(folder, "config.yaml"))
        counters = {"table": lambda: table_statuses(config)[0].rows, "postgres": in_postgres}
        seen: dict[str, Counts] = {name: [] for name in counters}
        warm_up = (await publish(client, rate, 1, 0))[-1][0]
        watches = [asyncio.create_task(watch(count, seen[name])) for name, count in counters.items()]
        try:
            await arrival(warm_up)
            begun_s = time.monotonic()
            acknowledged = await publish(client, rate, seconds, warm_up)
            await arrival(acknowledged[-1][0])
        finally:
            for task in watches:
                task.cancel()
    achieved = round((acknowledged[-1][0] - warm_up) / max(acknowledged[-1][1] - begun_s, seconds))
    return {"readings_per_s": achieved} | {name: latencies(acknowledged, one) for name, one in seen.items()}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.spark.freshness", description=__doc__.splitlines()[0])
    parser.add_argument("--rate", type=int, default=5000, help="readings per second (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=45.0, help="length of the load (default: %(default)g)")
    chosen = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, PostgresServer() as server:
        print(json.dumps(asyncio.run(measure(folder, server.new_database(), chosen.rate, chosen.seconds)), indent=2))


if __name__ == "__main__":
    run_alone(main)
