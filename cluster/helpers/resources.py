"""How many cores and how much memory this process may use, given its CPU affinity and its control groups.

A limit of any enclosing group applies too, as with a systemd slice or a pod. Both versions of cgroups are read.
"""

import math
import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from cluster.helpers.files import exists

PROC = Path("/proc")
_UNKNOWN = (OSError, ValueError, LookupError)
"""What a missing file raises, and `max` in place of a number."""


def affinity() -> set[int] | None:
    """Return the cores on which this process may run, or None if the platform does not provide them."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None


def usable_cores() -> tuple[float, int | None]:
    """Return the number of cores. If a quota decides it, also return the CPU time charged to it, in microseconds."""
    cores, used_us = float(len(affinity() or ()) or os.cpu_count() or 1), None
    for name, folder in _groups(PROC, "cpu").items():
        with suppress(*_UNKNOWN):
            is_v2 = exists(folder / "cpu.max")
            files = ["cpu.max"] if is_v2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
            quota, period = (int(word) for file in files for word in (folder / file).read_bytes().split())
            if 0 < quota < cores * period:
                cores, used_us = quota / period, None
                if is_v2:
                    used_us = _fields(folder / "cpu.stat")["usage_usec"]
                else:
                    used_us = int((_groups(PROC, "cpuacct")[name] / "cpuacct.usage").read_bytes()) // 1000
    return cores, used_us


def whole_cores() -> int:
    """Return how many busy threads or processes it takes to use all usable cores."""
    return math.ceil(usable_cores()[0])


def usable_memory() -> tuple[float, float]:
    """Return the lowest memory limit in bytes (infinite if unknown), and the used fraction of the fullest limit.

    The fraction covers all processes under that limit, with their socket buffers and shared memory. It omits the caches
    that the kernel can reclaim.
    """
    lowest, fill = math.inf, 0.0
    with suppress(AttributeError, *_UNKNOWN):  # Windows has no sysconf
        lowest = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        machine = _fields(PROC / "meminfo")
        fill = 1 - machine["MemAvailable:"] / machine["MemTotal:"]
    for folder in _groups(PROC, "memory").values():
        for file, used in (("memory.max", _used_bytes_v2), ("memory.limit_in_bytes", _used_bytes_v1)):
            with suppress(*_UNKNOWN):
                if (limit := int((folder / file).read_bytes())) > 0:
                    lowest = min(lowest, limit)
                    fill = max(fill, used(folder) / limit)
    return lowest, fill


def _used_bytes_v2(folder: Path) -> int:
    stat = _fields(folder / "memory.stat")  # its entry `file` includes shared memory, which cannot be reclaimed
    caches = stat["active_file"] + stat["inactive_file"] + stat.get("slab_reclaimable", 0)
    return int((folder / "memory.current").read_bytes()) - caches


def _used_bytes_v1(folder: Path) -> int:
    """Version 1 does not charge socket buffers to this limit, and does not show which slabs are reclaimable."""
    stat = _fields(folder / "memory.stat")
    return (
        int((folder / "memory.usage_in_bytes").read_bytes()) - stat["total_active_file"] - stat["total_inactive_file"]
    )


def _fields(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text(encoding="ascii").splitlines())}


@cache
def _groups(proc: Path, controller: str) -> dict[Path, Path]:
    """Return the folders of this process's control group and its visible ancestors, by name, outermost first."""
    folders: dict[Path, Path] = {}
    with suppress(*_UNKNOWN):
        groups = os.fsdecode((proc / "self" / "cgroup").read_bytes()).splitlines()
        mounts = os.fsdecode((proc / "self" / "mountinfo").read_bytes()).splitlines()
        entries = (line.split(":", 2) for line in groups)  # hierarchy id, controllers, path of the group
        paths = {name: Path(path) for _, names, path in entries for name in names.split(",")}
        is_v1 = controller in paths  # the line of version 2 names no controller
        own_group = paths[controller if is_v1 else ""]
        for _, _, _, root, mount_point, *_, kind, _, options in (line.split(" ") for line in mounts):
            if (kind == "cgroup" and controller in options.split(",")) if is_v1 else kind == "cgroup2":
                # A container may have only its own group mounted, which is then the mount's root.
                visible = [one for one in (*reversed(own_group.parents), own_group) if one.is_relative_to(root)]
                folders |= {one: mount_point / one.relative_to(root) for one in visible}
    return folders
