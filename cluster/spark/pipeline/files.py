"""Decides which files of a table a step reads or rewrites, so that its cost does not grow with the table."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, pairwise

import msgspec

MERGED_FILES = 8  # a size class is full when it has this many files
TIERS_BYTES = (2**16, 2**20, 8 * 2**20, 64 * 2**20)
"""The upper bounds of the size classes. A larger file is never rewritten."""
AGGREGATE_FILE_ROWS = 50_000
OPEN_FILE_ROWS = 500
"""The size of the files with the windows that a small round has changed, which the next one will write again."""


class DataFile(msgspec.Struct, frozen=True):
    """A Parquet file of a table. The ranges are inclusive, and cover all of its rows."""

    path: str
    size: int
    rows: int
    written_ms: int
    times_us: tuple[int, int]  # the range of the column `time`, or `start` for aggregates
    serials: tuple[int, int]
    """The range of the column that grows with each commit: `_batch`, or `version` for aggregates."""
    nulls: tuple[int, int] = (0, 0)
    """The number of nulls in these two columns of a new file. Only the rows of other programs have any."""

    @property
    def first_us(self) -> int:
        return self.times_us[0]

    @property
    def last_us(self) -> int:
        return self.times_us[1]

    @property
    def last_serial(self) -> int:
        return self.serials[1]


def rows_in(files: Sequence[DataFile]) -> int:
    return sum(one.rows for one in files)


def chunks_of(files: list[DataFile], size: int) -> list[list[DataFile]]:
    """Divide files into groups of about `size` rows at most, oldest first."""
    parts: list[list[DataFile]] = []
    for file in sorted(files, key=lambda one: one.serials):
        if not parts or rows_in(parts[-1]) + file.rows > size:
            parts.append([])
        parts[-1].append(file)
    return parts


def to_merge(files: Sequence[DataFile]) -> list[DataFile]:
    """Return the oldest files of the first size class that is full, or nothing.

    Merging only files of similar size rewrites a row a few times, instead of once per merge.
    """
    for low, high in zip((0, *TIERS_BYTES), TIERS_BYTES, strict=False):
        tier = sorted((one for one in files if low <= one.size < high), key=lambda one: one.serials)
        if len(tier) >= MERGED_FILES:
            # No table loads during a merge, so it takes only as much as makes a file that is never rewritten.
            sizes = list(accumulate(one.size for one in tier[:MERGED_FILES]))
            return tier[: min(bisect_left(sizes, TIERS_BYTES[-1]) + 1, MERGED_FILES)]
    return []


def aggregates_to_merge(files: Sequence[DataFile]) -> list[DataFile]:
    """Return the files with the oldest windows in the first size class that is full, or nothing."""
    for low, high in pairwise((0, OPEN_FILE_ROWS, AGGREGATE_FILE_ROWS // 10, AGGREGATE_FILE_ROWS // 2)):
        tier = [one for one in files if low <= one.rows < min(high, AGGREGATE_FILE_ROWS // 2)]
        if len(tier) >= MERGED_FILES:
            return sorted(tier, key=lambda one: one.times_us)[:MERGED_FILES]
    return []


def with_windows(files: Sequence[DataFile], starts_us: Sequence[int]) -> list[DataFile]:
    """Return the files of aggregates that may have one of the windows."""
    starts = sorted(starts_us)
    return [one for one in files if bisect_left(starts, one.first_us) < bisect_left(starts, one.last_us + 1)]
