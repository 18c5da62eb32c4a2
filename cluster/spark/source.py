"""The Spark data source `kittiwake`, which reads the matched output in batch and in Structured Streaming.

    spark.read.format("kittiwake").option("filter", "no2 > 40").option("since", "2017-06-01").load("out/")
    spark.readStream.format("kittiwake").option("maxOffsetsPerTrigger", 100_000).load("out/")

A DataFrame holds the rows committed at its first query, after sealing any write-ahead files of a stopped cluster. A
micro-batch is a range of offsets per slot, whose rows compaction never changes. A restarted query therefore repeats the
same batch, and an idempotent sink (Spark's file sink, Delta Lake) gets each row exactly once. Each task leaves out the
rows that are erased when it starts.

Rows lost to retention or corruption fail the query, unless failOnDataLoss is false. See `options.py` for all options.
Requires this package on the executors. `writer.py` is the way back to the broker.
"""

from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)
from pyspark.sql.types import StructType

from cluster.errors import SparkError
from cluster.helpers.resources import whole_cores
from cluster.output.errors import OffsetsGoneError
from cluster.output.reader import Log
from cluster.spark import offsets
from cluster.spark.columns import arrow_schema, spark_schema
from cluster.spark.offsets import LOG, Position
from cluster.spark.opening import accepted_times, check_lost, in_period, open_sealed
from cluster.spark.options import Options, read_options
from cluster.spark.partitions import Piece, SegmentPartition, gone, plan_partitions, read_partition
from cluster.spark.writer import BatchWriter, StreamWriter


class MatchedOutput(DataSource):
    @classmethod
    def name(cls) -> str:
        return "kittiwake"

    @cached_property
    def checked(self) -> Options:
        return read_options(self.options)

    def schema(self) -> StructType:
        return spark_schema(self.checked.columns)

    def reader(self, schema: StructType) -> DataSourceReader:
        return BatchReader(self.checked, schema)

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:
        return StreamReader(read_options(self.options, is_stream=True), schema)

    def writer(self, schema: StructType, overwrite: bool) -> BatchWriter:
        return BatchWriter(self.options, schema, overwrite)

    def streamWriter(self, schema: StructType, overwrite: bool) -> StreamWriter:
        return StreamWriter(self.options, schema)


class BatchReader(DataSourceReader):
    """Reads the rows that are committed when a DataFrame's first query is planned.

    Spark reuses the reader and its partitions for all queries on the DataFrame, so only options may select rows. With
    `pushFilters`, one query's filter would remove rows from later queries, even if it served only to skip files.
    """

    def __init__(self, options: Options, schema: StructType) -> None:
        self._options = options
        self._schema = arrow_schema(schema)

    def partitions(self) -> Sequence[InputPartition]:
        log = open_sealed(self._options.path)
        for slot in log.slots():
            check_lost(self._options, log, slot, 0, log.slots()[slot].next)
        pieces = [Piece(one) for one in log.segments() if in_period(self._options, one)]
        return plan_partitions(pieces, whole_cores())

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        if isinstance(partition, SegmentPartition):  # Spark passes a placeholder if there are no partitions
            yield from read_partition(partition, self._schema, self._options)


class StreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads the log of matched publications for Spark Structured Streaming.

    A Spark offset maps each exit point's number to the next offset in its log; see `offsets.py`.
    """

    def __init__(self, options: Options, schema: StructType) -> None:
        self._options = options
        self._schema = arrow_schema(schema)
        self._log: Log | None = None
        self._target: offsets.Offsets | None = None  # where a query with the `availableNow` trigger stops

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the open log from pickling, because workers open their own."""
        return {**self.__dict__, "_log": None}

    def initialOffset(self) -> Position:
        log = self._refreshed()
        chosen = self._options.starting_offsets
        if not isinstance(chosen, str):
            offsets.check_log(log, self._options.starting_log, chosen)
        return offsets.to_json(offsets.starting(chosen, log.slots()), log)

    def getDefaultReadLimit(self) -> ReadLimit:
        rows_max = self._options.max_offsets_per_trigger
        return ReadAllAvailable() if rows_max is None else ReadMaxRows(rows_max)

    def prepareForTriggerAvailableNow(self) -> None:
        """Record the current end of the log, at which a query with the `availableNow` trigger stops."""
        self._target = _ends(self._refreshed())

    def latestOffset(self, start: Position, limit: ReadLimit) -> Position:
        log = self._refreshed()
        begin = _offsets_in(log, start)
        ends = _ends(log)
        if self._target is not None:
            # Rows and slots added after the AvailableNow trigger started are left for the next run.
            ends = {slot: min(end, max(self._target.get(slot, 0), begin.get(slot, 0))) for slot, end in ends.items()}
        if not self._options.fail_on_data_loss:
            # Skip rows deleted by retention, so that they do not count towards the read limit.
            begin |= {slot: max(begin.get(slot, 0), one.first) for slot, one in log.slots().items()}
        rows_max = limit.max_rows if isinstance(limit, ReadMaxRows) else None
        end = offsets.advance(begin, ends, rows_max, partial(accepted_times, self._options, log))
        # If only the ID differed, Spark would run an empty micro-batch.
        return start if end == offsets.from_json(start) else offsets.to_json(end, log)

    def reportLatestOffset(self) -> Position:
        log = self._refreshed()
        return offsets.to_json(_ends(log), log)

    def partitions(self, start: Position, end: Position) -> Sequence[InputPartition]:
        """Return the input partitions for the offsets from `start` up to but excluding `end`."""
        log = self._refreshed()
        begin = _offsets_in(log, start)
        pieces: list[Piece] = []
        for slot, stop in _offsets_in(log, end).items():
            first = begin.get(slot, 0)
            if first >= stop:
                continue
            available = log.slots().get(slot)
            if available is None or available.next < stop:
                raise SparkError(
                    f"slot {slot}: the checkpoint names offsets up to {stop}, and the log ends at "
                    f"{0 if available is None else available.next}: the checkpoint belongs to another log"
                )
            if first < available.first:
                gone(self._options, OffsetsGoneError(slot, first, available.first))
            check_lost(self._options, log, slot, first, stop)
            for segment in log.segments(slot, first, stop):
                inside = first <= segment.first and segment.last < stop
                if in_period(self._options, segment):
                    pieces.append(Piece(segment) if inside else Piece(segment, first, stop))
        return plan_partitions(pieces, whole_cores())

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        assert isinstance(partition, SegmentPartition)
        yield from read_partition(partition, self._schema, self._options)

    def commit(self, end: Position) -> None:
        """Do nothing, because retention does not wait for readers."""

    def _refreshed(self) -> Log:
        if self._log is None:
            self._log = open_sealed(self._options.path)
        else:
            self._log.refresh()
        return self._log


def _ends(log: Log) -> offsets.Offsets:
    return {slot: one.next for slot, one in log.slots().items()}


def _offsets_in(log: Log, position: Position) -> offsets.Offsets:
    """Return the offsets of a saved position. Raises SparkError if it belongs to another log."""
    found = offsets.from_json(position)
    offsets.check_log(log, position.get(LOG), found)
    return found
