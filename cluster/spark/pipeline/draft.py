"""Prepares the next version of a table of aggregates, and rewrites only the files whose windows change.

`put` and `delete` write new files, which readers see only after the caller has committed them. A window's `increase`
depends on its neighbours (see `windows.py`), so storing one window can also change those.

A change of a few keys reads only the files that have them. A large change is written in the order of its keys, so that
each key is in few files.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from cluster.spark.pipeline import files
from cluster.spark.pipeline.arrays import Flags, Integers, integers, is_in, run_starts
from cluster.spark.pipeline.columns import AGGREGATE, START, VERSION
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.folder import Folder
from cluster.spark.pipeline.periods import END_US, Grid
from cluster.spark.pipeline.series import Keys, Series
from cluster.spark.pipeline.stored import NAMING, conformed, names_of, rows_of, windows_of
from cluster.spark.pipeline.windows import (
    NEIGHBOURS,
    NONE,
    NUMBERS,
    Reach,
    Windows,
    are_near,
    keep_expired_steps,
    reach,
    settle,
    union,
    window_ids,
)

CACHED_FILES = 24

_PUBLIC = [name for name in NUMBERS if not name.startswith("_") and name not in (START, VERSION)]
_INTERNAL = [name for name in NUMBERS if name.startswith("_")]
_SUMS = ("sum", "mean", "increase", "_inner_increase")
_series_in: dict[tuple[str, str], dict[str, Integers]] = {}
"""By table and path, hashes of the series in each file seen so far. Without them, a new device would read all files."""


class Target(NamedTuple):
    """The version of a table of aggregates that a draft starts from."""

    folder: Folder
    files: Sequence[DataFile]
    version: int


class Draft:
    """The next version of the windows of some keys.

    Args:
        keys: The draft sees only these keys. If it replaces a file that also has others, their windows are missing
            from `files` until `keep` has copied them.
        expires: Whether the table has a retention.
    """

    def __init__(self, target: Target, grid: Grid, keys: Keys | None = None, *, expires: bool = False) -> None:
        self.files = list(target.files)
        self._stored_files = set(target.files)
        self.series = Series()
        self.replaced: list[tuple[int, int]] = []  # the time ranges with changes that no row's `version` shows
        self._folder, self._version = target.folder, target.version + 1
        self._keys, self._expires = keys or Keys(), expires
        self._end_of = cache(lambda start: grid.ceiling(start + 1))
        self._cached: dict[DataFile, pa.Table] = {}  # the rows of recently read files
        table = str(self._folder.lake), self._folder.name
        known = _series_in.get(table, {})
        self._series_in = _series_in[table] = {one.path: known[one.path] for one in self.files if one.path in known}

    @property
    def added(self) -> list[DataFile]:
        return [one for one in self.files if one not in self._stored_files]

    @property
    def removed(self) -> list[DataFile]:
        return list(self._stored_files.difference(self.files))

    def find(self, wanted: Windows) -> Windows:
        search = _Search(self.series, wanted, neighbours=0)
        return union(*(self._load(one, search) for one in self._files_with(wanted)))

    def between(self, low: int, high: int, keys: Keys) -> Iterator[Windows]:
        """Yield the windows that start in a range of time, one file at a time."""
        for file in self._files_between(low, high):
            rows = self._read(file)
            starts = integers(rows[START])
            rows = rows.filter((low <= starts) & (starts < high) & keys.select(rows["key"]))
            yield union(windows_of(rows, self.series))

    def starts_between(self, low: int, high: int) -> Integers:
        """Return the periods in a range of time that have a window of any key, also of those outside this draft."""
        starts = NONE[START]
        for file in self._files_between(low, high):
            starts = np.union1d(starts, integers(self._read_names(file)[START]))
        return starts[(low <= starts) & (starts < high)]

    def put(self, windows: Windows, gone: Windows = NONE) -> None:
        """Store and delete windows, and correct the public columns of their neighbours."""
        if not len(touched := union(windows, gone)):
            return
        search = _Search(self.series, touched, NEIGHBOURS)
        stored, chain, is_affected = self._with_neighbours(windows, gone, search)
        self._settle(chain)
        if self._expires:
            self._settle(alone := stored.copy())
            keep_expired_steps(chain, stored, alone)
        new = chain.where(is_affected)
        is_changed = self._set_versions(new, stored.aligned(new))
        self._record_replaced(gone[START])
        if is_changed.any() or len(gone):
            self._rewrite(new.where(is_changed), gone, search)

    def delete(self, keys: Keys, before_us: int = END_US) -> int:
        """Delete the windows of some keys that start before a time, and return their number."""
        count = 0
        for file in [one for one in self.files if one.first_us < before_us]:
            if not keys.select(self._read_names(file)["key"]).any():
                continue
            rows = self._read(file)
            starts = integers(rows[START])
            if np.any(is_gone := keys.select(rows["key"]) & (starts < before_us)):
                count += int(is_gone.sum())
                self._record_replaced(starts[is_gone])
                self._write(rows.filter(~is_gone), [file])
        return count

    def keep(self, file: DataFile, selections: Sequence[Keys]) -> None:
        """Copy the windows of some keys from a file that the draft of other keys has replaced."""
        names = self._read_names(file)["key"]
        if any(one.select(names).any() for one in selections):
            rows = self._read(file)
            self._write(rows.filter(np.any([one.select(rows["key"]) for one in selections], axis=0)))

    def _with_neighbours(self, windows: Windows, gone: Windows, search: _Search) -> tuple[Windows, Windows, Flags]:
        """Read files until no other can have a neighbour of the touched windows.

        Returns the stored windows, the chain that results from the change, and which of its windows are affected.
        """
        starts, overlapping = np.unique(search.touched[START]), self._files_with(search.touched)
        wanted = [one for one in overlapping if self._has_any(one, search.hashes)]
        distances = {one: _distance(one, starts) for one in set(self.files) - set(overlapping)}
        unread = deque(sorted(distances, key=distances.__getitem__))
        stored, rows_read = NONE, 0

        def fits(file: DataFile) -> bool:
            """A pass reads the nearest files, or as much as all before it, so that a long search takes few passes."""
            is_nearest = not wanted or distances[file] == distances[wanted[0]]
            return is_nearest or files.rows_in([*wanted, file]) <= rows_read

        while True:
            stored = union(stored, *(self._load(one, search) for one in wanted))
            chain = union(windows, stored.without(gone))
            needed = reach(chain, search.touched)
            rows_read += files.rows_in(wanted)
            wanted = []
            while unread and fits(unread[0]):
                # A file that is not needed now is never needed, because further windows only narrow the ranges.
                if self._may_have(file := unread.popleft(), needed, search):
                    wanted.append(file)
            if not wanted:
                return stored, chain.copy(), needed.is_affected

    def _may_have(self, file: DataFile, needed: Reach, search: _Search) -> bool:
        series = needed.series[(needed.lows < file.last_us) & (file.first_us < needed.highs)]
        return len(series) > 0 and self._has_any(file, search.hashes_of(series))

    def _settle(self, chain: Windows) -> None:
        starts, indexes = np.unique(chain[START], return_inverse=True)
        settle(chain, np.array([self._end_of(one) for one in starts.tolist()], np.int64)[indexes])

    def _set_versions(self, new: Windows, old: Windows) -> Flags:
        """Give the windows with other public values the next version, and mark those that must be written."""
        has_other_values = np.zeros(len(new), np.bool_)
        is_filled = np.zeros(len(new), np.bool_)
        for name in _PUBLIC:
            differs, was_null = _differ(new, old, name), np.isnan(old[name])
            has_other_values |= differs & ~was_null
            is_filled |= differs & was_null
        # A row with a new version is published again, so rows whose new columns an upgrade fills keep their version.
        new[VERSION] = np.where(has_other_values, self._version, old[VERSION])
        self._record_replaced(new[START][is_filled & ~has_other_values])
        is_changed = has_other_values | is_filled
        for name in () if is_changed.all() else _INTERNAL:
            is_changed |= _differ(new, old, name)
        return is_changed

    def _record_replaced(self, starts: Integers) -> None:
        if len(starts):
            self.replaced.append((int(starts.min()), int(starts.max())))

    def _files_between(self, low: int, high: int) -> list[DataFile]:
        return [one for one in self.files if one.first_us < high and low <= one.last_us]

    def _files_with(self, windows: Windows) -> list[DataFile]:
        return files.with_windows(self.files, np.unique(windows[START]).tolist())

    def _rewrite(self, changed: Windows, gone: Windows, search: _Search) -> None:
        # The windows of the latest periods are "open": they will probably change again, so they get small files. Two
        # periods count as open, because devices' clocks differ a little.
        open_starts = np.unique(changed[START])[-2:]
        is_open = is_in(changed[START], open_starts)
        opened = [rows_of(changed.where(is_open), self.series)]
        for file in self._files_with(union(changed, gone)):
            ids, indexes = search.loaded.get(file, (NONE["id"], NONE["id"]))
            outdated = indexes[is_in(ids, changed["id"]) | is_in(ids, gone["id"])]
            if len(outdated) or (file.rows < files.OPEN_FILE_ROWS // 2 and file.last_us in open_starts):
                rows = self._read(file)
                is_kept = np.ones(len(rows), np.bool_)
                is_kept[outdated] = False
                # A backlog's last windows are not open for the other keys, so a large file is not cut into small ones.
                moves = is_in(integers(rows[START]), open_starts) & (open_starts[-1:] >= file.last_us).any()
                opened.append(rows.filter(is_kept & moves))
                self._write(rows.filter(is_kept & ~moves), [file])
        self._write(rows_of(changed.where(~is_open), self.series))
        # These files grow with the size of the change, and one call writes about eight of them at most.
        rows = pa.concat_tables(opened)
        rows = rows.take(np.argsort(integers(rows[START]), kind="stable"))
        self._write(rows, rows_max=max(files.OPEN_FILE_ROWS, 8 * len(changed), len(rows) // 8))
        while small := files.aggregates_to_merge([one for one in self.files if one.last_us not in open_starts]):
            self._write(pa.concat_tables(map(self._read, small)), small)

    def _load(self, file: DataFile, search: _Search) -> Windows:
        """Read a file of aggregates, and return the windows of `search`, with those that may be their neighbours."""
        if not self._has_any(file, search.hashes):
            return NONE
        rows = self._read(file)
        indexes = np.flatnonzero(search.keys.select(rows["key"]))
        series, starts = names_of(rows.select(NAMING).take(indexes), self.series)
        ids = window_ids(series, starts)
        order = np.argsort(ids, kind="stable")
        order = order[is_in(series[order], search.series) & are_near(ids[order], search.touched, search.neighbours)]
        search.loaded[file] = ids[order], indexes[order]
        return windows_of(rows.take(indexes[order]), self.series)

    def _has_any(self, file: DataFile, hashes: Integers) -> bool:
        if file.path not in self._series_in:
            self._note_series(file, self._read_names(file))
        return bool(is_in(hashes, self._series_in[file.path]).any())

    def _note_series(self, file: DataFile, rows: pa.Table) -> None:
        series = rows.group_by(["key", "quantity"], use_threads=False).aggregate([])
        self._series_in[file.path] = np.sort(_hashes(series["key"], series["quantity"]))

    def _read_names(self, file: DataFile) -> pa.Table:
        with self._folder.open(file) as parquet:
            return conformed(parquet.read(NAMING, use_threads=False))

    def _read(self, file: DataFile) -> pa.Table:
        if file not in self._cached:
            with self._folder.open(file) as parquet:
                rows = conformed(parquet.read(use_threads=False))
            if len(self._cached) == CACHED_FILES:
                del self._cached[next(iter(self._cached))]
            is_own = self._keys.select(rows["key"])
            self._cached[file] = rows if is_own.all() else rows.filter(is_own)
        return self._cached[file]

    def _write(self, rows: pa.Table, replaced: Sequence[DataFile] = (), rows_max: float = np.inf) -> None:
        assert rows.column_names == list(AGGREGATE)
        self.files = [one for one in self.files if one not in replaced]
        if count := math.ceil(len(rows) / min(rows_max, files.AGGREGATE_FILE_ROWS)):
            size = math.ceil(len(rows) / count)
            for part in (rows.slice(first, size) for first in range(0, len(rows), size)):
                self.files.append(file := self._folder.write_arrow(part))
                self._note_series(file, part)


class _Search:
    """The series of some windows, and where their stored windows have been found."""

    def __init__(self, numbering: Series, touched: Windows, neighbours: int) -> None:
        self.touched = touched
        self.neighbours = neighbours  # how many windows before and after each touched one are wanted too
        self.series = touched["series"][run_starts(touched["series"])]
        keys, quantities = numbering.columns(self.series)
        self.keys, self.hashes = Keys(only=keys.unique()), _hashes(keys, quantities)
        self.loaded: dict[DataFile, tuple[Integers, Integers]] = {}
        """The ids of the windows that have been loaded from each file, and their indexes among its rows."""

    def hashes_of(self, series: Integers) -> Integers:
        return self.hashes[np.searchsorted(self.series, series)]


def _hashes(keys: pa.ChunkedArray, quantities: pa.ChunkedArray) -> Integers:
    hashes = np.zeros(len(keys), np.int64)
    for column in (keys, quantities):
        encoded = column.combine_chunks().dictionary_encode()
        own = np.array([hash(one) for one in encoded.dictionary.to_pylist()], np.int64)
        hashes = 3 * hashes + own[np.asarray(encoded.indices)]
    return np.asarray(hashes.astype(np.int32))  # half the memory; a collision only costs a read


def _distance(file: DataFile, starts: Integers) -> int:
    """Return the time between a file's windows and the nearest of some sorted starts."""
    at = int(np.searchsorted(starts, file.first_us))
    return min(max(file.first_us - one, one - file.last_us, 0) for one in starts[max(at - 1, 0) : at + 1].tolist())


def _differ(one: Windows, other: Windows, name: str) -> Flags:
    """Compare a field, apart from the rounding of sums, which depends on the batches."""
    these, those = one[name], other[name]
    differs = (these != those) & ~(np.isnan(these) & np.isnan(those))
    if name in _SUMS:
        differs &= ~(np.abs(these - those) <= 1e-13 * np.abs(those))
    return np.asarray(differs)
