"""Reads Parquet segments in bounded memory.

The compressed file is read whole and checked against the manifest's CRC-32. Its decoded rows may be thousands of times
larger, so they are decoded in batches sized from the manifest's memory statistics. Older segments lack those
statistics, and are decoded a few rows at a time.
"""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from cluster.output.disk import Disk
from cluster.output.errors import OutputError
from cluster.output.manifest import Segment
from cluster.output.rows import int64s
from cluster.output.schema import PLAIN, SCHEMA
from cluster.output.segments import ROW_GROUP, STEP_ROWS, MemoryTaken

BATCH_BYTES = 32 << 20
"""Target memory size of a decoded batch. A batch may be twice as large if row sizes vary."""
UNCOUNTED_ROWS = 1024
"""The rows to decode at once if a segment's decoded size is unknown: 64 MiB if each has a 64 KiB string."""
TABLE_BYTES = 1 << 30
"""Larger tables stay chunked, because one Arrow chunk holds at most 2 GiB of text."""
_ATTRIBUTE_NAME_COLUMNS = [f"{column}.key_value.key" for column in ("numbers", "integers", "strings", "flags")]


def read_segment(
    disk: Disk, segment: Segment, columns: list[str] | None = None, filter: pc.Expression | None = None
) -> pa.Table:
    """Read a whole segment into memory, optionally selecting `columns` and filtering rows.

    Raises:
        FileNotFoundError: The segment's file does not exist.
        OutputError: The file does not match the manifest.
    """
    file = _opened(checked_bytes(disk, segment), segment)
    needed = None if filter is not None else columns
    if 0 < segment.memory < TABLE_BYTES:
        with _decoding(segment):
            table = file.read(columns=needed)
    else:
        table = pa.Table.from_batches(list(_decoded(file, segment, needed or SCHEMA.names, None, segment.rows)))
        if table.nbytes < TABLE_BYTES:
            table = table.combine_chunks()
    if filter is not None:
        table = table.filter(filter)
    return table if columns is None else table.select(columns)


def read_batches(
    disk: Disk,
    segment: Segment,
    filter: pc.Expression | None = None,
    *,
    columns: list[str] | None = None,
    rows_max: int = ROW_GROUP,
    offsets: range | None = None,
) -> Iterator[pa.RecordBatch]:
    """Iterate over a segment's rows in order, holding only the compressed file and one batch in memory.

    Raises as `read_segment` when called, and OutputError during iteration if decoding fails.

    Args:
        filter: A pyarrow expression over the scalar columns (`schema.PLAIN`). Also used to skip row groups.
        offsets: The range of offsets to read, or None for all.
    """
    data = checked_bytes(disk, segment)
    return _batches(data, segment, columns or SCHEMA.names, filter, rows_max, offsets)


def scan_batches(
    disk: Disk, segment: Segment, columns: list[str], rows_max: int, offsets: range
) -> Iterator[pa.RecordBatch]:
    """Like `read_batches`, but attribute names may stay dictionary-encoded, which is faster to decode and to search."""
    # Segments of unknown decoded size are read in small batches and joined, which needs plain names.
    file = _opened(checked_bytes(disk, segment), segment, _ATTRIBUTE_NAME_COLUMNS if segment.step else None)
    return _in_range(file, segment, columns, rows_max, offsets)


def _in_range(
    file: pq.ParquetFile, segment: Segment, columns: list[str], rows_max: int, offsets: range
) -> Iterator[pa.RecordBatch]:
    needed = list(dict.fromkeys([*columns, "offset"]))
    for group in _row_groups_with(file, offsets):  # one at a time, because each has its own dictionaries
        for batch in _decoded(file, segment, needed, [group], rows_max):
            ascending = int64s(pa.chunked_array([batch.column("offset")]))
            first, stop = np.searchsorted(ascending, (offsets.start, offsets.stop)).tolist()
            if first < stop:
                yield batch.slice(first, stop - first).select(columns)


def _batches(
    data: bytes,
    segment: Segment,
    columns: list[str],
    filter: pc.Expression | None,
    rows_max: int,
    offsets: range | None,
) -> Iterator[pa.RecordBatch]:
    file = _opened(data, segment)
    if offsets is not None and filter is None:
        yield from _in_range(file, segment, columns, rows_max, offsets)
        return
    groups = None
    if offsets is not None:
        groups = _row_groups_with(file, offsets)
        filter = (pc.field("offset") >= offsets.start) & (pc.field("offset") < offsets.stop) & filter
    elif filter is not None and file.num_row_groups > 1:
        import pyarrow.dataset as ds  # imported late, because it loads pandas, which takes a second

        fragment = ds.ParquetFileFormat().make_fragment(pa.BufferReader(data))
        groups = [group.id for one in fragment.split_by_row_group(filter) for group in one.row_groups]
    if filter is None:
        yield from _decoded(file, segment, columns, None, rows_max)
        return
    needed = list(dict.fromkeys([*columns, *PLAIN]))
    for batch in _decoded(file, segment, needed, groups, rows_max):
        yield from pa.Table.from_batches([batch]).filter(filter).select(columns).to_batches()


def _row_groups_with(file: pq.ParquetFile, offsets: range) -> list[int]:
    groups = []
    for group in range(file.num_row_groups):
        bounds = file.metadata.row_group(group).column(0).statistics  # column 0 is `offset`
        if bounds is None or not bounds.has_min_max or (bounds.min < offsets.stop and bounds.max >= offsets.start):
            groups.append(group)
    return groups


def _decoded(
    file: pq.ParquetFile, segment: Segment, columns: list[str], groups: list[int] | None, rows_max: int
) -> Iterator[pa.RecordBatch]:
    """Decode these row groups (all if None) into batches limited by BATCH_BYTES and `rows_max`."""
    is_measured = segment.step > 0  # `step` is the largest decoded size of STEP_ROWS consecutive rows
    rows = max(BATCH_BYTES * min(STEP_ROWS, segment.rows) // segment.step, 1) if is_measured else UNCOUNTED_ROWS
    with _decoding(segment):
        batches = file.iter_batches(min(rows, rows_max), row_groups=groups, columns=columns, use_threads=False)
    to_join: list[pa.RecordBatch] = []  # the small batches of an unmeasured segment are joined up to the limits
    size = 0
    while True:
        with _decoding(segment):
            batch = next(batches, None)
        if batch is not None and is_measured:
            yield batch
            continue
        batch_bytes = 0 if batch is None else batch.nbytes
        if to_join and (
            batch is None or size + batch_bytes > BATCH_BYTES or sum(map(len, to_join)) + len(batch) > rows_max
        ):
            yield from pa.Table.from_batches(to_join).combine_chunks().to_batches()
            to_join, size = [], 0
        if batch is None:
            return
        to_join.append(batch)
        size += batch_bytes


def measure(disk: Disk, segment: Segment) -> MemoryTaken:
    """Decode a segment to measure the memory size of its rows. Raises as `read_batches`."""
    taken = MemoryTaken()
    for batch in read_batches(disk, segment, rows_max=STEP_ROWS):
        taken.add(pa.Table.from_batches([batch]))
    return taken


def _opened(data: bytes, segment: Segment, as_dictionary: list[str] | None = None) -> pq.ParquetFile:
    with _decoding(segment):
        return pq.ParquetFile(pa.BufferReader(data), read_dictionary=as_dictionary)


@contextmanager
def _decoding(segment: Segment) -> Iterator[None]:
    """Convert pyarrow's decoding errors to an OutputError that names the segment.

    pyarrow raises OSError for corrupt data too, which callers would mistake for a disk error.
    """
    try:
        yield
    except (pa.ArrowException, OSError) as error:
        if isinstance(error, MemoryError):
            raise
        raise OutputError(f"cannot be decoded: {error}", file=segment.path) from error


def checked_bytes(disk: Disk, segment: Segment) -> bytes:
    """Read a segment's file. Raises OutputError if its size or checksum differs from the manifest."""
    data = disk.read(segment.path)
    if len(data) != segment.bytes:
        reason = f"{len(data)} bytes, the manifest says {segment.bytes}"
        raise OutputError(reason, file=segment.path, expected=segment.bytes, found=len(data))
    checksum = zlib.crc32(data)
    if checksum != segment.checksum:
        reason = f"its checksum is {checksum:08x}, the manifest says {segment.checksum:08x}"
        raise OutputError(reason, file=segment.path, expected=segment.checksum, found=checksum)
    return data
