"""Loads the next batch of the log into a table."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable
from contextlib import ExitStack

import pyarrow.parquet as pq
from msgspec.structs import replace
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import REJECTED_SUFFIX, TableSettings
from cluster.output.reader import Log
from cluster.spark.pipeline import columns, typed
from cluster.spark.pipeline.columns import RESCUED, Columns
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.state import Batch, next_batch, position
from cluster.spark.pipeline.status import view_of
from cluster.spark.segments import copied, read_ranges, replanning
from cluster.spark.storage import SparkStorage

TASK_ROWS = 100_000
"""A batch gets one task, and thus one file, for each of this many rows, or fewer."""
GENERAL_BATCHES = 20
"""After a batch that `plain_rows` could not load, this many batches do not try it."""

logger = logging.getLogger(__name__)


class BatchLoader:
    """Writes and commits batches.

    Args:
        table: Returns a table of the lake by its name.
        begin: Called with a description of a step before the step uses Spark.
    """

    def __init__(self, spark: SparkSession, table: Callable[[str], Table], begin: Callable[[str], None]) -> None:
        self._spark = spark
        self._table = table
        self._begin = begin
        self._general_batches: dict[str, int] = {}

    def load(self, storage: SparkStorage, log: Log, table: Table, settings: TableSettings, rows_max: int) -> None:
        self.log = log
        table.add_columns(columns.with_declared(table.columns, settings))
        _, offsets = position(table.state, view_of(self.log, table.state))
        if any(offsets.get(slot, 0) > there.next for slot, there in self.log.slots().items()):
            self.log.refresh()  # another process may have loaded rows that were committed during this round
        attempts = itertools.count()

        def write() -> tuple[Batch, Columns, list[DataFile]]:
            # A repeated batch does not grow. It would again end in the newest segments, which compaction deletes first.
            nonlocal rows_max
            planned = next_batch(table.state, view_of(self.log, table.state), rows_max, time.time())
            rows_max = planned.rows or rows_max
            return self._write_batch(storage, table, settings, planned, is_repeated=next(attempts) > 0)

        batch, found, files = replanning(self.log, write)
        if batch.state == table.state:
            return
        table.add_columns(found)
        if batch.state.positions.keys() - table.state.positions.keys() and table.state.rows:
            logger.warning("table %s: the matched output has a new ID; its new rows are appended", table.name)
        table.commit(batch.state, files)
        for gap in batch.gaps:
            lost = f"offsets {gap.first} to {gap.stop - 1} of slot {gap.slot}"
            logger.warning("table %s: the matched output no longer has the unread %s", table.name, lost)

    def _write_batch(
        self, storage: SparkStorage, table: Table, settings: TableSettings, batch: Batch, *, is_repeated: bool
    ) -> tuple[Batch, Columns, list[DataFile]]:
        """Write a batch's files, and return them with the state and the columns to commit."""
        if not batch.ranges:
            return batch, table.columns, []
        self._begin(f"table {table.name}: loading {batch.rows:,} rows")
        number = table.state.batch + 1
        with SparkStorage(self._spark, self.log.disk) as source, ExitStack() as stack:
            self._limit_decoded_rows(batch)
            rows = read_ranges(source, self.log, batch.ranges)
            if is_repeated:
                # Compaction replaces a slot's last segment again and again, and may delete it during the queries below.
                # They therefore read a copy of the rows, which takes only one short scan of the files.
                stack.enter_context(copied(rows))
            (accepted, failed), tasks = typed.split(rows, settings), batch.rows // TASK_ROWS + 1
            found, files, rescued = self._write_accepted(storage, table, settings, accepted, number, tasks)
            count, rejected = sum(one.rows for one in files), []
            if settings.expect and count < batch.rows:
                rows = typed.rejected_rows(failed, settings, number).coalesce(tasks)
                rejected = [one for one, _ in self._table(table.name + REJECTED_SUFFIX).write(storage, rows)]
        state = batch.state
        if files or rejected:
            state = replace(state, batch=number, rows=state.rows + count, rescued=state.rescued + rescued)
            state = replace(state, rejected=state.rejected + sum(one.rows for one in rejected), rejected_files=rejected)
        return batch._replace(state=state), found, files

    def _write_accepted(
        self, storage: SparkStorage, table: Table, settings: TableSettings, rows: DataFrame, number: int, tasks: int
    ) -> tuple[Columns, list[DataFile], int]:
        """Write typed rows, and return their columns, their files and the number of rescued values."""

        def write(convert: Callable[..., DataFrame], found: Columns) -> list[tuple[DataFile, pq.FileMetaData]]:
            # Coalescing any earlier would make Spark copy every row's maps.
            return table.write(storage, convert(rows, found, settings, number).coalesce(tasks))

        found = table.columns
        if not table.state.rows:
            found = columns.with_found(found, typed.first_attributes(rows), settings)
        waiting = self._general_batches.pop(table.name, 0)
        written = write(typed.typed_rows if waiting else typed.plain_rows, found)
        self._general_batches[table.name] = max(waiting - 1, 0)
        # An attribute without a column is always rescued, so most batches need no scan for new attributes.
        if any(_has_rescued(footer) for _, footer in written):
            tried = found
            if columns.has_space(table.columns):
                found = columns.with_found(table.columns, typed.new_attributes(rows, table.columns), settings)
            if found == tried:
                self._general_batches[table.name] = GENERAL_BATCHES
            if found != tried or not waiting:
                written = write(typed.typed_rows, found)
        rescued = 0
        if rescuing := [one for one, footer in written if _has_rescued(footer)]:
            values = table.read(storage, rescuing, {RESCUED: columns.TEXT_MAP}).select(F.explode(RESCUED))
            rescued = values.count()
        return found, [one for one, _ in written], rescued

    def _limit_decoded_rows(self, batch: Batch) -> None:
        """Make Spark decode fewer rows at a time if they are large, because its default can take gigabytes."""
        steps = [one.step for slot, offsets in batch.ranges.items() for one in self.log.segments(slot, *offsets)]
        rows = 4096 * 2**25 // max([2**25, *steps])
        self._spark.conf.set("spark.sql.parquet.columnarReaderBatchSize", str(max(rows, 1)))


def _has_rescued(footer: pq.FileMetaData) -> bool:
    """Return whether a file may have rescued values. Parquet omits the statistics of very long names."""
    place = next(one for one in range(footer.num_columns) if footer.schema.column(one).max_repetition_level)
    names = (footer.row_group(one).column(place) for one in range(footer.num_row_groups))
    return any(one.statistics is None or one.statistics.null_count != one.num_values for one in names)
