"""Histograms with fixed buckets, which are cheap to update and can be subtracted from each other."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence

import numpy as np

VECTOR = 32
"""The batch size from which adding values to a histogram is faster with numpy than with a Python loop."""
AGES_MAX = 2000


class Histogram:
    """`counts[i]` covers (bounds[i - 1], bounds[i]], and the last count covers all larger values."""

    __slots__ = ("_ages", "_array", "_counts", "_sum", "bounds")

    def __init__(self, bounds: Sequence[int]) -> None:
        self.bounds = tuple(bounds)
        assert list(self.bounds) == sorted(set(self.bounds)), "bounds ascend"
        self._counts = [0] * (len(self.bounds) + 1)
        self._sum = 0.0
        self._ages: list[int] = []  # those that `_counts` and `_sum` do not include yet
        self._array = np.array(self.bounds, np.int64)

    def add(self, value: float, count: int = 1) -> None:
        self._counts[bisect_left(self.bounds, value)] += count
        self._sum += value * count

    def add_all(self, values: Sequence[int], counts: Sequence[int]) -> None:
        if len(values) < VECTOR:
            for value, count in zip(values, counts, strict=True):
                self.add(value, count)
            return
        some = np.array(values, np.int64)
        weights = np.array(counts, np.int64)
        places = np.searchsorted(self._array, some)
        for place, total in enumerate(np.bincount(places, weights).tolist()):
            self._counts[place] += int(total)
        self._sum += float(some @ weights)

    def add_ages(self, times: Iterable[int], now: int) -> None:
        """Record the age `now - t`, at least 0, of each timestamp. Small batches are counted later, together."""
        self._ages += [now - time for time in times]
        if len(self._ages) >= AGES_MAX:
            self._count_ages()

    def _count_ages(self) -> None:
        if not self._ages:
            return
        ages, self._ages = np.maximum(np.array(self._ages, np.int64), 0), []
        for place, count in enumerate(np.bincount(np.searchsorted(self._array, ages)).tolist()):
            self._counts[place] += count
        self._sum += float(ages.sum(dtype=np.float64))

    @property
    def counts(self) -> list[int]:
        self._count_ages()
        return self._counts

    @property
    def sum(self) -> float:
        self._count_ages()
        return self._sum

    @property
    def state(self) -> list[int]:
        """The bucket counts followed by the rounded sum of all values, as sent in a metric report."""
        return [*self.counts, round(self.sum)]


def quantile(counts: Sequence[int], bounds: Sequence[float], share: float) -> float | None:
    """Estimate the quantile `share` (0 to 1) of a histogram, or return None if it is empty.

    Interpolates linearly within a bucket. A quantile above the last bound is reported as that bound.
    """
    total = sum(counts)
    if not total:
        return None
    rank, seen, lower = share * total, 0, 0.0
    for upper, count in zip(bounds, counts, strict=False):
        if count and seen + count >= rank:
            return lower + (upper - lower) * max(0.0, rank - seen) / count
        seen += count
        lower = upper
    return float(bounds[-1])
