"""Measure a normal client's latency and the broker's memory use while hostile clients attack.

    uv run python -m bench.hostile --seconds 60 --json

Starts the cluster of configs/local.yaml without matched output, whose segment merges would distort the memory results.
A victim publishes to one subscriber at a fixed rate, and a new client logs in twice per second. The attacks run in
sequence from a low-priority process, each after a quiet period of the same length.

`p99_ratio` compares the victim's latency during an attack with the quiet period before it. `rss_growth_mb` is a
process's peak memory growth during an attack. `cheap` summarises the attacks that cost an attacker almost nothing. The
exit status is 1 if any of the victim's notifications was lost, duplicated or out of order.
"""

import argparse
import asyncio
import gc
import json
import multiprocessing as mp
import os
import random
import tempfile
import time
from array import array
from collections.abc import Iterable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from actors.broker.process.priority import give_way
from bench.common.environment import environment
from bench.common.load import PATIENT
from bench.common.process import rss_mb, run, slice_pids, wait_until
from bench.hostile.attacks import ATTACKS, Attack
from cluster import connect
from cluster.errors import KittiwakeError

QUIET_S = 10.0
"""Missing notifications count as lost once none has arrived for this long."""
WARM_UP_S = 2.0
SETTLE_S = 0.5
"""Time added to each attack, so that the broker's cleanup is not counted in the next quiet period."""
CHEAP = ("random bytes", "cut and closed", "cut and held", "100 MB first frame")
SAMPLE_S = 0.1
LOGIN_INTERVAL_S = 0.5
NICE = 10


async def _publish(url: str, rate: float, pipe: Connection) -> None:
    """Publish at a fixed rate until a message arrives on the pipe."""
    async with connect(url, client_id="victim-publisher") as client:
        due_times = array("d")
        gc.freeze()
        begin = time.monotonic()
        while not pipe.poll():
            due = begin + len(due_times) / rate
            await wait_until(due)
            await client.publish({"victim": len(due_times), "no2": 45.0, "station": "Plaza de España"}, ack="none")
            due_times.append(due)
            await asyncio.sleep(0)
        while client.unacknowledged:
            await asyncio.sleep(0.001)
        pipe.send((due_times.tobytes(), client.reconnections))


def publisher(url: str, rate: float, pipe: Connection) -> None:
    run(_publish(url, rate, pipe))


async def _subscribe(url: str, pipe: Connection) -> None:
    async with connect(url, client_id="victim-subscriber") as client:
        subscription = await client.subscribe("victim >= 0")
        numbers, times = array("q"), array("d")
        gc.freeze()

        async def read() -> None:
            async for notification in subscription:
                now = time.monotonic()
                if notification.publisher == "victim-publisher":
                    numbers.append(int(notification.attributes["victim"] or 0))
                    times.append(now)

        reading = asyncio.create_task(read())
        pipe.send(None)
        wanted: int = await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
        while len(numbers) < wanted and (not times or time.monotonic() - times[-1] < QUIET_S):
            await asyncio.sleep(0.02)
        await asyncio.sleep(0.2)  # wait for possible duplicates
        reading.cancel()
        pipe.send((numbers.tobytes(), times.tobytes(), sum(client.dropped.values()), client.reconnections))


def subscriber(url: str, pipe: Connection) -> None:
    run(_subscribe(url, pipe))


async def _attack(
    address: tuple[str, int], names: list[str], seconds: float, scale: float, seed: int, pipe: Connection
) -> None:
    total = sum(ATTACKS[name][0] for name in names)
    pipe.send(None)
    await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    for name in names:
        weight, work = ATTACKS[name]
        share = seconds * weight / total
        attack = Attack(*address, random.Random(f"{seed} {name}"), share, scale)
        calm = time.monotonic()
        await asyncio.sleep(share)
        begin = time.monotonic()
        await work(attack)
        await asyncio.sleep(SETTLE_S)
        pipe.send((name, calm, begin, time.monotonic(), attack.tally))
    pipe.send(None)


def attacker(
    address: tuple[str, int], names: list[str], seconds: float, scale: float, seed: int, pipe: Connection
) -> None:
    """Run the attacks in a low-priority process."""
    os.nice(NICE)
    give_way()
    run(_attack(address, names, seconds, scale, seed, pipe))


class Sampler:
    """Samples the broker processes' resident memory. Each row is (time, megabytes by process)."""

    def __init__(self, pids: dict[str, int]) -> None:
        self.pids = pids
        self.rows: list[tuple[float, dict[str, float]]] = []

    async def run(self) -> None:
        while True:
            self.rows.append((time.monotonic(), {name: rss_mb(pid) for name, pid in self.pids.items()}))
            await asyncio.sleep(SAMPLE_S)

    def growth(self, begin: float, end: float) -> dict[str, float]:
        """Return each broker process's peak memory in the interval minus its memory at the start."""
        base = [sizes for when, sizes in self.rows if when <= begin][-1]
        seen = [sizes for when, sizes in self.rows if begin <= when <= end] or [base]
        return {name: round(max(sizes[name] for sizes in seen) - base[name], 2) for name in self.pids}


class LoginProbe:
    """Repeatedly measures how long a new client takes to log in and subscribe."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.times_ms: list[tuple[float, float]] = []
        self.failures: list[str] = []

    async def run(self) -> None:
        for number in range(1 << 30):
            begin = time.monotonic()
            try:
                async with connect(self._url, client_id=f"knock-{number}") as client:
                    await client.subscribe("knock > 0")
                    self.times_ms.append((begin, (time.monotonic() - begin) * 1e3))
            except KittiwakeError as error:
                self.failures.append(str(error))
            await asyncio.sleep(LOGIN_INTERVAL_S)


def quantiles(delays_ms: NDArray[np.float64] | list[float]) -> dict[str, float | None]:
    if not len(delays_ms):
        return {"p50": None, "p99": None, "max": None}
    return {name: round(float(np.quantile(delays_ms, q)), 3) for name, q in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))}


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    import msgspec

    from actors.launch import launch
    from cluster.config import OutputSettings, ProcessSettings, load_config

    config = load_config(Path(__file__).parents[2] / "configs" / "local.yaml")
    config = msgspec.structs.replace(
        config,
        name="hostile",
        data_directory=directory,
        client_port=msgspec.structs.replace(config.client_port, port=0),
        timing=PATIENT,
        output=OutputSettings(),
        processes=ProcessSettings(placement=options.placement),
    )
    names = options.attacks.split(",") if options.attacks else list(ATTACKS)
    loads_before = os.getloadavg()
    context = mp.get_context("spawn")
    loop = asyncio.get_running_loop()

    async def receive(pipe: Connection) -> Any:
        return await loop.run_in_executor(None, pipe.recv)

    async with launch(config, fresh=True) as broker:
        url = broker.endpoints[0]
        host, _, port = url.removeprefix("kittiwake://").rpartition(":")
        reader_pipe, theirs = context.Pipe()
        reader = context.Process(target=subscriber, args=(url, theirs), daemon=True)
        reader.start()
        await receive(reader_pipe)
        writer_pipe, theirs = context.Pipe()
        writer = context.Process(target=publisher, args=(url, options.rate, theirs), daemon=True)
        writer.start()
        attack_pipe, theirs = context.Pipe()
        args = ((host, int(port)), names, options.seconds / 2, options.scale, options.seed, theirs)
        enemy = context.Process(target=attacker, args=args, daemon=True)
        enemy.start()
        theirs.close()  # so that the pipe ends if that process fails
        await receive(attack_pipe)  # exclude the process's startup from the measurement
        await asyncio.sleep(WARM_UP_S)
        sampler = Sampler(slice_pids(await broker.status()))
        probe = LoginProbe(url)
        helpers = [asyncio.create_task(sampler.run()), asyncio.create_task(probe.run())]
        attack_pipe.send(None)
        windows: list[tuple[str, float, float, float, Any]] = []
        while (row := await receive(attack_pipe)) is not None:
            windows.append(row)
        await asyncio.sleep(SETTLE_S)
        for helper in helpers:
            helper.cancel()
        status = await broker.status()
        writer_pipe.send(None)
        due_bytes, writer_reconnections = await receive(writer_pipe)
        due = np.frombuffer(due_bytes, np.float64)
        reader_pipe.send(len(due))
        number_bytes, time_bytes, dropped, reader_reconnections = await receive(reader_pipe)
        for process in (writer, reader, enemy):
            process.join(10)
    numbers = np.frombuffer(number_bytes, np.int64)
    arrivals = np.frombuffer(time_bytes, np.float64)
    sent = due[numbers]
    delays = (arrivals - sent) * 1e3

    def between(*spans: tuple[float, float]) -> dict[str, float | None]:
        chosen = np.zeros(len(sent), np.bool_)
        for begin, end in spans:
            chosen |= (sent >= begin) & (sent < end)
        return quantiles(delays[chosen])

    def login_latency(*spans: tuple[float, float]) -> dict[str, float | None]:
        return quantiles([took for when, took in probe.times_ms if any(begin <= when < end for begin, end in spans)])

    calm = [(quiet, begin) for _, quiet, begin, _, _ in windows]
    hostile = {name: (begin, end) for name, _, begin, end, _ in windows}
    before, during = between(*calm), between(*hostile.values())
    named = [hostile[name] for name in CHEAP if name in hostile]
    cheap, before_cheap = (
        between(*spans)["p99"]
        for spans in (named, [(quiet, begin) for name, quiet, begin, *_ in windows if name in CHEAP])
    )
    attacks = {
        name: {
            "seconds": round(end - begin, 1),
            "connections": sum(tally.ends.values()),
            "ends": dict(tally.ends.most_common()),
            "rejected_publications": tally.rejected,
            "refused_requests": dict(tally.refused),
            "sent_mb": round(tally.sent_bytes / 1e6, 1),
            "rss_growth_mb": sampler.growth(begin, end),
            "victim_before_ms": (quietly := between((quiet, begin))),
            "victim_ms": (attacked := between((begin, end))),
            "p99_ratio": _ratio(attacked["p99"], quietly["p99"]),
        }
        for name, quiet, begin, end, tally in windows
    }
    return {
        "rate": options.rate,
        "seconds": options.seconds,
        "scale": options.scale,
        "published": len(due),
        "p50_before_ms": before["p50"],
        "p50_during_ms": during["p50"],
        "p99_before_ms": before["p99"],
        "p99_during_ms": during["p99"],
        "p99_ratio": _ratio(during["p99"], before["p99"]),
        "max_before_ms": before["max"],
        "max_during_ms": during["max"],
        "lost": len(np.setdiff1d(np.arange(len(due)), numbers)),
        "doubled": len(numbers) - len(np.unique(numbers)),
        "out_of_order": int((np.diff(numbers) < 0).sum()),
        "dropped": dropped,
        "victim_reconnections": writer_reconnections + reader_reconnections,
        "login_ms": {"before": login_latency(*calm), "during": login_latency(*hostile.values())},
        "logins_failed": len(probe.failures),
        "cheap": {
            "p99_before_ms": before_cheap,
            "p99_ms": cheap,
            "p99_ratio": _ratio(cheap, before_cheap),
            "rss_growth_mb": max(
                [0.0, *(size for begin, end in named for size in sampler.growth(begin, end).values())]
            ),
        },
        "rss_growth_mb": sampler.growth(windows[0][2], windows[-1][3]),
        "rss_mb": {name: round(size, 1) for name, size in sampler.rows[-1][1].items()},
        "lost_roles": status["lost"],
        "attacks": attacks,
        "load_average": [round(load, 2) for load in loads_before],
        "environment": environment(),
    }


def _ratio(during: float | None, before: float | None) -> float | None:
    return round(during / before, 2) if during and before else None


def table(results: dict[str, Any]) -> Iterable[str]:
    yield f"{'attack':20} {'connections':>11}  {'p99 ms before, in it':>20}  {'RSS growth, MB':28}  how they ended"
    for name, row in results["attacks"].items():
        role, growth = max(row["rss_growth_mb"].items(), key=lambda item: item[1])
        ends = ", ".join(f"{end} {count:,}" for end, count in row["ends"].items())
        victim = f"{row['victim_before_ms']['p99']} {row['victim_ms']['p99']}"
        yield f"{name:20} {row['connections']:11,}  {victim:>20}  {f'{growth:.1f} ({role})':28}  {ends}"
    yield ""
    for key, value in results.items():
        if key != "attacks":
            yield f"{key:22} {value}"


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.hostile", description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=60.0, help="total duration, half of it under attack")
    parser.add_argument("--rate", type=float, default=500.0, help="the victim's publications per second")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplier for the number of connections")
    parser.add_argument("--attacks", default="", help=f"comma-separated subset of: {', '.join(ATTACKS)}")
    parser.add_argument("--placement", choices=("shared", "separate"), default="shared", help="processes.placement")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="kittiwake-hostile-") as directory:
        results = asyncio.run(measure(options, directory))
    if options.json:
        print(json.dumps(results))
    else:
        print("\n".join(table(results)))
    return 1 if results["lost"] or results["doubled"] or results["out_of_order"] else 0
