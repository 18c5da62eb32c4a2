"""Compare the start time and the idle cost of `kittiwake edge` and `kittiwake up`.

    uv run python -m bench.edge footprint
    uv run python -m bench.edge footprint --baseline ../older-checkout --idle 45 --window 25

Both commands run with their default settings, except for free ports, on a new data directory. One start of the edge
warms the caches. Each result is the median of the runs, followed by their range. `separate` is `kittiwake up`
with a process for each slice, as after a split. With --baseline, only `kittiwake up` of both checkouts runs, in turns.

    ready_s     from starting the command until a subscriber has received a reading
    memory_mb   the proportional set size (PSS) of all its processes, after --idle seconds; shared pages count once
    idle_cpu    the share of one core that these processes use during the last --window seconds; the kernel
                counts in steps of 10 ms, so a few percent need a window of 20 s or more
    idle_wake_ups_per_s, idle_written_mb_per_h
                how often their threads wake up in that time, and how much they write to the disk

The exit status is 1 if the edge needs more than a fifth of the time of `separate`, or a sixth of its memory.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from bench.common.brokers import command_process
from bench.common.environment import environment
from bench.common.printing import exit_status, show
from bench.common.process import cpu_s, process_tree, pss_mb, started_at, wake_ups, written_bytes
from cluster import connect
from cluster.config import LOCAL_OUTPUT

GOALS = {"ready_s": 5, "memory_mb": 6}
"""How many times less the edge should need than a cluster with a process for each slice."""
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "edge": ("edge", {}),
    "up": ("up", {}),
    "separate": ("up", {"processes": {"placement": "separate"}}),
}
CPU_S = 1.0
COUNTERS: dict[str, Callable[[int], float]] = {
    "idle_cpu": cpu_s,
    "idle_wake_ups_per_s": wake_ups,
    "idle_written_mb_per_h": lambda pid: written_bytes(pid) * 3600 / 1e6,
}
"""The counters of a process whose increase per second is reported."""


async def measure(
    command: str, idle_s: float, window_s: float = CPU_S, checkout: Path | None = None, **sections: Any
) -> dict[str, float]:
    defaults = msgspec.to_builtins(type(LOCAL_OUTPUT)())  # left out, so that each checkout uses its own
    output = {key: value for key, value in msgspec.to_builtins(LOCAL_OUTPUT).items() if value != defaults[key]}
    sections |= {"output": output, "web": {"port": 0}} if command == "up" else {}
    with tempfile.TemporaryDirectory(prefix="kittiwake-footprint-") as directory:
        began_s = time.monotonic()
        async with command_process(command, directory, checkout, **sections) as (process, url):
            async with connect(url) as client:
                subscription = await client.subscribe("exists n")
                await client.publish({"n": 1})
                await anext(subscription)
                ready_s = time.monotonic() - began_s
            window_s = min(idle_s, window_s)
            await asyncio.sleep(idle_s - window_s)
            pids = list(filter(started_at, process_tree(process.pid)))
            before = {(name, pid): read(pid) for name, read in COUNTERS.items() for pid in pids}
            await asyncio.sleep(window_s)
            pids = list(filter(started_at, process_tree(process.pid)))
            rates = {
                name: sum(read(pid) - before.get((name, pid), 0) for pid in pids) / window_s if window_s else 0
                for name, read in COUNTERS.items()
            }
            return {"ready_s": ready_s, "memory_mb": sum(map(pss_mb, pids)), **rates, "processes": len(pids)}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.edge footprint", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--runs", type=int, default=3, help="starts of each command")
    parser.add_argument("--idle", type=float, default=8.0, help="seconds until the memory is measured")
    parser.add_argument("--window", type=float, default=CPU_S, help="seconds over which the CPU time is measured")
    parser.add_argument("--alone", action="store_true", help="measure only the edge")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="compare `up` with another checkout's")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if options.runs < 1 or min(options.idle, options.window) < 0:
        parser.error("--runs must be positive, and --idle and --window must not be negative")
    if options.baseline and (options.alone or not (options.baseline / "actors").is_dir()):
        parser.error("--baseline needs a checkout of Kittiwake, and excludes --alone")
    cases = {"edge": CASES["edge"]} if options.alone else CASES
    if options.baseline:
        cases = {"up": CASES["up"], "baseline": ("up", {"checkout": options.baseline})}
    asyncio.run(measure("edge", 0))
    rounds = [
        {case: asyncio.run(measure(one, options.idle, options.window, **more)) for case, (one, more) in cases.items()}
        for _ in range(options.runs)
    ]
    results: dict[str, object] = {}
    medians = {}
    for case in cases:
        runs = [one[case] for one in rounds]
        for name in runs[0]:
            values = [round(run[name], 3) for run in runs]
            medians[case, name] = statistics.median(values)
            results[f"{case} {name}"] = {"median": medians[case, name], "range": [min(values), max(values)]}
    goals = GOALS if "edge" in cases else {}
    ratios = {(case, name): one / medians["edge", name] for (case, name), one in medians.items() if name in goals}
    for (case, name), one in ratios.items():
        if case != "edge":
            results[f"{case} / edge {name}"] = {
                "ratio": round(one, 1),
                "goal": GOALS[name] if case == "separate" else None,
            }
    show(results | {"environment": environment()}, as_json=options.json)
    return exit_status([name for name, goal in GOALS.items() if ratios.get(("separate", name), goal) < goal])
