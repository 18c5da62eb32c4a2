"""Measure a durable worker group beside a NATS JetStream pull consumer, each with four worker processes.

    uv run python -m bench.groups --json

    backlog   the workers drain readings that were published while they paused
    live      one client publishes as fast as it can while they read

Both servers have their default settings and store on the local disk. Each worker decodes and acknowledges every
reading. The exit status is 1 if a reading is lost or repeated, or if the group delivers a key out of order.
"""

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from multiprocessing.connection import Connection
from typing import Any

import nats
from msgspec.msgpack import decode, encode
from nats.js.api import ConsumerConfig

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from bench.common.workers import Workers
from cluster import connect
from cluster.config import ClientPort, Config, Metrics

WORKERS, TRUCKS, FETCH = 4, 1000, 500
LOADS = ("backlog", "live")
Handler = Callable[[dict[str, Any]], None]


@contextlib.asynccontextmanager
async def member(url: str, handle: Handler) -> AsyncIterator[Any]:
    async def read() -> None:
        async for one in stream:
            handle(one.attributes)

    async with connect(url) as client, client.subscribe("exists n", group="bench", per="truck", durable=True) as stream:
        yield read


@contextlib.asynccontextmanager
async def puller(url: str, handle: Handler) -> AsyncIterator[Any]:
    async def read() -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                for one in await subscription.fetch(FETCH, timeout=0.1):
                    handle(decode(one.data))
                    await one.ack()

    async with await nats.connect(url) as connection:
        subscription = await connection.jetstream().pull_subscribe_bind("bench", "readings")
        yield read


def work(url: str, counts: Any, place: int, pipe: Connection) -> None:
    """Read between each two messages on the pipe, and reply with the readings' numbers."""
    seen: list[int] = []

    def handle(reading: dict[str, Any]) -> None:
        seen.append(reading["n"])
        counts[place] += 1

    async def run() -> None:
        async with (puller if url.startswith("nats") else member)(url, handle) as read:
            pipe.send(None)
            while await asyncio.to_thread(pipe.recv):
                task = asyncio.create_task(read())
                await asyncio.to_thread(pipe.recv)
                while task.cancel():  # nats.py can swallow a cancellation
                    await asyncio.sleep(0.2)  # also lets its last pull request expire
                pipe.send(seen)
                seen.clear()

    asyncio.run(run())


def readings(count: int) -> Iterator[dict[str, Any]]:
    return ({"n": n, "truck": f"T{n % TRUCKS}", "temp": 4.5, "lat": 40.42, "lon": -3.7} for n in range(count))


async def publish(url: str, count: int) -> None:
    if url.startswith("nats"):
        async with await nats.connect(url) as connection:
            context = connection.jetstream(timeout=30)
            for one in readings(count):
                await context.publish_async("readings", encode(one))
            await context.publish_async_completed()
    else:
        async with connect(url) as client:
            await client.publish_many(readings(count))


async def trial(workers: Workers, url: str, counts: Any, load: str, count: int) -> tuple[float, bool]:
    """Return the readings per second of one run, and whether they arrived correctly."""
    names, target = [f"{url} {place}" for place in range(WORKERS)], sum(counts) + count
    async with asyncio.timeout(120):
        if load == "backlog":
            await publish(url, count)
        began = time.perf_counter()
        for name in names:
            workers.send(name, True)
        if load == "live":
            await publish(url, count)
        while sum(counts) < target:
            await asyncio.sleep(0.005)
    rate = count / (time.perf_counter() - began)
    for name in names:
        workers.send(name, True)
    seen = [n for name in names for n in await workers.receive(name)]
    if url.startswith("nats"):  # a pull consumer keeps no order among its workers
        seen.sort()
    return rate, sorted(seen, key=lambda n: n % TRUCKS) == sorted(range(count), key=lambda n: n % TRUCKS)


async def compare(folder: str, count: int, runs: int) -> dict[str, Any]:
    from actors.launch import launch

    config = Config(name="bench", data_directory=folder, client_port=ClientPort(port=0), metrics=Metrics(port=0))
    command = [find_program("nats-server"), "-a", LOOPBACK, "-p", port := unused_port(), "-js", "-sd", f"{folder}/js"]
    async with launch(config, fresh=True) as broker:
        with serving(command, (LOOPBACK, port)), contextlib.closing(Workers()) as workers:
            urls = {"kittiwake": broker.endpoints[0], "jetstream": f"nats://{LOOPBACK}:{port}"}
            async with await nats.connect(urls["jetstream"]) as connection:
                await connection.jetstream().add_stream(name="readings", subjects=["readings"])
                consumer = ConsumerConfig(durable_name="bench", max_ack_pending=WORKERS * 4096)  # the SDK's windows
                await connection.jetstream().add_consumer("readings", consumer)
            counts = workers.context.RawArray("q", WORKERS)
            for url in urls.values():
                for place in range(WORKERS):
                    workers.start(f"{url} {place}", work, url, counts, place)
                    await workers.receive(f"{url} {place}")
                await trial(workers, url, counts, "live", count // 10)  # warms up
            rates: dict[str, list[int]] = {f"{load}_{case}": [] for load in LOADS for case in urls}
            wrong = 0
            for name in [*rates] * runs:
                load, case = name.split("_")
                rate, is_right = await trial(workers, urls[case], counts, load, count)
                rates[name].append(round(rate))
                wrong += not is_right
            for name in workers.pids:
                workers.send(name, False)
    rows = {name: {"per_second": statistics.median(one), "range": [min(one), max(one)]} for name, one in rates.items()}
    return {**rows, "wrong_runs": wrong}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.groups", description=__doc__.partition("\n")[0])
    parser.add_argument("--readings", type=int, default=80_000, help="in each run; more can block a paused group")
    parser.add_argument("--runs", type=int, default=5, help="runs of each load on each server")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="kittiwake-bench-") as folder:
        results = asyncio.run(compare(folder, options.readings, options.runs))
    show(results | {"environment": environment()}, as_json=options.json)
    return int(results["wrong_runs"] > 0)


if __name__ == "__main__":
    sys.exit(run_alone(main))
