"""Writes segments: Parquet files with one exit point's rows of one day. `decoding.py` reads them.

    date=2017-06-01/00003-0000000000000042-7.12.parquet       slot, first offset, writer's term, counter

A segment is written under a temporary name starting with `_`, which Spark ignores, and then synced and renamed. Only
then may a manifest list it. Names are never reused. Only one row group and the encoded file are in memory at a time.
"""

import io
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from cluster.output.disk import Disk, write_whole
from cluster.output.manifest import Segment
from cluster.output.rows import flags, int64s
from cluster.output.schema import DAY_US, SCHEMA, date_of, folder_of

ROW_GROUP = 131_072
ROW_GROUP_BYTES = 64 << 20
"""Maximum rows and decoded bytes per Parquet row group."""
PAGE_ROWS = 64
"""Number of values after which the Parquet encoder checks the page size.

With the default of 1,024, long strings would produce 64 MiB pages, which a reader must hold in memory.
"""
STEP_ROWS = 4096
"""Number of consecutive rows over which `Segment.step` measures the decoded size."""

COMPRESSION_LEVEL = 1
"""The zstd level. Level 3 made the Madrid data only 4 % smaller, and took 1.6 times as long."""


def by_day(table: pa.Table) -> list[tuple[str, pa.Table]]:
    """Split a table by the UTC day of time_accepted. Days ascend, and the row order is preserved."""
    days = np.floor_divide(int64s(table.column("time_accepted")), DAY_US)
    found = np.unique(days)
    if len(found) == 1:
        return [(date_of(int(found[0]) * DAY_US), table)]
    return [(date_of(int(day) * DAY_US), table.filter(flags(days == day))) for day in found]


class _PausingSink(io.BytesIO):
    """Pauses at each write. pyarrow encodes a whole row group in one call, but writes it column by column."""

    def __init__(self, pause: Callable[[], None]) -> None:
        self._pause = pause

    def write(self, data: Any) -> int:
        self._pause()
        return super().write(data)


def encode_segment(tables: Iterable[pa.Table], pause: Callable[[], None] = lambda: None) -> bytes:
    """Return the Parquet file with these rows. `pause` is called between the steps of the work."""
    sink = _PausingSink(pause)
    with pq.ParquetWriter(
        sink,
        SCHEMA,
        compression="zstd",
        compression_level=COMPRESSION_LEVEL,
        write_batch_size=PAGE_ROWS,
        use_dictionary=["publisher", "epoch", "slot", *_NESTED_DICTIONARY_COLUMNS],
        write_statistics=["offset", "slot", "epoch", "publisher", "sequence", "time_accepted", "time_released"],
    ) as writer:
        row_group: list[pa.Table] = []
        size = 0
        for table in tables:
            pause()
            table_bytes = table.nbytes
            if row_group and size + table_bytes > ROW_GROUP_BYTES:
                writer.write_table(pa.concat_tables(row_group))
                row_group, size = [], 0
            row_group.append(table)
            size += table_bytes
            if size >= ROW_GROUP_BYTES or sum(map(len, row_group)) >= ROW_GROUP:
                writer.write_table(pa.concat_tables(row_group))
                row_group, size = [], 0
        if row_group:
            writer.write_table(pa.concat_tables(row_group))
    return sink.getvalue()


_NESTED_DICTIONARY_COLUMNS = [
    "numbers.key_value.key",
    "integers.key_value.key",
    "strings.key_value.key",
    "strings.key_value.value",
    "flags.key_value.key",
    "nulls.list.element",
    "clients.list.element",
    "subscriptions.list.element",
]


class MemoryTaken:
    """Measures the decoded size of a segment's rows, for `Segment.memory` and `Segment.step`."""

    def __init__(self) -> None:
        self.memory = self.step = 0
        self._rows = self._bytes = 0  # of the current window of at most STEP_ROWS rows

    def add(self, table: pa.Table) -> None:
        for first in range(0, len(table), STEP_ROWS):
            part = table.slice(first, STEP_ROWS)
            size = part.nbytes
            self.memory += size
            if self._rows + len(part) > STEP_ROWS:
                self._rows = self._bytes = 0
            self._rows += len(part)
            self._bytes += size
            self.step = max(self.step, self._bytes)


class _Statistics:
    """An iterator over tables that collects a segment's statistics while the segment is written."""

    def __init__(self, tables: Iterable[pa.Table]) -> None:
        self._tables = tables
        self.slot = self.first = self.last = self.rows = 0
        self.decoded_size = MemoryTaken()
        self.epochs: tuple[int, int] | None = None  # (minimum, maximum)
        self.times: tuple[int, int] | None = None  # (minimum, maximum)

    def __iter__(self) -> Iterator[pa.Table]:
        for number, table in enumerate(self._tables):
            if not number:
                self.slot = int(table.column("slot")[0].as_py())
                self.first = int(table.column("offset")[0].as_py())
            self.last = int(table.column("offset")[-1].as_py())
            self.epochs = _widened(self.epochs, int64s(table.column("epoch")))
            self.times = _widened(self.times, int64s(table.column("time_accepted")))
            self.rows += len(table)
            self.decoded_size.add(table)
            yield table


def _widened(bounds: tuple[int, int] | None, values: np.ndarray) -> tuple[int, int]:
    least, greatest = int(values.min()), int(values.max())
    return (least, greatest) if bounds is None else (min(least, bounds[0]), max(greatest, bounds[1]))


def write_segment(
    disk: Disk, tables: Iterable[pa.Table], day: str, name: str, pause: Callable[[], None] = lambda: None
) -> Segment:
    """Durably write one exit point's rows of one day as a Parquet segment, and return its manifest entry.

    Args:
        tables: One or more non-empty tables.
        name: A suffix that distinguishes the file from others with the same first offset.
    """
    statistics = _Statistics(tables)
    data = encode_segment(statistics, pause)
    folder = folder_of(day)
    full = f"{statistics.slot:05d}-{statistics.first:016d}-{name}.parquet"
    write_whole(disk, folder, full, data)
    return _entry(f"{folder}/{full}", data, statistics)


def describe_segment(path: str, data: bytes) -> Segment:
    """Decode a segment's file, and return its manifest entry. Raises pyarrow's errors, which include OSError."""
    batches = pq.ParquetFile(pa.BufferReader(data)).iter_batches(STEP_ROWS // 4, use_threads=False)
    statistics = _Statistics(pa.Table.from_batches([batch]) for batch in batches)
    for _ in statistics:
        pass
    return _entry(path, data, statistics)


def _entry(path: str, data: bytes, statistics: _Statistics) -> Segment:
    assert statistics.epochs is not None, "no rows"
    assert statistics.times is not None, "no rows"
    return Segment(
        path=path,
        slot=statistics.slot,
        first=statistics.first,
        last=statistics.last,
        rows=statistics.rows,
        bytes=len(data),
        checksum=zlib.crc32(data),
        date=path.partition("/")[0].removeprefix("date="),
        epoch_first=statistics.epochs[0],
        epoch_last=statistics.epochs[1],
        time_first_us=statistics.times[0],
        time_last_us=statistics.times[1],
        memory=statistics.decoded_size.memory,
        step=statistics.decoded_size.step,
    )
