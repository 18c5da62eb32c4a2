"""Loads the next batch of the log into a table, usually with one Spark job.

A query and its files have only the columns for the batch's *shape*: its attributes and their types. The driver reads a
small batch itself to find the shape (a *survey*), and assumes that a large batch is like the earlier ones. A value that
fits no column is *rescued*, which means stored as text in the column `_rescued`.

The first attempt is usually a *trial*: a faster query that only detects whether anything needs rescuing. If so, the
batch is written again with the general query, after Spark has listed its attributes if they are not known.
"""

import itertools
import logging
import time
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache

from msgspec.structs import replace
from pyspark.sql import DataFrame, SparkSession

from cluster.config.pipeline import REJECTED_SUFFIX, TableSettings
from cluster.helpers.installation import source_name
from cluster.language.filter import parse
from cluster.language.text import tree_of_text
from cluster.output import evaluate
from cluster.output.reader import Log
from cluster.output.subscribed import subscribed_rows
from cluster.payloads.reading_time import STAMPS
from cluster.spark.filters import RESULT_MARKS
from cluster.spark.pipeline import tuning
from cluster.spark.pipeline.columns import MAPS, NAME_MAX, NUMERALS, RESCUED, Columns, Layout, Shape, with_declared
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.derived import corrected, strictly, unfed
from cluster.spark.pipeline.erasing import has_lake_erasures, without_erased
from cluster.spark.pipeline.files import DataFile, rows_in
from cluster.spark.pipeline.quantities import is_numeral
from cluster.spark.pipeline.state import Batch, State, next_batch, position
from cluster.spark.pipeline.status import view_of
from cluster.spark.pipeline.typed import COUNTED_MAX, Converter, Survey, shape_of
from cluster.spark.segments import copied, read_ranges, replanning
from cluster.spark.storage import SparkStorage
from cluster.wire.content import CONTENT

TASK_ROWS = 100_000
"""A batch gets one task, and thus one file, for each of this many rows, or fewer."""
GENERAL_BATCHES = 20
"""After a batch has rescued values that no new column would hold, this many batches skip the trial."""
FUSED_LOOKUPS = 60
"""The most map lookups per row for which a trial uses Spark's whole-stage code generation (`tuning.fuse`)."""
RESCUED_NAMES, RESCUED_HASHES = 100, 2000  # the limits of `State.rescued_values` and `State.rescued_hashes`

logger = logging.getLogger(source_name(__name__))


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
        self._converters: dict[str, Converter] = {}
        self._learnt_shapes: dict[str, Shape] = {}  # by table: the union of the shapes learnt so far
        self._no_trial_until: dict[str, int] = {}  # by table: the last batch that skips the trial
        self._warn_once = cache(logger.warning)

    def load(self, storage: SparkStorage, log: Log, table: Table, settings: TableSettings, rows_max: int) -> None:
        table.add_columns(with_declared(table.columns, settings))
        _, offsets = position(table.state, view_of(log, table.state))
        if any(offsets.get(slot, 0) > there.next for slot, there in log.slots().items()):
            log.refresh()  # another process may have loaded rows that were committed during this round
        attempts = itertools.count()

        def write() -> tuple[Batch, State, Columns, list[DataFile]]:
            # A repeated batch does not grow. It would again end in the newest segments, which compaction deletes first.
            nonlocal rows_max
            batch = next_batch(table.state, view_of(log, table.state), rows_max, time.time())
            rows_max = batch.rows or rows_max
            is_repeated = next(attempts) > 0
            survey = _survey(log, batch, settings) if 0 < batch.rows <= tuning.INTERPRETED_ROWS else None
            if not (count := survey.rows if survey else batch.rows):
                return batch, batch.state, table.columns, []
            self._begin(f"table {table.name}: loading {batch.rows:,} rows")
            with SparkStorage(self._spark, log.disk) as source, ExitStack() as stack:
                tuning.limit_decoded_rows(self._spark, _row_bytes(log, batch))
                rows = without_erased(read_ranges(source, log, batch.ranges), table.state)
                if is_repeated:
                    # Compaction replaces a slot's last segment again and again, and may delete it during the queries.
                    # They therefore read a copy of the rows, which takes only one short scan of the files.
                    stack.enter_context(copied(rows))
                return batch, *self.write(storage, table, settings, rows, table.columns, batch.state, count, survey)

        batch, state, columns, files = replanning(log, write)
        if state == table.state:
            return
        table.add_columns(columns, replace(table.state, sources=state.sources))
        if state.positions.keys() - table.state.positions.keys() and table.state.rows > table.state.imports.rows:
            logger.warning("table %s: the matched output has a new ID; its new rows are appended", table.name)
        table.commit(state, files)
        for gap in batch.gaps:
            lost = f"offsets {gap.first} to {gap.stop - 1} of slot {gap.slot}"
            logger.warning("table %s: the matched output no longer has the unread %s", table.name, lost)

    def write(
        self,
        storage: SparkStorage,
        table: Table,
        settings: TableSettings,
        rows: DataFrame,
        columns: Columns,
        state: State,
        count: int,
        survey: Survey | None = None,
    ) -> tuple[State, Columns, list[DataFile]]:
        """Write at most `count` rows of the log as the batch that follows `state`, and return what to commit."""
        tuning.tune(self._spark, count)
        number, tasks = state.batch + 1, count // TASK_ROWS + 1
        rejected = []
        with strictly(self._spark, settings):
            converter = self._converters.get(table.name)
            if converter is None or converter.table != settings:
                converter = self._converters[table.name] = Converter(self._spark, settings)
            accepted, failed, non_readings = converter.split(rows, survey)

            known = converter.layout(columns, state.sources)
            layout, files, rescued = self._write_accepted(storage, table, accepted, known, state, count, survey)
            if failed is not None and rows_in(files) < count:
                failed = converter.rejected_rows(failed, number).coalesce(tasks)
                rejected = self._table(table.name + REJECTED_SUFFIX).write(storage, failed)
            if non_readings is not None and rows_in(files + rejected) < count:
                state = replace(state, not_readings=state.not_readings + non_readings.coalesce(tasks).count())
        for name in unfed(settings, layout.by_attribute) if files else ():
            self._warn_once("table %s: derive.%s uses no attribute that a reading has had so far", table.name, name)
        if files or rejected:
            state = replace(with_rescued(state, rescued), batch=number, rows=state.rows + rows_in(files))
            state = replace(state, rejected=state.rejected + rows_in(rejected), rejected_files=rejected)
            # Each list alternates between the start and the end of a correction, so an odd length means active.
            active = {name for name, batches in state.corrected.items() if len(batches) % 2}
            toggled = {name: [*state.corrected.get(name, ()), number] for name in active ^ corrected(settings)}
            state = replace(state, corrected=state.corrected | toggled)
        return replace(state, sources=layout.sources), layout.columns, files

    def _write_accepted(
        self,
        storage: SparkStorage,
        table: Table,
        rows: DataFrame,
        old_layout: Layout,
        state: State,
        count: int,
        survey: Survey | None,
    ) -> tuple[Layout, list[DataFile], Counter[str]]:
        """Write the rows with a guessed layout, and again if rescued values show that the guess or the trial failed.

        Returns the final layout, the files, and the number of rescued values by attribute.
        """
        converter, number = self._converters[table.name], state.batch + 1
        # An MQTT message's raw content is never rescued, so nothing would show that it is missing from the shape.
        settings, learnt = converter.table, self._learnt_shapes.setdefault(table.name, {CONTENT: {"strings"}})

        def write(layout: Layout, shape: Shape, is_trial: bool) -> tuple[list[DataFile], Counter[str]]:
            # Coalescing any earlier would make Spark copy every row's maps.
            typed = converter.typed_rows(rows, layout, shape, number, is_trial=is_trial)
            typed = typed.coalesce(count // TASK_ROWS + 1)
            lookups = sum(len(maps - {NUMERALS}) for maps in shape.values())
            is_short = is_trial and lookups <= FUSED_LOOKUPS and not settings.derive
            tuning.fuse(self._spark, is_short and count > tuning.INTERPRETED_ROWS)
            written = table.write(storage, typed)
            tuning.fuse(self._spark, False)
            return written, rescued_in(table, written)

        def learn(shape: Shape) -> Layout:
            layout = old_layout.with_found(shape, settings)
            for name in shape.keys() & {settings.time, *STAMPS, *layout.by_attribute}:
                learnt[name] = shape[name] | learnt.get(name, set())
            return layout

        # A survey also covers rows that are then left out, and those must not add columns.
        is_exact = survey is not None and not (CONTENT in survey.shape or settings.expect or has_lake_erasures(state))
        if survey and is_exact:
            tried = learn(survey.shape)
        elif state.rows and (survey or len(learnt) > 1):  # `learnt` always has CONTENT, so more means a known shape
            tried = old_layout
        else:
            tried = learn(shape_of(rows, settings, is_sample=True))
        shape = survey.shape if survey else dict(sorted(learnt.items()))  # the same query reuses its compiled code
        assumed = {  # without a survey, any text may be numeric
            name: maps | {NUMERALS} if "strings" in maps and not survey else maps for name, maps in shape.items()
        }
        is_trial = self._no_trial_until.get(table.name, 0) < number and len(shape) <= COUNTED_MAX
        files, rescued = write(tried, assumed, is_trial)
        if not rescued:
            return tried, files, rescued
        # Listing the attributes takes another Spark job, so skip it if the survey shows that no column would be added.
        layout = tried
        suspects = {name: shape[name] for name in rescued if name in shape}
        if not is_exact and (
            is_trial or not survey or tried.with_found(suspects, settings).columns != old_layout.columns
        ):
            layout = learn(shape_of(rows, settings))
        has_learnt = layout.by_attribute != tried.by_attribute or (not survey and learnt != shape)
        if not has_learnt:
            self._no_trial_until[table.name] = number + GENERAL_BATCHES
        if has_learnt or is_trial:
            files, rescued = write(layout, shape if survey else learnt, is_trial=False)
        return layout, files, rescued


def _row_bytes(log: Log, batch: Batch) -> int:
    """Return the size of a batch's larger rows. A segment's `step` is the decoded size of 4,096 rows."""
    steps = (one.step for slot, offsets in batch.ranges.items() for one in log.segments(slot, *offsets))
    return max(steps, default=0) // 4096


def _survey(log: Log, batch: Batch, settings: TableSettings) -> Survey:
    selection, result = parse(settings.selection), tree_of_text(" or ".join(f"{one} is string" for one in RESULT_MARKS))
    count, shape = 0, Shape()
    for slot, offsets in batch.ranges.items():
        for part in log.rows(slot, *offsets, ["publisher", *evaluate.COLUMNS]):
            for rows in part.to_batches():
                selected = rows.filter(subscribed_rows(selection, rows) & ~evaluate.true_rows(result, rows))
                count += len(selected)
                numerals = selected["strings"].keys.filter(is_numeral(selected["strings"].items))
                for one, names in {**{one: selected[one].keys for one in MAPS}, NUMERALS: numerals}.items():
                    for name in names.unique().to_pylist():
                        shape.setdefault(name, set()).add(one)
    return Survey(count, count == batch.rows, shape)


def with_rescued(state: State, rescued: Counter[str]) -> State:
    values = dict(state.rescued_values)
    for name, count in rescued.items():
        values[name[:NAME_MAX]] = values.pop(name[:NAME_MAX], 0) + count  # the most recent name goes last
    new = {zlib.crc32(name.encode()) for name in rescued}.difference(state.rescued_hashes)
    hashes = [*state.rescued_hashes, *new][-RESCUED_HASHES:]
    state = replace(state, rescued_attributes=state.rescued_attributes + len(new), rescued_hashes=hashes)
    recent = dict([*values.items()][-RESCUED_NAMES:])
    return replace(state, rescued=state.rescued + rescued.total(), rescued_values=recent)


def may_have_rescued(table: Table, file: DataFile) -> bool:
    """Return whether a file's statistics allow for rescued values. Very long names have no statistics."""
    with table.open(file) as opened:
        footer = opened.metadata
        indexes = [at for at, path in enumerate(opened.reader.column_paths) if path[0] == RESCUED]  # keys, then values
    key_chunks = (footer.row_group(one).column(at) for one in range(footer.num_row_groups) for at in indexes[:1])
    return any(one.statistics is None or one.statistics.null_count != one.num_values for one in key_chunks)


def rescued_in(table: Table, files: list[DataFile]) -> Counter[str]:
    """Count the rescued values by attribute."""
    counts = Counter[str]()
    for opened in (table.open(one) for one in files if may_have_rescued(table, one)):
        for rows in opened.iter_batches(1024, columns=[RESCUED], use_threads=False):
            counts.update({one["values"]: one["counts"] for one in rows[RESCUED].keys.value_counts().to_pylist()})
    return counts
