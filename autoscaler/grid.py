"""The matcher layer as a grid of partitions and copies, and the choice of efficient grids.

Partitions split the subscriptions and copies split the publications: a batch visits one copy of every partition, and a
subscription change goes to all copies of its partition. With N partitions and K copies, a matcher's busy fraction is

    matching(N) / K + changing(N)

Copies divide the matching evenly. Partitions divide it far less, because every partition decodes and searches every
publication, but only partitions divide memory and the work for subscription changes.

A policy counts processes, N x K, and not every count makes a good grid: five processes with at least two partitions can
only be 5 x 1, which has less capacity than 2 x 2. A `Ladder` lists the allowed counts, each with its best grid.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import msgspec

from cluster.messages import MATCHER

PARTITIONS: Final = "matcher_partitions"
"""The key of the partition count in a mapping of layer sizes. If absent, every matcher is its own partition."""

EPSILON: Final = 1e-6
"""The allowance for floating-point error, so that a size of 3.0000001 is not rounded up to 4."""


class Grid(msgspec.Struct, frozen=True):
    """The number of matcher partitions, and of copies per partition."""

    partitions: int
    copies: int = 1

    @property
    def size(self) -> int:
        return self.partitions * self.copies

    @property
    def sizes(self) -> dict[str, int]:
        """The matcher count and the partition count, keyed as in a mapping of layer sizes."""
        return {MATCHER: self.size, PARTITIONS: self.partitions}

    def kept_in(self, other: Grid) -> int:
        """Return how many matcher processes keep running in a change between this grid and `other`."""
        return min(self.partitions, other.partitions) * min(self.copies, other.copies)

    def __str__(self) -> str:
        return f"{self.partitions} x {self.copies}"


def partitions_of(sizes: Mapping[str, int]) -> int:
    """Return the matcher partition count from a mapping of layer sizes."""
    return min(sizes.get(PARTITIONS, sizes[MATCHER]), sizes[MATCHER])


def grid_of(sizes: Mapping[str, int]) -> Grid:
    """Return the matcher grid from a mapping of layer sizes, rounding up if a partition is missing a copy."""
    partitions = partitions_of(sizes)
    return Grid(partitions, -(-sizes[MATCHER] // partitions))


class Work(NamedTuple):
    """The utilisation of a partition's only matcher, split into matching and applying subscription changes."""

    matching: float
    changing: float

    def share(self, copies: int) -> float:
        """Return each matcher's busy fraction if the partition has this many copies."""
        return self.matching / copies + self.changing


class Bounds(NamedTuple):
    """Limits on the matchers' partition and copy counts. `least` and `most` bound the total number of processes."""

    least: int = 1
    most: int = 2047
    min_partitions: int = 1
    min_copies: int = 1
    max_copies: int = 2047

    def shapes(self) -> Iterator[tuple[int, range]]:
        """Yield each allowed partition count in ascending order, with its range of allowed copy counts."""
        for partitions in range(self.min_partitions, self.most // self.min_copies + 1):
            fewest = max(self.min_copies, -(-self.least // partitions))
            if counts := range(fewest, min(self.max_copies, self.most // partitions) + 1):
                yield partitions, counts

    def grids(self) -> Iterator[Grid]:
        return (Grid(partitions, copies) for partitions, counts in self.shapes() for copies in counts)

    def allow_any(self) -> bool:
        return any(self.shapes())

    def with_partitions(self, count: int) -> Bounds:
        """Return these limits with a minimum of `count` partitions, or of as many as the other limits allow."""
        for partitions in range(min(count, self.most), self.min_partitions, -1):
            if (raised := self._replace(min_partitions=partitions)).allow_any():
                return raised
        return self


def efficient_grids(bounds: Bounds, work: Callable[[int], Work]) -> list[Grid]:
    """Return the matcher grids (partitions x copies) that give the most capacity for their size, smallest first.

    They form the upper convex hull of capacity over size. A grid below it, such as 3 x 1 between 2 x 1 and 2 x 2, would
    move subscriptions for a small gain, only to move them back later. `work` gives a matcher's work by partitions.
    """
    best: dict[int, tuple[float, int]] = {}  # size -> (highest capacity, partitions of that grid)
    for partitions, counts in bounds.shapes():
        matching, changing = work(partitions)
        for copies in counts:
            size, capacity = partitions * copies, 1 / (matching / copies + changing)
            if size not in best or capacity > best[size][0] * (1 + EPSILON):
                best[size] = capacity, partitions
    hull: list[tuple[int, float]] = []
    for size, (capacity, _) in sorted(best.items()):
        if hull and capacity <= hull[-1][1]:
            continue
        while len(hull) > 1:  # drop the last point while it is below the line from its predecessor to the new one
            (first, low), (second, middle) = hull[-2:]
            if middle >= (low + (capacity - low) * (second - first) / (size - first)) * (1 - EPSILON):
                break
            hull.pop()
        hull.append((size, capacity))
    return [Grid(best[size][1], size // best[size][1]) for size, _ in hull]


@dataclass(frozen=True)
class Ladder:
    """The process counts that a layer may be resized to, with methods for rounding to them.

    Matchers may have their current `size` or the size of one of the `grids`. Other layers have no grids, so any size.
    """

    size: int
    grids: Sequence[Grid] = ()

    def up(self, wanted: float) -> int:
        """Round `wanted` up to an allowed size, or to the next integer if it exceeds the largest allowed size."""
        whole = math.ceil(wanted - EPSILON)
        place = bisect_left(self._sizes, whole)
        return self._sizes[place] if place < len(self._sizes) else whole

    def down(self, wanted: int) -> int:
        """Round `wanted` down to an allowed size, but not below the smallest one."""
        return self._sizes[max(bisect_right(self._sizes, wanted) - 1, 0)] if self.grids else wanted

    def away(self, wanted: int) -> int:
        """Round `wanted` to an allowed size: up if the layer is growing, and down if it is shrinking."""
        return self.up(wanted) if wanted >= self.size else self.down(wanted)

    def between(self, low: int, high: int) -> Sequence[int]:
        """Return the allowed sizes from `low` to `high` inclusive, in ascending order."""
        if not self.grids:
            return range(low, high + 1)
        return [size for size in self._sizes if low <= size <= high]

    def grid(self, size: int) -> Grid:
        """Return the largest grid with at most `size` processes, or else the smallest grid."""
        return next((grid for grid in reversed(self.grids) if grid.size <= size), self.grids[0])

    @cached_property
    def _sizes(self) -> list[int]:
        return sorted({self.size, *(grid.size for grid in self.grids)}) if self.grids else []
