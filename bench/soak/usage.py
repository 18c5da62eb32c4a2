"""Samples the memory, file descriptors and disk space of a cluster, and compares the quarters of a run."""

import contextlib
import os
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from actors.broker.process.process_table import command_of
from bench.common.process import process_tree, pss_mb

GROWTH_MAX = 0.05
"""A total has levelled off if its median grows by less than this from the third quarter to the fourth."""
TOTALS = ("memory_mb", "descriptors", "disk_mb")

type Sample = Mapping[str, float]


def sample(launcher: int, folders: Sequence[Path]) -> Sample:
    """Return the TOTALS, and their parts: the memory of each process, and the size of each entry in the folders."""
    found: dict[str, float] = defaultdict(float)
    for pid in process_tree(launcher):
        with contextlib.suppress(OSError, IndexError):  # the process has exited
            memory, descriptors = pss_mb(pid), len(os.listdir(f"/proc/{pid}/fd"))
            name = " ".join(Path(word).name for word in command_of(pid).split() if word[0] != "-")[:40]
            found[f"memory_mb of {pid} {name}"] = memory
            found[f"descriptors of {pid} {name}"] = descriptors
    for folder in folders:
        for parent, _, names in os.walk(folder):
            for name in names:
                with contextlib.suppress(OSError):  # the file was deleted
                    path = Path(parent, name)
                    found[f"disk_mb of {path.relative_to(folder).parts[0]}"] += path.lstat().st_size / 1e6
    return {total: sum(value for name, value in found.items() if name.startswith(total)) for total in TOTALS} | found


def quarters(samples: Sequence[Sample]) -> dict[str, list[float]]:
    """Return the median in each quarter of the run, for the totals and the parts that exist in the last three."""
    size = len(samples) // 4
    parts = [samples[number * size : (number + 1) * size] for number in range(4)]
    lasting = [name for name in samples[-1] if name in samples[size]]
    return {name: [round(statistics.median(one.get(name, 0) for one in part), 1) for part in parts] for name in lasting}


def still_growing(medians: Mapping[str, Sequence[float]]) -> list[str]:
    """Return the names of the totals that have not levelled off."""
    return [name for name in TOTALS if medians[name][3] > medians[name][2] * (1 + GROWTH_MAX)]
