"""Batching, timing and result comparison for the benchmarks of the papers' algorithms."""

import gc
import statistics
import time
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, NamedTuple

import msgpack
import numpy as np
import numpy.typing as npt

from bench.common.process import cpu_s_per_call
from bench.workloads import Publication
from cluster.index import DecodedBatch, Index

Reading = dict[str, Any]
Numbers = npt.NDArray[np.int64]


class Batch(NamedTuple):
    """A batch of encoded publications."""

    numbers: Numbers
    """The position of each publication in the workload."""
    lengths: bytes
    payload: bytes


def batches_of(publications: list[Publication], size: int) -> list[Batch]:
    """Encode the publications in batches of at most `size`."""
    batches = []
    for begin in range(0, len(publications), size):
        packed = [msgpack.packb(publication) for publication in publications[begin : begin + size]]
        lengths = np.array([len(one) for one in packed], "<u4")
        batches.append(Batch(np.arange(begin, begin + len(packed)), lengths.tobytes(), b"".join(packed)))
    return batches


def match_all(index: Index, batches: list[Batch]) -> None:
    """Decode and match the batches for timing, and discard the results."""
    for batch in batches:
        index.match(DecodedBatch(batch.lengths, batch.payload))


def warm_up(index: Index, batches: list[Batch]) -> None:
    """Match the batches twice before timing, so that the index can optimise its layout for these publications."""
    for _ in range(2):
        match_all(index, batches)
        while index.fold():
            pass


def index_matches(index: Index, batches: list[Batch]) -> list[Numbers]:
    """Return the index's matches for each batch, with each (publication, subscription) pair packed as an integer."""
    found = []
    for batch in batches:
        hits = index.match(DecodedBatch(batch.lengths, batch.payload))
        found.append(pairs(batch.numbers[hits.publication], hits.subscription))
    return found


def pairs(publications: npt.ArrayLike, subscriptions: npt.ArrayLike) -> Numbers:
    """Pack each (publication, subscription) pair into one integer."""
    return np.asarray(np.asarray(publications, np.int64) << 32 | np.asarray(subscriptions, np.int64))


def in_order(parts: Iterable[Numbers]) -> Numbers:
    """Return all (publication, subscription) matches, sorted. Duplicates stay, so that a comparison finds them."""
    return np.sort(np.concatenate(list(parts)))


def cpu_us[Name: Hashable](
    jobs: Mapping[Name, Callable[[], object]], repeats: int, publications: int
) -> dict[Name, list[float]]:
    """Run the jobs in turn, `repeats` times. Return the CPU time of each run in microseconds per publication."""
    times: dict[Name, list[float]] = {name: [] for name in jobs}
    gc.disable()  # collections would be caused by the benchmark's objects, not the engine's
    try:
        for _ in range(repeats):
            for name, job in jobs.items():
                times[name].append(cpu_s_per_call(job, time.thread_time) / publications * 1e6)
    finally:
        gc.enable()
    return times


def summary(name: str, times: list[float]) -> dict[str, float]:
    """Return the median of repeated timings under the key `name`, together with their range."""
    return {
        name: round(statistics.median(times), 3),
        f"{name}_min": round(min(times), 3),
        f"{name}_max": round(max(times), 3),
    }
