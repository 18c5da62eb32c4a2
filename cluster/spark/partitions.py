"""Divides segments into Spark input partitions, and reads a partition as Arrow batches.

If compaction replaces a segment after planning, the task reads the same rows from the new file. Rows deleted by
retention fail the query, unless failOnDataLoss is false.
"""

import logging
import operator
from collections.abc import Iterator, Sequence
from datetime import date
from functools import reduce
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql.datasource import InputPartition

from cluster.errors import SparkError
from cluster.helpers.installation import source_name
from cluster.output import evaluate
from cluster.output.disk import open_disk
from cluster.output.errors import OffsetsGoneError
from cluster.output.manifest import Segment
from cluster.output.payloads import original_payloads, without_payloads
from cluster.output.reader import Log
from cluster.output.schema import SCHEMA
from cluster.output.subscribed import subscribed_rows
from cluster.spark.columns import DATE, PAYLOAD
from cluster.spark.options import Options

BYTES_MIN, BYTES_MAX = 2 * 2**20, 16 * 2**20
"""Bounds on the compressed size of the segments that one Spark task reads."""

BATCH_ROWS = 16_384

_log = logging.getLogger(source_name(__name__))


class Piece(NamedTuple):
    """The rows of a segment with offsets in [first, stop), or all its rows if both are None."""

    segment: Segment
    first: int | None = None
    stop: int | None = None


class SegmentPartition(InputPartition):
    """The segment ranges that one Spark task reads, in order."""

    def __init__(self, pieces: Sequence[Piece]) -> None:
        super().__init__(None)
        self.pieces = tuple(pieces)


def plan_partitions(pieces: Sequence[Piece], cores: int) -> list[SegmentPartition]:
    """Group log segments into Spark input partitions, aiming for two partitions per core.

    The segments stay in order, and each partition reads from only one exit point's log.
    """
    total = sum(piece.segment.bytes for piece in pieces)
    bytes_max = max(BYTES_MIN, min(BYTES_MAX, total // (2 * cores)))
    found: list[SegmentPartition] = []
    together: list[Piece] = []
    size = 0
    for piece in pieces:
        if together and (size + piece.segment.bytes > bytes_max or piece.segment.slot != together[0].segment.slot):
            found.append(SegmentPartition(together))
            together, size = [], 0
        together.append(piece)
        size += piece.segment.bytes
    return [*found, SegmentPartition(together)] if together else found


def read_partition(partition: SegmentPartition, schema: pa.Schema, options: Options) -> Iterator[pa.RecordBatch]:
    """Yield an input partition's rows as non-empty batches with the given schema.

    Raises:
        SparkError: Retention has deleted the rows.
        OutputError: A segment is corrupt.
    """
    log = Log(open_disk(options.path))
    plain = list(dict.fromkeys("strings" if name == PAYLOAD else name for name in schema.names if name != DATE))
    needed = list(plain)
    if options.filter is not None:
        needed += [name for name in ("publisher", *evaluate.COLUMNS) if name not in plain]
    if not needed:
        needed = ["slot"]  # a query for `date` alone still needs the row count
    for piece in partition.pieces:
        bounds = _between("offset", piece.first, piece.stop)
        bounds += _between("time_accepted", options.since_us, options.until_us)
        wanted = reduce(operator.and_, bounds) if bounds else None
        try:
            for batch in log.batches(piece.segment, needed, wanted, BATCH_ROWS):
                if options.filter is not None:
                    batch = batch.filter(pa.array(subscribed_rows(options.filter, batch)))
                if batch.num_rows:
                    yield fit(batch, schema, piece.segment.date)
        except OffsetsGoneError as error:
            gone(options, error)


def _between(column: str, first: int | None, stop: int | None) -> list[pc.Expression]:
    kind = SCHEMA.field(column).type
    bounds = (operator.ge, first), (operator.lt, stop)
    return [holds(pc.field(column), pa.scalar(bound, kind)) for holds, bound in bounds if bound is not None]


def fit(batch: pa.RecordBatch, schema: pa.Schema, day: str) -> pa.RecordBatch:
    """Reorder and cast a batch's columns to the schema, adding the columns `date` and `payload` if requested."""
    columns: list[Any] = []
    for field in schema:
        if field.name == DATE:
            constant = pa.scalar(date.fromisoformat(day), pa.date32())
            columns.append(pa.repeat(constant, batch.num_rows))
            continue
        column = original_payloads(batch.column("strings")) if field.name == PAYLOAD else batch.column(field.name)
        if field.name == "strings":
            column = without_payloads(column)
        columns.append(column if column.type == field.type else column.cast(field.type))
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def gone(options: Options, error: OffsetsGoneError) -> None:
    """Raise SparkError for rows deleted by retention, or only log a warning if failOnDataLoss is false."""
    if options.fail_on_data_loss:
        raise SparkError(f"{error}; option failOnDataLoss=false skips the deleted rows") from error
    _log.warning("%s: %s; skipping the deleted rows", options.path, error)
