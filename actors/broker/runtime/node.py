"""Measures this process's memory, and the CPU load that all processes together put on its node."""

import os
import resource
import sys
from pathlib import Path
from typing import Final

from cluster.helpers.resources import affinity, usable_cores

STAT: Final = Path("/proc/stat")
SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")

BUSY: Final = (0, 1, 2, 5, 6, 7)
"""Busy-time fields of a CPU line in /proc/stat: user, nice, system, irq, softirq and steal.

Steal counts because slices cannot use that time. Guest time is already included in user and nice.
"""
COUNTED: Final = 8
"""Number of leading fields of a CPU line in /proc/stat that add up to the core's total time."""


def busy_cores(path: Path = STAT) -> tuple[int, float] | None:
    """Return the cumulative busy time of this process's cores in microseconds, and the number of those cores.

    Under a CPU quota, these are the use and the size of the quota. Otherwise, returns None if /proc/stat is missing or
    does not list exactly these cores.
    """
    cores, charged_us = usable_cores()
    if charged_us is not None:
        return charged_us, cores
    allowed_cores = affinity()
    if allowed_cores is None:
        return None
    listed = busy = total = 0
    try:
        with path.open("rb") as file:
            for line in file:
                name, *fields = line.split()
                if not name.startswith(b"cpu"):
                    break  # the CPU lines come first; skip the long interrupt lines
                if name == b"cpu" or int(name[3:]) not in allowed_cores:
                    continue
                ticks = [int(field) for field in fields[:COUNTED]]
                listed += 1
                busy += sum(ticks[place] for place in BUSY)
                total += sum(ticks)
    except OSError, ValueError, IndexError:
        return None
    # In a container, the file may be empty or number the cores differently.
    if listed != len(allowed_cores) or not total:
        return None
    return busy * 1_000_000 // os.sysconf("SC_CLK_TCK"), cores


def resident_bytes() -> int:
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * resource.getpagesize()
    except OSError:
        # Without /proc, only the peak value is available.
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def process_core_wait_ms(pid: int) -> int:
    """Return the longest total time that a thread of a local process has waited for a core, or 0 if unknown."""
    try:
        return max(waited_for_core_ns(one / "schedstat") for one in Path(f"/proc/{pid}/task").iterdir()) // 1_000_000
    except OSError, ValueError:
        return 0


def process_cpu_ms(pid: int) -> int:
    """Return the CPU time that a local process has used, or 0 if unknown."""
    try:
        user, system = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:13]
        return (int(user) + int(system)) * 1000 // os.sysconf("SC_CLK_TCK")
    except OSError, ValueError:
        return 0


def waited_for_core_ns(path: Path = SCHEDSTAT) -> int:
    """Return the total time that this thread has been runnable but waiting for a core, or 0 if unknown."""
    try:
        descriptor = os.open(path, os.O_RDONLY)  # a file object would need five more system calls
        try:
            return int(os.read(descriptor, 100).split()[1])
        finally:
            os.close(descriptor)
    except OSError, ValueError, IndexError:
        return 0
