"""What this process and its node use: memory, and how busy the node is, whoever keeps it busy: slices, clients, Ray, or
somebody else."""

from __future__ import annotations

import os
import resource
import sys
from pathlib import Path
from typing import Final

STAT: Final = Path("/proc/stat")
SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")

BUSY: Final = (0, 1, 2, 5, 6, 7)
"""Fields of a core's line that count, of proc_stat(5): user, nice, system, irq, softirq, steal (what a hypervisor has
taken is not there for slices); not idle and iowait. The guests' are within user and nice."""
COUNTED: Final = 8
"""Fields that together are all of the core's time."""


def available_cores() -> int:
    """Return how many cores this process may run on."""
    mine = _mine()
    return (os.cpu_count() or 1) if mine is None else len(mine)


def busy_cores(path: Path = STAT) -> tuple[int, int] | None:
    """Return for how long the cores that this process may run on have been busy, and how many they are.

    Shape:  microseconds of all of them together since the node was started, to take differences of; and a number.
            None if it is not known: not on Linux, and where the kernel does not say it of just these cores.
    Cost:   some 100 us, once a metrics interval.
    """
    mine = _mine()
    if mine is None:
        return None
    found = busy = total = 0
    try:
        with path.open("rb") as file:
            for line in file:
                name, *fields = line.split()
                if not name.startswith(b"cpu"):
                    break  # the cores' lines come first; the long ones about interrupts need not be read
                if name == b"cpu" or int(name[3:]) not in mine:
                    continue
                ticks = [int(field) for field in fields[:COUNTED]]
                found += 1
                busy += sum(ticks[place] for place in BUSY)
                total += sum(ticks)
    except (OSError, ValueError, IndexError):
        return None
    if found != len(mine) or not total:  # in a container the file may number the cores differently, or be empty
        return None
    return busy * 1_000_000 // os.sysconf("SC_CLK_TCK"), found


def resident_bytes() -> int:
    """Return the memory of this process."""
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * resource.getpagesize()
    except OSError:
        # Not Linux: only the highest value so far is known.
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _mine() -> set[int] | None:
    """Return the cores that this process may run on, None where that cannot be asked."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None


def waited_for_core_ns(path: Path = SCHEDSTAT) -> int:
    """Return for how long this thread has been ready to run while no core was free; 0 where that is not known."""
    try:
        return int(path.read_bytes().split()[1])
    except (OSError, ValueError, IndexError):
        return 0
