"""The matcher layer as a grid, and the sizes of that grid that are worth having.

Partitions split the subscriptions and copies split the publications: a batch visits one copy of every partition, and a
subscription change goes to all copies of its partition. So with N partitions and K copies a matcher is busy for

    matching(N) / K + changing(N)

of its time. Copies divide the matching evenly. Partitions divide it far less, as every partition decodes and searches
every publication, but only they divide memory and the work for subscription changes.

A policy counts processes, N x K, and not every count is a good grid: five processes with at least two partitions can
only be 5 x 1, which carries less than 2 x 2. A `Ladder` has the counts that a layer may take, each with its best grid.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import msgspec

from cluster.messages import MATCHER

PARTITIONS: Final = "matcher_partitions"
"""The key for the number of partitions in a mapping of sizes. Without it every matcher is a partition."""

HAIR: Final = 1e-6


class Grid(msgspec.Struct, frozen=True):
    """The shape of the matcher layer."""

    partitions: int
    copies: int = 1

    @property
    def size(self) -> int:
        """The number of processes."""
        return self.partitions * self.copies

    @property
    def sizes(self) -> dict[str, int]:
        """The entries that stand for this grid in a mapping of sizes."""
        return {MATCHER: self.size, PARTITIONS: self.partitions}

    def kept_in(self, other: Grid) -> int:
        """Return how many processes serve in both grids. The others are started before the change or stopped after."""
        return min(self.partitions, other.partitions) * min(self.copies, other.copies)

    def __str__(self) -> str:
        return f"{self.partitions} x {self.copies}"


def partitions_of(sizes: Mapping[str, int]) -> int:
    """Return the number of partitions in a mapping of sizes."""
    return min(sizes.get(PARTITIONS, sizes[MATCHER]), sizes[MATCHER])


def grid_of(sizes: Mapping[str, int]) -> Grid:
    """Return the grid in a mapping of sizes. While a partition lacks a copy, the other partitions' number counts."""
    partitions = partitions_of(sizes)
    return Grid(partitions, -(-sizes[MATCHER] // partitions))


class Work(NamedTuple):
    """The shares of its time that a matcher without copies needs for publications and for subscription changes."""

    matching: float
    changing: float

    def share(self, copies: int) -> float:
        """Return the share of its time that each of so many copies needs."""
        return self.matching / copies + self.changing


class Bounds(NamedTuple):
    """The grids that are allowed. least, most: processes."""

    least: int = 1
    most: int = 2047
    min_partitions: int = 1
    min_copies: int = 1
    max_copies: int = 2047

    def shapes(self) -> Iterator[tuple[int, range]]:
        """Yield each allowed number of partitions, ascending, with the numbers of copies that it allows."""
        for partitions in range(self.min_partitions, self.most // self.min_copies + 1):
            fewest = max(self.min_copies, -(-self.least // partitions))
            if counts := range(fewest, min(self.max_copies, self.most // partitions) + 1):
                yield partitions, counts

    def grids(self) -> Iterator[Grid]:
        """Yield every allowed grid."""
        return (Grid(partitions, copies) for partitions, counts in self.shapes() for copies in counts)

    def allow_any(self) -> bool:
        """Return whether there is an allowed grid."""
        return any(self.shapes())

    def with_partitions(self, count: int) -> Bounds:
        """Return these bounds with at least `count` partitions, or with as many as they allow."""
        for partitions in range(min(count, self.most), self.min_partitions, -1):
            if (raised := self._replace(min_partitions=partitions)).allow_any():
                return raised
        return self


def efficient_grids(bounds: Bounds, work: Callable[[int], Work]) -> list[Grid]:
    """Return the grids that are worth their processes, smallest first. work: by the number of partitions.

    These are the upper convex hull of capacity over processes. A grid below the hull, such as 3 x 1 between 2 x 1 and
    2 x 2, would move subscriptions for a small gain, and the next growth would move them back.
    """
    best: dict[int, tuple[float, int]] = {}
    for partitions, counts in bounds.shapes():
        matching, changing = work(partitions)
        for copies in counts:
            size, capacity = partitions * copies, 1 / (matching / copies + changing)
            if size not in best or capacity > best[size][0] * (1 + HAIR):
                best[size] = capacity, partitions
    hull: list[tuple[int, float]] = []
    for size, (capacity, _) in sorted(best.items()):
        if hull and capacity <= hull[-1][1]:
            continue
        while len(hull) > 1:
            (first, low), (second, middle) = hull[-2:]
            if middle >= (low + (capacity - low) * (second - first) / (size - first)) * (1 - HAIR):
                break
            hull.pop()
        hull.append((size, capacity))
    return [Grid(best[size][1], size // best[size][1]) for size, _ in hull]


@dataclass(frozen=True)
class Ladder:
    """The sizes that a layer may take: those of `grids`, ascending, and its present `size`.

    Without grids it may take every size, as all layers but the matchers do.
    """

    size: int
    grids: Sequence[Grid] = ()

    def up(self, wanted: float) -> int:
        """Return the smallest size that is at least `wanted`; above the largest one, `wanted` rounded up."""
        whole = math.ceil(wanted - HAIR)
        place = bisect_left(self._sizes, whole)
        return self._sizes[place] if place < len(self._sizes) else whole

    def down(self, wanted: int) -> int:
        """Return the largest size that is at most `wanted`; below the smallest one, that one."""
        return self._sizes[max(bisect_right(self._sizes, wanted) - 1, 0)] if self.grids else wanted

    def away(self, wanted: int) -> int:
        """Round `wanted` away from the present size, so that a limit on a change still allows one step."""
        return self.up(wanted) if wanted >= self.size else self.down(wanted)

    def between(self, low: int, high: int) -> Sequence[int]:
        """Return the sizes from `low` to `high`, ascending."""
        if not self.grids:
            return range(low, high + 1)
        return [size for size in self._sizes if low <= size <= high]

    def grid(self, size: int) -> Grid:
        """Return the best grid of at most `size` processes, or the smallest grid. There must be grids."""
        return next((grid for grid in reversed(self.grids) if grid.size <= size), self.grids[0])

    @cached_property
    def _sizes(self) -> list[int]:
        return sorted({self.size, *(grid.size for grid in self.grids)}) if self.grids else []
