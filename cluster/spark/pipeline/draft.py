"""Prepares the next version of a table of aggregates, and rewrites only the files whose windows change.

`put` and `delete` write new files, which readers see only after `commit`. A window's `increase` includes the step from
the previous window of its series (see `windows.py`), so storing one window can also change the next.
"""

import math
from collections.abc import Collection, Sequence
from weakref import WeakKeyDictionary

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from cluster.spark.pipeline import files
from cluster.spark.pipeline.columns import AGGREGATE, START, VERSION
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.periods import END_US, Integers
from cluster.spark.pipeline.scanning import ARROW_TYPES, distinct, integers
from cluster.spark.pipeline.state import State, add_changes
from cluster.spark.pipeline.windows import (
    NONE,
    NUMBERS,
    Series,
    Windows,
    aligned,
    among,
    blank,
    differ,
    is_format_1,
    is_in,
    run_starts,
    set_mean_and_increase,
    union,
)

CACHED_FILES = 24
_NEXT, _PREVIOUS = 1, -1
_FORMAT_2_COLUMNS = ("first", "last", "increase", "_first_time", "_last_time", "_resets")
"""The columns that format 1 lacks. They stay null in a window whose rows were deleted before the upgrade."""
_SERIES_IN: WeakKeyDictionary[Table, dict[DataFile, Integers]] = WeakKeyDictionary()
"""Hashes of the series in each file seen so far. Without them, every new device would cause a search of all files."""


class Draft:
    def __init__(self, table: Table, *, expires: bool = False) -> None:
        self._expires = expires  # whether the table has a retention
        self.table = table
        self.files = table.files()  # the files of the next version
        self.series = Series()
        self._replaced: list[tuple[int, int]] = []  # the time ranges with changes that no row's `version` shows
        self._cached: dict[DataFile, Windows] = {}  # the contents of recently read files
        known = _SERIES_IN.get(table, {})
        self._series_in = _SERIES_IN[table] = {one: known[one] for one in self.files if one in known}

    def find(self, wanted: Windows) -> Windows:
        return union(*(one[among(one, wanted)] for one in map(self._read, self._files_with(wanted))))

    def between(self, low: int, high: int) -> Windows:
        found = (self._read(one) for one in self.files if one.first_us < high and low <= one.last_us)
        return union(*(one[(low <= one[START]) & (one[START] < high)] for one in found))

    def put(self, windows: Windows, gone: Windows = NONE) -> None:
        """Store and delete windows, and correct the increase of those that follow them."""
        touched = union(windows, gone)
        windows = union(windows, self._neighbours(touched, gone, _NEXT))  # their increase may change
        chain = union(windows, self._neighbours(touched, gone, _PREVIOUS))  # these only supply their last value
        set_mean_and_increase(chain)
        new, old = chain[among(chain, windows)], aligned(self.find(windows), windows)
        if self._expires:  # the oldest window of a series keeps the step from its expired predecessor
            is_oldest = run_starts(chain["series"])[among(chain, windows)] & ~np.isin(new["series"], gone["series"])
            step = old["increase"] - (old["_resets"] - old["first"] + old["last"])
            new["increase"] += np.nan_to_num(step) * is_oldest
        has_other_values = differ(new, old, ("readings", "min", "max", "sum"))
        is_changed = has_other_values | differ(new, old, self.table.columns.keys() & _FORMAT_2_COLUMNS)
        # A row with a new version is published again, so rows whose new columns an upgrade fills keep their version.
        is_upgraded = is_changed & ~has_other_values & is_format_1(old)
        new[VERSION] = np.where(is_upgraded, old[VERSION], self.table.version + 1)
        self._record_replaced(union(gone, new[is_upgraded]))
        if is_changed.any() or len(gone):
            self._rewrite(new[is_changed], gone)

    def delete(self, before_us: int = END_US, keys: Collection[str] | None = None) -> int:
        """Delete the windows that start before a time, of some keys or of all, and return their number."""
        count = 0
        for file in [one for one in self.files if one.first_us < before_us]:
            names, indexes = self.series.names(windows := self._read(file))
            is_gone = np.array([keys is None or one in keys for one, _ in names], bool)[indexes]
            is_gone &= windows[START] < before_us
            if is_gone.any():
                count += int(is_gone.sum())
                self._record_replaced(windows[is_gone])
                self._write(windows[~is_gone], [file])
        return count

    def commit(self, state: State) -> None:
        old, new = set(self.table.files()), set(self.files)
        state = replace(state, changes=add_changes(state.changes, self.table.version + 1, self._replaced))
        if old != new or state != self.table.state or self.table.is_foreign:
            self.table.commit(state, list(new - old), list(old - new))

    def _record_replaced(self, windows: Windows) -> None:
        if len(windows):
            self._replaced.append((int(windows[START].min()), int(windows[START].max())))

    def _files_with(self, windows: Windows) -> list[DataFile]:
        return files.with_windows(self.files, np.unique(windows[START]).tolist())

    def _neighbours(self, windows: Windows, gone: Windows, side: int) -> Windows:
        """Return each window's stored successor (_NEXT) or predecessor (_PREVIOUS) with the same key and quantity."""
        names, indexes = self.series.names(windows)
        # Multiplying times by `side` turns the search for a predecessor into one for a successor. `best` is the start
        # of the nearest neighbour so far, and a file is read only if it may hold a nearer one.
        hashes, starts = _hashes(names)[indexes], side * windows[START]
        neighbours, best = np.empty_like(windows), np.full(len(windows), END_US)
        for file in sorted(self.files, key=lambda one: min(side * one.first_us, side * one.last_us)):
            near, far = sorted((side * file.first_us, side * file.last_us))
            todo = np.flatnonzero((starts < far) & (near < best))
            if not len(todo) or (file in self._series_in and not is_in(hashes[todo], self._series_in[file]).any()):
                continue
            stored = self._read(file)
            if len(stored := stored[~among(stored, gone)] if len(gone) else stored):
                ids, stored_ids = windows["id"][todo], stored["id"]  # ids sort by series, and then by start
                at = np.searchsorted(stored_ids, ids + 1) if side == _NEXT else np.searchsorted(stored_ids, ids) - 1
                match = stored.take(at, mode="clip")
                is_nearer = (starts[todo] < side * match[START]) & (side * match[START] < best[todo])
                is_nearer &= match["series"] == windows["series"][todo]
                neighbours[todo[is_nearer]], best[todo[is_nearer]] = match[is_nearer], side * match[START][is_nearer]
        return union(neighbours[best < END_US])

    def _rewrite(self, changed: Windows, gone: Windows) -> None:
        # The windows of the latest periods are "open": they will probably change again, so they get small files. Two
        # periods count as open, because devices' clocks differ a little.
        touched = union(changed, gone)
        open_starts = np.unique(changed[START])[-2:].tolist()
        is_open = np.isin(changed[START], open_starts)
        opened = [changed[is_open]]
        for file in self._files_with(touched):
            stored = self._read(file)
            kept = stored[~among(stored, touched)]
            is_small_and_open = file.rows < files.OPEN_FILE_ROWS // 2 and file.last_us in open_starts
            if len(kept) < len(stored) or is_small_and_open:
                opened.append(kept[np.isin(kept[START], open_starts)])
                self._write(kept[~np.isin(kept[START], open_starts)], [file])
        self._write(changed[~is_open])
        # These files grow with the size of the change, and one call writes about eight of them at most.
        self._write(union(*opened), rows_max=max(files.OPEN_FILE_ROWS, 8 * len(changed), sum(map(len, opened)) // 8))
        while small := files.aggregates_to_merge([one for one in self.files if one.last_us not in open_starts]):
            self._write(union(*map(self._read, small)), small)

    def _read(self, file: DataFile) -> Windows:
        if file not in self._cached:
            with self.table.open(file) as parquet:
                rows = parquet.read(use_threads=False)
            rows = {
                name: rows[name].cast(ARROW_TYPES[AGGREGATE[name]]) for name in AGGREGATE.keys() & rows.schema.names
            }
            found, indexes = distinct(pa.table(rows), ("key", "quantity"))
            names = [(one["key"], one["quantity"]) for one in found]
            windows = blank(self.series.number(names)[indexes], integers(rows[START]))
            for name, kind in NUMBERS.items():
                column = rows.get(name, pa.nulls(len(windows), pa.float64()))
                windows[name] = np.asarray(column) if kind == "f8" else integers(column)
            if len(self._cached) == CACHED_FILES:
                del self._cached[next(iter(self._cached))]
            self._cached[file], self._series_in[file] = union(windows), np.sort(_hashes(names))
        return self._cached[file]

    def _write(self, windows: Windows, replaced: Sequence[DataFile] = (), rows_max: float = np.inf) -> None:
        self.files = [one for one in self.files if one not in replaced]
        count = math.ceil(len(windows) / min(rows_max, files.AGGREGATE_FILE_ROWS))
        for part in np.array_split(windows.take(np.argsort(windows[START], kind="stable")), count) if count else ():
            names, indexes = self.series.names(part)
            keys, quantities = (pa.array(one, pa.string()).take(indexes) for one in zip(*names, strict=True))
            columns, is_unknown = {"key": keys, "quantity": quantities}, is_format_1(part)
            for name in (one for one in NUMBERS if one in self.table.columns):
                is_null = is_unknown & (name in _FORMAT_2_COLUMNS)
                columns[name] = pa.array(part[name], ARROW_TYPES[AGGREGATE[name]], is_null)
            self.files.append(file := self.table.write_arrow(pa.table(columns)))
            self._series_in[file] = np.sort(_hashes(names))


def _hashes(names: Sequence[tuple[str, str]]) -> Integers:
    return np.array([hash(one) >> 32 for one in names], np.int32)
