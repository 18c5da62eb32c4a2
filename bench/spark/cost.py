"""Measure what the pipeline costs at one reading a second, and when it loads a backlog.

    uv run python -m bench.spark.cost small bulk --baseline ../earlier-checkout

`small` runs an edge of each checkout at the same time, with the default settings. It reports the CPU load of all its
processes, including the JVM, and the latency from a reading's acknowledgement to the table.
`bulk` loads one log with each checkout in turn: first in a new JVM, and then repeatedly without and with aggregates.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from deltalake import DeltaTable

from bench.common.brokers import command_process, inside, is_checkout
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.process import process_tree, pss_mb, tree_cpu_s
from bench.spark.freshness import POLL_S, WAIT_LIMIT_S, Counts, latencies, publish, watch
from bench.spark.tables import append
from cluster.client import connect
from cluster.output.schema import DAY_US


async def small(checkout: Path, folder: Path, options: argparse.Namespace) -> dict[str, float]:
    path, seen = folder / "lake" / "readings", Counts()
    counts = {"": 0}

    def rows() -> int:
        latest = max((one.name for one in path.glob("_delta_log/*.json")), default="")
        if latest not in counts:  # opening the table for every poll would compete with the pipelines
            counts[latest] = DeltaTable(path).count()
        return counts[latest]

    folder.mkdir()
    pipeline = {"to": "lake", "tables": {"readings": {"every": options.every}}}
    async with (
        command_process("edge", str(folder), checkout, pipeline=pipeline) as (edge, url),
        connect(url) as client,
        asyncio.TaskGroup() as tasks,
    ):
        watching = tasks.create_task(watch(rows, seen))
        warm_up = (await publish(client, 1, options.warm_up_s, 0))[-1][0]
        begun_s, before_s = time.monotonic(), tree_cpu_s(edge.pid)
        acknowledged = await publish(client, 1, options.seconds, warm_up)
        cores = (tree_cpu_s(edge.pid) - before_s) / (time.monotonic() - begun_s)
        async with asyncio.timeout(WAIT_LIMIT_S):
            while not seen or seen[-1][0] < acknowledged[-1][0]:
                await asyncio.sleep(POLL_S)
        watching.cancel()
        memory_mb = sum(map(pss_mb, process_tree(edge.pid)[:3]))  # the edge, the pipeline and the JVM
    costs = {"cores": round(cores, 3), "start_cpu_s": round(before_s, 1), "memory_mb": round(memory_mb)}
    return costs | latencies(acknowledged, seen)


def bulk(checkout: Path, log: Path, options: argparse.Namespace) -> dict[str, Any]:
    words = [sys.executable, "-P", checkout.resolve() / "bench/spark/bulk.py", log, options.rows, options.repeats]
    printed = subprocess.check_output(list(map(str, words)), **inside(checkout))
    found: dict[str, Any] = {}
    for name, runs in json.loads(printed.splitlines()[-1]).items():
        for unit, values in zip(("s", "cpu_s"), zip(*runs, strict=True), strict=True):
            found[f"{name}_{unit}"] = round(statistics.median(values), 2)
            if len(values) > 1:
                found[f"{name}_{unit}_range"] = f"{min(values):.2f} to {max(values):.2f}"
    return found


async def measure(work: Path, options: argparse.Namespace) -> dict[str, Any]:
    sides = {"ours": Path(__file__).parents[2]} | ({"baseline": options.baseline} if options.baseline else {})
    found: dict[str, Any] = {}
    if "small" in options.parts:
        results = await asyncio.gather(*(small(one, work / name, options) for name, one in sides.items()))
        found["small"] = dict(zip(sides, results, strict=True))
    if "bulk" in options.parts:
        append(work / "log", options.rows, DAY_US // options.rows)
        found["bulk"] = {name: bulk(one, work / "log", options) for name, one in sides.items()}
    for part in found.values() if options.baseline else ():
        numbers = {name: one for name, one in part["baseline"].items() if one and not isinstance(one, str)}
        part["ratio"] = {name: round(part["ours"][name] / one, 2) for name, one in numbers.items()}
    return found


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.spark.cost", description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("parts", nargs="+", choices=("small", "bulk"))
    add("--baseline", type=Path, metavar="DIR", help="another checkout to measure in the same run")
    add("--warm-up-s", type=int, default=180, help="small: length of the unmeasured load (default: %(default)s)")
    add("--seconds", type=int, default=90, help="small: length of the measured load (default: %(default)s)")
    add("--every", nargs="+", default=[], metavar="PERIOD", help="small: the table's aggregates (default: none)")
    add("--rows", type=int, default=1_000_000, help="bulk: readings in the log (default: %(default)s)")
    add("--repeats", type=int, default=3, help="bulk: runs after the first (default: %(default)s)")
    options = parser.parse_args(arguments)
    if options.baseline and not is_checkout(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    with tempfile.TemporaryDirectory() as work:
        print(json.dumps(asyncio.run(measure(Path(work), options)) | {"environment": environment()}, indent=2))


if __name__ == "__main__":
    run_alone(main)
