"""Observes the broker during the overload: its memory, its status, and its growth."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

from bench.common.brokers import RunningBroker, run_command
from bench.common.process import is_actor, process_tree, rss_mb
from bench.overload.command import GROWTH, GROWTH_MB

OWN_GROWTH_S = 20.0
"""How long the cluster gets to grow by itself, but at most a third of the overload."""

Sizes = dict[int, float]
"""The RSS of each process in MB, by pid."""


def sizes_of(broker: RunningBroker, *, may_grow: bool) -> Sizes:
    """Return the sizes of the slices' processes. In a cluster that may grow, these include all of Ray's actors."""
    sizes = {}
    for pid in {*broker.pids, *(filter(is_actor, process_tree(broker.root_pid)) if may_grow else ())}:
        with contextlib.suppress(OSError):  # the process has ended
            sizes[pid] = rss_mb(pid)
    return sizes


def memory(samples: list[Sizes]) -> dict[str, Any]:
    """Compare the peaks of the two halves. The memory is level if no process that ran in both has grown much."""
    middle = (len(samples) + 1) // 2
    first, second = (
        {pid: max(sizes.get(pid, 0.0) for sizes in half) for pid in set().union(*half)}
        for half in (samples[:middle], samples[middle:])
    )
    both = first.keys() & second.keys()
    return {
        "first_half": round(sum(first.values()), 1),
        "second_half": round(sum(second.values()), 1),
        "is_level": all(second[pid] - first[pid] <= max(GROWTH * first[pid], GROWTH_MB) for pid in both),
    }


async def verdict(broker: RunningBroker, after_s: float = 0.0) -> dict[str, Any]:
    """Return the faults and warnings of `kittiwake status`, and the number of processes that run slices."""
    assert broker.status is not None
    await asyncio.sleep(after_s)
    try:
        status = await broker.status()
    except RuntimeError as error:
        return {"error": str(error)}
    texts = {key: [fault["text"] for fault in status.get(key, ())] for key in ("health", "warnings")}
    pids = {row["pid"] for row in status["members"] if "pid" in row}
    return texts | {"processes": len(pids) or 1, "lost_roles": status.get("lost", 0)}


async def ensure_growth(broker: RunningBroker, directory: str, checkout: Path, seconds: float) -> str:
    """Add a worker unless the cluster grows by itself, and return the cause of the growth."""
    if (await verdict(broker, min(OWN_GROWTH_S, seconds / 3))).get("processes", 1) > 1:
        return "automatic"
    done = await run_command(checkout, directory, "scale", "workers=2")
    return f"kittiwake scale failed: {done.stderr.strip()}" if done.returncode else "kittiwake scale"
