"""Measure how fast a subscription with `since` reads stored readings, beside NATS JetStream.

    uv run python -m bench.replay
    uv run python -m bench.replay --readings 100000 --edge    # one process, without Ray

Both brokers store the same readings of 1,000 trucks on disk. One Python client then reads them from the start, decodes
what it receives, and stops at the last one. Kittiwake filters in the broker. JetStream cannot filter by value, so its
client (nats-py, an ordered consumer) receives everything, and one measurement stands for both filters.

    rows_per_s      stored readings divided by the time from subscribing to the last notification
    first_ms        the time until `subscribe` returns, which includes the cut between past and live
    bystander       the latency of another process's live readings, in turns without and during a replay

The exit status is 1 if a reading was missing, duplicated or out of order.
"""

import argparse
import asyncio
import contextlib
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from bench.common.brokers import command_process
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.measurements import quantiles_ms
from bench.common.printing import show
from bench.common.process import run
from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from bench.common.workers import Workers
from cluster import Client, connect

FILTERS = {"one_percent": "temp >= 99", "all": "exists temp"}
GOALS = {"one_percent": 5.0, "all": 0.5}
"""The minimum rate, as a multiple of JetStream's."""
BYSTANDER_GOAL = 2.0
BYSTANDER_INTERVAL_S = 0.002
QUIET_S = 1.0
CHUNK = 5000


def readings(count: int) -> Iterator[dict[str, Any]]:
    rng = random.Random(1)
    for n in range(count):
        place = {"lat": round(rng.uniform(40, 41), 5), "lon": round(rng.uniform(-4, -3), 5)}
        yield {"n": n, "truck": f"T{n % 1000}", "temp": rng.randrange(10_000) / 100, "door": n % 7 == 0} | place


def bystander(url: str, *, pipe: Any) -> None:
    """Publish and receive live readings until the parent sends a message, then reply with (send time, latency)."""

    async def work() -> list[tuple[float, float]]:
        samples: list[tuple[float, float]] = []
        async with connect(url) as client:
            subscription = await client.subscribe("exists sent")
            pipe.send(None)
            while not pipe.poll():
                await client.publish({"sent": time.monotonic()}, ack="none")
                sent_s = float((await anext(subscription)).attributes["sent"] or 0)
                samples.append((sent_s, time.monotonic() - sent_s))
                await asyncio.sleep(BYSTANDER_INTERVAL_S)
        return samples

    pipe.send(run(work()))


async def replay(client: Client, filter: str) -> tuple[list[Any], float, tuple[float, float]]:
    """Read the past. Return the readings' numbers, the seconds until `subscribe` returned, and the time window."""
    began_s, numbers = time.monotonic(), []
    subscription = await client.subscribe(filter, since="1h", before="now")
    first_s = time.monotonic() - began_s
    while notifications := await subscription.take():
        numbers += [one.attributes["n"] for one in notifications]
    return numbers, first_s, (began_s, time.monotonic())


async def kittiwake(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    sections = {"output": {"path": "output", "all": True}} | ({} if options.edge else {"web": {"enabled": False}})
    wanted = {"one_percent": [one["n"] for one in readings(options.readings) if one["temp"] >= 99]}
    wanted["all"] = list(range(options.readings))
    found: dict[str, Any] = {}
    windows: dict[str, list[tuple[float, float]]] = {"quiet": [], **{name: [] for name in FILTERS}}
    workers = Workers()
    broker = command_process("edge" if options.edge else "up", directory, **sections)
    async with broker as (_, url), connect(url) as client:
        await client.publish_many(readings(options.readings))
        await replay(client, "n < 0")  # waits for the last segment, and starts the reading process
        workers.start("bystander", bystander, url)
        try:
            await workers.receive("bystander")
            for name, filter in FILTERS.items():
                firsts, is_exact = [], True
                for _ in range(options.runs):
                    began_s = time.monotonic()
                    await asyncio.sleep(QUIET_S)
                    windows["quiet"].append((began_s, time.monotonic()))
                    numbers, first_s, window = await replay(client, filter)
                    windows[name].append(window)
                    firsts.append(round(1e3 * first_s))
                    is_exact &= numbers == wanted[name]
                rates = sorted(round(options.readings / (end - begin)) for begin, end in windows[name])
                median = statistics.median_low(rates)
                found[name] = {"rows_per_s": median, "runs": rates, "first_ms": firsts, "is_exact": is_exact}
            workers.send("bystander", None)
            sent, latency = np.array(await workers.receive("bystander")).T
        finally:
            await asyncio.to_thread(workers.close)
    found["bystander_ms"] = {
        name: quantiles_ms(np.concatenate([latency[(sent >= begin) & (sent < end)] for begin, end in spans]))
        for name, spans in windows.items()
    }
    size = sum(path.stat().st_size for path in Path(directory).glob("output/date=*/*.parquet"))
    return found | {"disk_bytes_per_row": round(size / options.readings, 1)}


async def jetstream(count: int, directory: str) -> dict[str, Any]:
    import nats

    port = unused_port()
    with serving([find_program("nats-server"), "-a", LOOPBACK, "-p", port, "-js", "-sd", directory], (LOOPBACK, port)):
        async with await nats.connect(f"nats://{LOOPBACK}:{port}") as connection:
            context = connection.jetstream(timeout=30)
            await context.add_stream(name="readings", subjects=["readings"])
            for one in readings(count):
                # Waiting for an acknowledgement now and then keeps the server from dropping what it has not stored.
                waits = one["n"] % CHUNK == 0 or one["n"] == count - 1
                await (context if waits else connection).publish("readings", msgspec.msgpack.encode(one))
            numbers, done, decode = [], asyncio.Event(), msgspec.msgpack.Decoder().decode

            async def read(message: Any) -> None:
                one = decode(message.data)
                if one["temp"] >= 99:
                    numbers.append(one["n"])
                if one["n"] == count - 1:
                    done.set()

            began_s = time.monotonic()
            await context.subscribe("readings", cb=read, ordered_consumer=True)
            await asyncio.wait_for(done.wait(), 60 + count / 10_000)
            rate = round(count / (time.monotonic() - began_s))
    return {"rows_per_s": rate, "is_exact": numbers == [one["n"] for one in readings(count) if one["temp"] >= 99]}


async def measure(options: argparse.Namespace) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="kittiwake-replay-") as directory:
        found = await kittiwake(options, tempfile.mkdtemp(dir=directory))
        found["jetstream"] = peer = await jetstream(options.readings, tempfile.mkdtemp(dir=directory))
    quiet_ms = found["bystander_ms"]["quiet"]["p99"]
    for name, goal in GOALS.items():
        ratio = round(found[name]["rows_per_s"] / peer["rows_per_s"], 2)
        found[f"{name}_times_jetstream"] = {"ratio": ratio, "goal_at_least": goal}
        ratio = round((found["bystander_ms"][name]["p99"] or 0) / quiet_ms, 2)
        found[f"{name}_bystander_p99"] = {"ratio": ratio, "goal_at_most": BYSTANDER_GOAL}
    return found


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.replay", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--readings", type=int, default=1_000_000, help="number of stored readings")
    parser.add_argument("--runs", type=int, default=3, help="replays with each filter")
    parser.add_argument("--edge", action="store_true", help="measure `kittiwake edge` instead of a cluster")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.readings, options.runs) <= 0:
        raise SystemExit("bench.replay: every number must be positive")
    with contextlib.redirect_stdout(sys.stderr):
        found = run(measure(options))
    show({"readings": options.readings, **found, "environment": environment()}, as_json=options.json)
    return 0 if all(found[name]["is_exact"] for name in FILTERS) else 1


if __name__ == "__main__":
    sys.exit(run_alone(main))
