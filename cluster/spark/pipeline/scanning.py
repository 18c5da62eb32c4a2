"""Reads the readings of a table's rows, one time slice after another to bound the memory.

A reading is identified by its series (`series.py`) and the device's own time. Of those with one identity, only the one
that was accepted last counts. A slice has all rows of its times, so it can decide that by itself.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from cluster.config.pipeline import TableSettings
from cluster.payloads.device_messages import FALLBACKS, device_name
from cluster.spark.pipeline.arrays import ARROW_TYPES, Integers, integers, run_lengths, run_starts
from cluster.spark.pipeline.columns import ACCEPTED_ORDER, BATCH, RESCUED, TIME, Columns
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.folder import Folder
from cluster.spark.pipeline.naming import distinct_attributes
from cluster.spark.pipeline.periods import Grid
from cluster.spark.pipeline.quantities import is_dated_by_arrival, quantities
from cluster.spark.pipeline.series import Keys, Series
from cluster.spark.pipeline.state import State
from cluster.spark.pipeline.windows import Readings

SLICE_CELLS = 24_000_000
"""The rows times columns that are in memory at once. A batch of a narrow table fits, and so is stored in one pass."""
PART_VALUES = 250_000  # about how many values of attributes a part of a slice has
SAMPLED_FILES = 16
_KEY = " key"  # a temporary column, whose name no table's column can have


class Source(NamedTuple):
    """A version of a table of rows."""

    folder: Folder
    files: Sequence[DataFile]
    columns: Columns
    state: State
    settings: TableSettings


class Slice(NamedTuple):
    parts: Iterator[Readings]
    """The slice's readings. Those of one window are in one part."""
    end: int
    """The moment (`periods.py`) before which all rows have been read."""


@dataclass
class Scanner:
    source: Source
    grid: Grid
    series: Series
    report_progress: Callable[[], None]
    rows_read: int = 0
    counts_repeats: bool = False  # as the aggregates of formats 1 and 2 did

    def scan(self, spans: Sequence[int], keys: Keys, after: float = -np.inf, upto: float = np.inf) -> Iterator[Slice]:
        """Yield the readings of some keys in the order of time.

        Args:
            spans: The moments to read, in ascending order: a start, its exclusive end, the next start, and so on.
            after, upto: Only the rows with `after < _batch <= upto` count.
        """
        low = spans[0]
        while low < spans[-1]:
            self.report_progress()
            rows, low = self._read_slice(np.maximum(spans, low), keys, after, upto)
            yield Slice(self._parts(rows) if rows else iter(()), low)

    def sample_keys(self, files: Sequence[DataFile]) -> pa.ChunkedArray:
        """Return the keys of the rows in a few row groups."""
        samples = []
        for place, file in enumerate(files[:: len(files) // SAMPLED_FILES + 1]):
            with self.source.folder.open(file) as parquet:
                names = [one for one in self._schema(parquet).names if self._may_name_device(one)]
                samples += self._keys(parquet.read_row_group(place % parquet.num_row_groups, names)).chunks
        return pa.chunked_array(samples, pa.string())

    def _read_slice(self, spans: Integers, keys: Keys, after: float, upto: float) -> tuple[pa.Table | None, int]:
        """Read the earliest rows in `spans`, up to about SLICE_CELLS values. Return them and their exclusive end."""
        parts, names, cells_max = [], set(), SLICE_CELLS
        for rows in self._read(spans, keys, after, upto):
            parts.append(rows)
            names.update(rows.column_names)
            if sum(map(len, parts)) * len(names) > cells_max:
                # The slice is too large, so leave its latest quarter to the next slice.
                moments = [self.grid.moments(integers(one[TIME])) for one in parts]
                end = int(np.quantile(np.concatenate(moments), 0.75, method="lower")) + 1
                np.minimum(spans, end, out=spans)  # in place, so that `_read` skips the later rows
                parts = [one.filter(at < end) for one, at in zip(parts, moments, strict=True)]
                cells_max = max(cells_max, sum(map(len, parts)) * len(names) * 5 // 4)  # equal times cannot be split
        self.rows_read += sum(map(len, parts))
        return pa.concat_tables(parts, promote_options="default") if parts else None, int(spans[-1])

    def _read(self, spans: Integers, keys: Keys, after: float, upto: float) -> Iterator[pa.Table]:
        def is_wanted(first_us: int, last_us: int) -> bool:
            first, last = self.grid.moments(np.array([first_us, last_us]))
            # Other programs round the maximum down to milliseconds.
            return bool(np.any(np.maximum(spans[::2], first) < np.minimum(spans[1::2], last + 1000)))

        for file in sorted(self.source.files, key=lambda one: one.times_us):
            if file.last_serial <= after or not is_wanted(*file.times_us):
                continue
            with self.source.folder.open(file) as parquet:
                schema = self._schema(parquet)
                for group in range(parquet.num_row_groups if TIME in schema.names else 0):
                    if not self._may_have_keys(parquet, group, keys):
                        continue
                    times = parquet.read_row_group(group, [TIME], use_threads=False)[TIME].drop_null()
                    times = integers(times.cast(ARROW_TYPES["timestamp"], safe=False))
                    if not len(times) or not is_wanted(int(times.min()), int(times.max())):
                        continue
                    batch_rows = SLICE_CELLS // 8 // len(schema) + 1  # an eighth of a slice, to limit the overshoot
                    for batch in parquet.iter_batches(batch_rows, [group], schema.names, use_threads=False):
                        rows = pa.table(batch).select(schema.names).cast(schema, safe=False)
                        batches = integers(rows[BATCH]) if BATCH in schema.names else 0
                        # `spans` alternates starts and ends, so an odd insertion point is inside a span.
                        inside = np.searchsorted(spans, self.grid.moments(integers(rows[TIME])), "right") % 2 == 1
                        inside &= rows[TIME].is_valid().to_numpy() & (after < batches) & (batches <= upto)
                        rows = rows.append_column(_KEY, self._keys(rows))
                        inside &= keys.select(rows[_KEY])
                        yield rows if inside.all() else rows.filter(inside)

    def _schema(self, parquet: pq.ParquetFile) -> pa.Schema:
        """Return the columns of a file that the aggregates need."""
        kinds = {name: self.source.columns.get(name, "") for name in parquet.schema_arrow.names if name != "_publisher"}
        return pa.schema((name, ARROW_TYPES[kind]) for name, kind in kinds.items() if kind in ARROW_TYPES)

    def _may_have_keys(self, parquet: pq.ParquetFile, group: int, keys: Keys) -> bool:
        """Consult a row group's statistics, which helps once its rows are merged, and thus sorted by key."""
        paths, key = parquet.reader.column_paths, list(self.source.settings.keys)
        if len(key) > 1 or key not in paths:
            return True
        found = parquet.metadata.row_group(group).column(paths.index(key)).statistics
        names_all_rows = found is not None and found.has_min_max and found.null_count == 0 and found.min != ""
        return not (names_all_rows and isinstance(found.min, str)) or keys.overlaps(found.min, found.max)

    def _may_name_device(self, column: str) -> bool:
        attribute = self.source.state.sources.get(column, column)
        return column == RESCUED or attribute in self.source.settings.keys + FALLBACKS

    def _keys(self, rows: pa.Table) -> pa.ChunkedArray:
        """Return the name of each row's device, or empty text."""
        settings, sources = self.source.settings, self.source.state.sources
        if len(settings.keys) == 1 and settings.keys[0] in rows.column_names:
            column = rows[settings.keys[0]]
            if column.type == pa.string() and pc.all(pc.not_equal(column, ""), skip_nulls=False).as_py():
                return column
        devices, device_of_row = distinct_attributes(rows, {*settings.keys, *FALLBACKS}, sources)
        names = [device_name(one, settings.keys, fallback=settings.fallback is not False) or "" for one in devices]
        return pa.chunked_array([pa.array(names, pa.string()).take(device_of_row)])

    def _parts(self, rows: pa.Table) -> Iterator[Readings]:
        """Sort the rows by key and time once for all quantities, and yield the readings of a few keys at a time."""
        encoded = rows[_KEY].combine_chunks().dictionary_encode()
        alphabetical = np.asarray(pc.sort_indices(encoded.dictionary))
        key_numbers = self.series.keys.number(encoded.dictionary.take(alphabetical).to_pylist())
        ranks = np.argsort(alphabetical).astype(np.min_scalar_type(len(alphabetical)))[np.asarray(encoded.indices)]
        is_unnamed = np.asarray(pc.equal(encoded.dictionary, ""))[np.asarray(encoded.indices)]
        rows = rows.drop_columns([_KEY]).combine_chunks()
        times = integers(rows[TIME])
        starts = self.grid.starts(self.grid.moments(times))
        order = np.lexsort((times, ranks))
        keys = key_numbers[ranks[order]]
        identities = self._order_repeats(rows, order, run_starts(keys, times[order]), is_unnamed)

        attributes = [name for name in rows.column_names if name not in (TIME, *ACCEPTED_ORDER)]
        values = sum(len(rows) - rows[name].null_count for name in attributes)
        part_rows = max(len(rows) * PART_VALUES // max(values, len(rows)), 1)
        for first, stop in pairwise([*_cuts(keys, starts[order], part_rows).tolist(), len(rows)]):
            at = order[first:stop]
            part = _SortedRows(keys[first:stop], starts[at], times[at], identities[first:stop])
            if (readings := self._readings(rows.take(at), part)) is not None:
                yield readings

    def _order_repeats(
        self, rows: pa.Table, order: Integers, is_new_time: np.ndarray, is_unnamed: np.ndarray
    ) -> Integers:
        """Sort the rows with one key and time by their acceptance, in `order`. Return the identity of each.

        Rows that name no device, are dated by their arrival or have a doubtful time go first, and each has an identity
        of its own.
        """
        tied = np.flatnonzero(~is_new_time | ~np.roll(is_new_time, -1))
        repeats = rows.take(order[tied])
        is_separate = is_unnamed[order[tied]] | is_dated_by_arrival(repeats, self.source.state.sources)
        if RESCUED in repeats.column_names:  # a local time whose pass of a repeated hour is unknown (`times.py`)
            is_separate |= np.asarray(pc.map_lookup(repeats[RESCUED], self.source.settings.time, "first").is_valid())
        accepted = [integers(repeats[name]) for name in reversed(ACCEPTED_ORDER) if name in rows.column_names]
        resorted = np.lexsort((*accepted, ~is_separate, np.cumsum(is_new_time)[tied]))
        order[tied] = order[tied][resorted]
        is_new_identity = np.append(is_new_time, True)
        is_new_identity[tied[is_separate[resorted]] + 1] = True
        return np.cumsum(is_new_identity[:-1], dtype=np.int64)

    def _readings(self, rows: pa.Table, part: _SortedRows) -> Readings | None:
        names, indexes, values = [], [], []
        for quantity, at, numbers in quantities(rows, self.source.state, self.source.settings):
            is_latest = np.roll(run_starts(part.identities[at]), -1) | self.counts_repeats
            names.append(quantity)
            indexes.append(at[is_latest])
            values.append(numbers[is_latest])
        if not names:
            return None
        at = np.concatenate(indexes)
        keys, quantity_numbers = part.keys[at], np.repeat(self.series.quantities.number(names), [*map(len, indexes)])
        is_first = run_starts(keys, quantity_numbers)
        series = self.series.number(keys[is_first], quantity_numbers[is_first])[np.cumsum(is_first) - 1]
        return Readings(series, part.starts[at], part.times[at], np.concatenate(values))


def _cuts(keys: Integers, starts: Integers, part_rows: int) -> Integers:
    """Return the first of the sorted rows in each part.

    Only a key with more rows than a part is divided, between two windows. The next part may then have to read the
    windows that this one has written, as their neighbours.
    """
    is_new_key = run_starts(keys)
    key_rows = run_lengths(np.flatnonzero(is_new_key), len(keys))
    candidates = np.flatnonzero(is_new_key | (np.repeat(key_rows > part_rows, key_rows) & run_starts(starts)))
    return candidates[run_starts(candidates // part_rows)]


class _SortedRows(NamedTuple):
    """What the readings of each row share."""

    keys: Integers
    starts: Integers
    times: Integers
    identities: Integers
