"""Reads the CPU time, syncs, written bytes and wake-ups of processes."""

import contextlib
import os
import resource
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

from bench.common.process import process_tree, processor_s, pss_mb, wake_ups, written_bytes

SYNC_COUNTS = "SYNC_COUNTS"
"""The environment variable with the folder in which `syncs.c` counts."""

type Counters = dict[int, Counter[str]]
"""The totals of each process, by pid."""


@contextlib.contextmanager
def counting_syncs(folder: Path) -> Iterator[dict[str, str]]:
    """Build `syncs.c` in a folder, and yield the environment variables with which a process counts its syncs."""
    library, source = folder / "syncs.so", Path(__file__).with_name("syncs.c")
    try:
        subprocess.run(["cc", "-std=gnu23", "-O2", "-shared", "-fPIC", source, "-o", library], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(f"bench.wide: counting syncs needs Linux and a compiler for C23: {error}") from None
    # In memory, or the counting itself would add to the written bytes.
    with tempfile.TemporaryDirectory(prefix="kittiwake-syncs-", dir="/dev/shm") as counts:
        yield {"LD_PRELOAD": str(library), SYNC_COUNTS: counts}


def _syncs(pid: int) -> int:
    try:
        return Path(os.environ[SYNC_COUNTS], str(pid)).stat().st_size
    except FileNotFoundError:
        return 0


def descendants(roots: Iterable[int]) -> list[int]:
    return [pid for root in roots for pid in process_tree(root)]


def read_counters(pids: Iterable[int]) -> Counters:
    found = {}
    for pid in pids:
        with contextlib.suppress(OSError):  # the process has exited
            found[pid] = Counter(
                cpu_us=round(processor_s(pid) * 1e6),
                syncs=_syncs(pid),
                written_bytes=written_bytes(pid),
                wake_ups=wake_ups(pid),
            )
    return found


def increase(before: Counters, after: Counters) -> Counters:
    """Return what each process has used between two readings, also if it has started in between."""
    return {pid: totals - before.get(pid, Counter()) for pid, totals in after.items()}


def client_cpu_us() -> int:
    """Return the CPU time of this process, and of the commands that it has run."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round((time.process_time() + children.ru_utime + children.ru_stime) * 1e6)


def memory_mb(pids: Iterable[int]) -> float:
    total = 0.0
    for pid in pids:
        with contextlib.suppress(OSError, IndexError):  # the process has exited
            total += pss_mb(pid)
    return total
