"""Describes the machine, commit and Python version for a benchmark's results."""

import os
import platform
import statistics
import subprocess
import time
from pathlib import Path

PIECES = 800
"""The number of work items, of about a millisecond each, that are timed to measure scheduling jitter."""


def environment() -> dict[str, str | int | float]:
    """Describe the machine and measure its scheduling jitter. A "+" after the commit marks uncommitted changes."""
    return {
        "processor": _processor(),
        "cores": os.cpu_count() or 0,
        "python": platform.python_version(),
        "commit": _commit(),
        **pauses(),
    }


def pauses() -> dict[str, float]:
    """Measure this machine's scheduling jitter by timing a CPU-bound loop.

    The jitter is a lower bound for any measured latency. The loop runs many identical work items. `pause_max_ms` is the
    slowest item's excess over the median, and `pauses` is the total excess as a fraction of the run time. Both a
    hypervisor and other processes cause jitter.
    """
    took = []
    for _ in range(PIECES):
        begin = time.perf_counter()
        sum(number * number for number in range(15_000))
        took.append(time.perf_counter() - begin)
    median = statistics.median(took)
    beyond = sum(max(one - median, 0.0) for one in took)
    return {"pause_max_ms": round((max(took) - median) * 1e3, 1), "pauses": round(beyond / sum(took), 3)}


def _processor() -> str:
    try:
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    except OSError:
        pass
    return platform.processor() or platform.machine()


def _commit() -> str:
    here = Path(__file__).parent
    try:
        short = subprocess.run(
            ["git", "rev-parse", "--short", "HEAD"], cwd=here, capture_output=True, text=True, check=True
        ).stdout.strip()
        changed = subprocess.run(
            ["git", "status", "--porcelain", "-uno"], cwd=here, capture_output=True, text=True, check=True
        ).stdout
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return short + ("+" if changed else "")
