"""Measure the CPU cost of matched output in an exit point, and the latency of ack="stored".

    uv run python -m bench.spark.exit_point --rate 5000 --seconds 8 --stored-rate 1000 --stored-s 8

Runs a cluster in which every publication matches, first with output off and then on, and prints one JSON object:

    exit_point_cpu_share  the exit point's CPU load at --rate, in cores
    rates                 the achieved publications per second
    writer_cpu_share      the difference between the two CPU loads
    stored_ack_ms         latency from the scheduled send to the acknowledgement, at --stored-rate
    rows, lost, doubled   publications, and those that are missing or duplicated in the output
"""

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from bench.common.load import SEPARATE
from bench.common.process import cpu_s, run, wait_until
from cluster import Client, connect
from cluster.config import ClientPort, Config, OutputSettings
from cluster.output.reader import open_log
from cluster.readings.generator import CityGenerator

TICK_S = 0.01
DISTINCT = 5000


def readings() -> Iterator[dict[str, Any]]:
    made = list(CityGenerator(DISTINCT, seed=1))
    while True:
        yield from made


async def paced(rate: float, seconds: float, given: Iterator[dict[str, Any]]) -> AsyncIterator[dict[str, Any]]:
    """Yield `rate` readings per second, in bursts every 10 ms."""
    begin, number = time.monotonic(), 0
    while number < rate * seconds:
        due = min(int((time.monotonic() - begin) * rate) + 1, int(rate * seconds))
        for _ in range(number, due):
            yield next(given)
        number = max(number, due)
        await asyncio.sleep(TICK_S)


async def stored_delays(client: Client, rate: float, seconds: float, given: Iterator[dict[str, Any]]) -> list[float]:
    """Publish single readings at a fixed rate with ack="stored", and return their latencies in seconds."""
    delays: list[float] = []

    async def one(due: float, reading: dict[str, Any]) -> None:
        await client.publish(reading, ack="stored")
        delays.append(time.monotonic() - due)

    begin = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number in range(int(rate * seconds)):
            await wait_until(due := begin + number / rate)
            tasks.create_task(one(due, next(given)))
            await asyncio.sleep(0)
    return delays


async def consume(notifications: Any) -> None:
    async for _ in notifications:
        pass


async def measure(options: argparse.Namespace, directory: Path, output: bool) -> dict[str, Any]:
    from actors.launch import launch

    settings = OutputSettings(path=str(directory / "output")) if output else OutputSettings()
    config = Config(
        name="bench",
        data_directory=str(directory / "data"),
        client_port=ClientPort(port=0),
        processes=SEPARATE,
        output=settings,
    )
    found: dict[str, Any] = {}
    async with launch(config, fresh=True) as broker, contextlib.AsyncExitStack() as stack:
        listener = await stack.enter_async_context(connect(broker.endpoints[0], client_id="listener"))
        consumer = asyncio.create_task(consume(await listener.subscribe("exists quantity")))
        publisher = await stack.enter_async_context(connect(broker.endpoints[0], client_id="publisher"))
        (pid,) = (row["pid"] for row in (await broker.status())["members"] if row["layer"] == "exit_point")
        given = readings()
        published = await publisher.publish_many(paced(options.rate, options.warm_up_s, given))
        begin, used = time.monotonic(), cpu_s(pid)
        published += await publisher.publish_many(paced(options.rate, options.seconds, given))
        wall = time.monotonic() - begin
        found["share"] = round((cpu_s(pid) - used) / wall, 4)
        found["rate"] = round(options.rate * options.seconds / wall)
        if output:
            delays = await stored_delays(publisher, options.stored_rate, options.stored_s, given)
            published += len(delays)
            found["stored"] = delays
        found["published"] = published
        consumer.cancel()
    return found


def counts(folder: Path, published: int) -> dict[str, int]:
    """Count the lost and duplicated rows in the output of a single publisher."""
    log = open_log(folder)
    parts = [
        table.column("sequence").to_numpy()
        for slot, there in log.slots().items()
        for table in log.rows(slot, there.first, there.next, ["sequence"])
    ]
    sequences = np.concatenate(parts) if parts else np.zeros(0, np.int64)
    distinct = len(np.unique(sequences))
    return {"rows": published, "lost": published - distinct, "doubled": len(sequences) - distinct}


def measured(options: argparse.Namespace) -> dict[str, Any]:
    """Measure with output off and on, and combine the results."""
    with tempfile.TemporaryDirectory(dir=options.folder, prefix="kittiwake-bench-") as folder:
        off = run(measure(options, Path(folder, "off"), False))
        on = run(measure(options, Path(folder, "on"), True))
        counted = counts(Path(folder, "on", "output"), on["published"])
    stored = 1000 * np.array(on["stored"])
    return {
        "exit_point_cpu_share": {"off": off["share"], "on": on["share"]},
        "rates": {"off": off["rate"], "on": on["rate"]},
        "writer_cpu_share": round(on["share"] - off["share"], 4),
        "stored_ack_ms": {
            "p50": round(float(np.percentile(stored, 50)), 1),
            "p99": round(float(np.percentile(stored, 99)), 1),
            "max": round(float(stored.max()), 1),
        },
        **counted,
    }


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="python -m bench.spark.exit_point",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    made.add_argument("--rate", type=float, default=5000.0, help="publications per second")
    made.add_argument("--seconds", type=float, default=8.0)
    made.add_argument("--warm-up-s", type=float, default=2.0)
    made.add_argument("--stored-rate", type=float, default=1000.0)
    made.add_argument("--stored-s", type=float, default=8.0)
    made.add_argument("--folder", type=Path, default=None, help="output directory (default: a temporary one)")
    return made


def main(arguments: list[str] | None = None) -> int:
    found = measured(parser().parse_args(arguments))
    print(json.dumps(found), flush=True)
    return 1 if found["lost"] or found["doubled"] else 0


if __name__ == "__main__":
    sys.exit(main())
