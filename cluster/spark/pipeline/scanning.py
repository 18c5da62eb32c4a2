"""Computes the aggregates of a table's rows in the driver, one time slice after another to bound the memory.

A slice can end inside a window. That window is held back, and merged with its remainder from the next slice. For the
terms, see `windows.py` (series) and `periods.py` (moment).
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.config.pipeline import TableSettings
from cluster.payloads.device_messages import FALLBACKS, device_name
from cluster.spark.pipeline.columns import BATCH, FIXED, RESCUED, START, TEXT_MAP, TIME
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.periods import Grid, Integers
from cluster.spark.pipeline.quantities import quantities
from cluster.spark.pipeline.windows import NONE, Series, Windows, blank, merged, run_starts, summarise, union

SLICE_CELLS = 12_000_000  # the rows times columns that are in memory at once
PART_WINDOWS = 200_000  # about how many windows `scan` yields at a time
ARROW_TYPES = {
    "string": pa.string(),
    "double": pa.float64(),
    "long": pa.int64(),
    "timestamp": pa.timestamp("us", "UTC"),
    TEXT_MAP: pa.map_(pa.string(), pa.string()),
}
_UNUSED = FIXED.keys() - {TIME, BATCH, RESCUED}


@dataclass
class Scanner:
    table: Table
    settings: TableSettings
    grid: Grid
    series: Series
    report_progress: Callable[[], None]
    rows_read: int = 0

    def scan(self, spans: Sequence[int], after: float = -np.inf, upto: float = np.inf) -> Iterator[tuple[Windows, int]]:
        """Yield the aggregates in parts, each with the moment up to which the parts are complete.

        Args:
            spans: The moments to read, in ascending order: a start, its exclusive end, the next start, and so on.
            after, upto: Only the rows with `after < _batch <= upto` count.
        """
        low, unfinished = spans[0], NONE
        while low < spans[-1]:
            self.report_progress()
            rows, low = self._read_slice(np.maximum(spans, low), after, upto)
            for part, end in self._aggregate(rows, low) if rows else [(NONE, low)]:
                windows = merged(unfinished, part)
                border = end if end == spans[-1] else self.grid.floor(end)
                unfinished = windows[windows[START] >= border]
                yield windows[windows[START] < border], border

    def _read_slice(self, spans: Integers, after: float, upto: float) -> tuple[pa.Table | None, int]:
        """Read the earliest rows in `spans`, up to about SLICE_CELLS values. Return them and their exclusive end."""
        parts, names, cells_max = [], set(), SLICE_CELLS
        for rows in self._read(spans, after, upto):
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

    def _read(self, spans: Integers, after: float, upto: float) -> Iterator[pa.Table]:
        def is_wanted(first_us: int, last_us: int) -> bool:
            first, last = self.grid.moments(np.array([first_us, last_us]))
            # Other programs round the maximum down to milliseconds.
            return bool(np.any(np.maximum(spans[::2], first) < np.minimum(spans[1::2], last + 1000)))

        columns = self.table.columns
        for file in sorted(self.table.files(), key=lambda one: one.times_us):
            if file.last_serial <= after or not is_wanted(*file.times_us):
                continue
            with self.table.open(file) as parquet:
                file_schema = parquet.schema_arrow
                names = [one for one in file_schema.names if columns.get(one) in ARROW_TYPES and one not in _UNUSED]
                schema = pa.schema((one, ARROW_TYPES[columns[one]]) for one in names)
                for group in range(parquet.num_row_groups if TIME in names else 0):
                    times = parquet.read_row_group(group, [TIME])[TIME].drop_null()
                    times = integers(times.cast(ARROW_TYPES["timestamp"], safe=False))
                    if not len(times) or not is_wanted(int(times.min()), int(times.max())):
                        continue
                    batch_rows = SLICE_CELLS // 8 // len(names) + 1  # an eighth of a slice, to limit the overshoot
                    for batch in parquet.iter_batches(batch_rows, [group], names, use_threads=False):
                        rows = pa.table(batch).select(names).cast(schema, safe=False)
                        batches = integers(rows[BATCH]) if BATCH in names else 0
                        # `spans` alternates starts and ends, so an odd insertion point is inside a span.
                        inside = np.searchsorted(spans, self.grid.moments(integers(rows[TIME])), "right") % 2 == 1
                        inside &= rows[TIME].is_valid().to_numpy() & (after < batches) & (batches <= upto)
                        yield rows if inside.all() else rows.filter(inside)

    def _aggregate(self, rows: pa.Table, end: int) -> Iterator[tuple[Windows, int]]:
        """Yield the windows of a slice in parts, each with its exclusive end.

        The rows are sorted once for all quantities, by window, device and time. A row's *rank* is its position in that
        order, and ties share the lowest: a device's times 5, 7, 7, 9 have the ranks 0, 1, 1, 3. A reading is then the
        complex number (rank, value), because NumPy sorts such nearly ordered pairs in linear time.
        """
        times = integers(rows[TIME])
        names, keys = self._devices(rows)
        starts = self.grid.starts(self.grid.moments(times))
        order = np.lexsort((times, keys, starts))
        times, keys, starts = times[order], keys[order], starts[order]
        is_first = run_starts(starts, keys)
        groups = np.cumsum(is_first, dtype=np.int64)  # the rows of one window and device share a number
        ranks = np.maximum.accumulate(np.arange(len(rows)) * (is_first | run_starts(times)))
        positions = np.argsort(order)  # where the sort has put each row
        readings = {}
        for quantity, row_indexes, values in quantities(rows, self.table.state, self.settings):
            if 8 * len(row_indexes) > len(rows):  # for a rare quantity, sorting costs less than a pass over all rows
                ordered = np.full(len(rows), np.nan)
                ordered[positions[row_indexes]] = values
                pairs = (ranks + 1j * ordered)[~np.isnan(ordered)]
            else:
                pairs = ranks[positions[row_indexes]] + 1j * values
            readings[quantity] = np.sort(pairs, kind="stable")
        # Yield about PART_WINDOWS windows at a time, and cut only where a period starts.
        borders = np.unique(starts[is_first][:: PART_WINDOWS // (len(readings) + 1) + 1]).tolist()
        for span in pairwise([*borders, end]):
            parts = []
            rank_bounds = np.searchsorted(starts, span) - 0.5  # between two ranks, so that the values do not matter
            for quantity, pairs in readings.items():
                if len(chunk := pairs[slice(*np.searchsorted(pairs, rank_bounds))]):
                    at = chunk.real.astype(np.int64)  # each reading's index in the sorted arrays
                    firsts = np.flatnonzero(run_starts(groups[at]))  # each window's first reading
                    devices, device_of_window = np.unique(keys[at[firsts]], return_inverse=True)
                    series = self.series.number((names[one], quantity) for one in devices.tolist())[device_of_window]
                    parts.append(summarise(blank(series, starts[at[firsts]]), firsts, times[at], chunk.imag))
            yield union(*parts), span[1]

    def _devices(self, rows: pa.Table) -> tuple[list[str], Integers]:
        """Return the names of the devices, and each row's index in that list."""
        keys, fallback, sources = self.settings.keys, self.settings.fallback is not False, self.table.state.sources
        for name in {*keys, *FALLBACKS} if RESCUED in rows.column_names else ():
            rescued, sources = pc.map_lookup(rows[RESCUED], name, "first"), sources | {f"rescued {name}": name}
            if rescued.null_count < len(rows):  # a boolean names no device
                rows = rows.add_column(0, f"rescued {name}", pc.replace_substring_regex(rescued, "^(true|false)$", ""))
        key_columns = [one for one in rows.column_names if sources.get(one, one) in keys + FALLBACKS]
        combinations, combination_of_row = distinct(rows, key_columns)
        names: dict[str, int] = {}
        device_indexes = []
        for row in combinations:
            attributes = {sources.get(column, column): value for column, value in row.items() if value is not None}
            device_indexes.append(names.setdefault(device_name(attributes, keys, fallback=fallback) or "", len(names)))
        return list(names), np.array(device_indexes)[combination_of_row]


def distinct(rows: pa.Table, columns: Sequence[str]) -> tuple[list[dict[str, Any]], Integers]:
    """Return the distinct combinations of some columns, and each row's index in that list."""
    indexes = np.zeros(len(rows), np.int64)
    for name in columns:
        codes = integers(pc.dictionary_encode(rows[name].combine_chunks(), "encode").indices)
        indexes = integers(pc.dictionary_encode(pa.array(indexes * len(rows) + codes)).indices)
    examples = np.zeros(indexes.max(initial=-1) + 1, np.int64)
    examples[indexes] = np.arange(len(rows))
    return rows.select(columns).take(examples).to_pylist() if columns else [{}], indexes


def integers(column: pa.Array | pa.ChunkedArray) -> Integers:
    return np.asarray(column.cast(pa.int64()).fill_null(0))
