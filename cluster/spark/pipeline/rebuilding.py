"""Builds a table again from its own rows, its rejected rows, and what a changed filter selects in the log.

The new files are written beside the old ones, and one commit exchanges them. Readers see the old table until then, and
after a kill the rebuild starts again.
"""

import contextlib
import secrets
from collections.abc import Callable, Iterator
from functools import partial

from msgspec.structs import replace
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import REJECTED_SUFFIX, PipelineSettings, TableSettings
from cluster.errors import SparkError
from cluster.output.disk import open_disk
from cluster.output.reader import Log
from cluster.spark.attributes import any_of
from cluster.spark.devices import is_reading
from cluster.spark.filters import filter_column
from cluster.spark.pipeline.columns import FIXED, attributes_of, rebuilt, with_declared
from cluster.spark.pipeline.delta import ConflictError, Table, retried
from cluster.spark.pipeline.erasing import without_erased
from cluster.spark.pipeline.files import DataFile, chunks_of, rows_in
from cluster.spark.pipeline.loading import BatchLoader, may_have_rescued
from cluster.spark.pipeline.restoring import restored, restored_rejected
from cluster.spark.pipeline.state import Selection, definition_of, first_state, position, row_settings, selection_of
from cluster.spark.pipeline.status import view_of
from cluster.spark.pipeline.tuning import tune
from cluster.spark.pipeline.upkeep import adopt
from cluster.spark.segments import copied, read_ranges, replanning
from cluster.spark.storage import SparkStorage

_IDENTITY = {"slot": "_slot", "offset": "_offset", "time_accepted": "_accepted"}
"""The columns that identify a row, as named in the log and in a table. The time separates the rows of two logs."""


def request_rebuild(
    log: Log, pipeline: PipelineSettings, name: str, *, discard_history: bool = False, cancel: bool = False
) -> None:
    """Make the following rounds rebuild a table. With `discard_history`, empty it, so that it gets only the log's rows.

    With `cancel`, withdraw the request instead.

    Raises:
        SparkError: There is no such table, or it cannot be rebuilt.
    """
    if name not in pipeline.tables:
        raise SparkError(f"the pipeline has no table {name}; its tables are {', '.join(pipeline.tables)}")
    table, rejected = (Table(open_disk(pipeline.to), name + suffix) for suffix in ("", REJECTED_SUFFIX))
    settings = pipeline.tables[name]

    def request() -> None:
        adopt(log, table, rejected, settings)
        if cancel:
            table.commit(replace(table.state, rebuild=""), [])
        elif discard_history:
            state = replace(first_state(settings, view_of(log)), is_released=table.state.is_released)
            table.reset(with_declared(FIXED, settings), replace(state, rebuild=row_settings(settings)))
        else:
            _check_rebuildable(table, rejected)
            table.commit(replace(table.state, rebuild=row_settings(settings)), [])

    retried(request)


def rebuild(
    spark: SparkSession,
    loader: BatchLoader,
    log: Log,
    table: Table,
    rejected: Table,
    settings: TableSettings,
    size: int,
) -> Iterator[int]:
    """Rebuild a table in steps of about `size` rows, and yield the number of rows that each has read."""
    _check_rebuildable(table, rejected)
    old, selection, tables = table.state, selection_of(settings), [one for one in (table, rejected) if one.exists]
    log_id, offsets = position(old, view_of(log, old))
    ends = {slot: min(offsets.get(slot, 0), bounds.next) for slot, bounds in log.slots().items()}
    # If an older copy has replaced the log, any of its rows may be new.
    is_log_older = any(end < offsets.get(slot, 0) for slot, end in ends.items())
    former_filters = [("false", True)] if is_log_older else old.selections  # "false" has selected nothing
    is_reselected = any(one != selection for one in former_filters)  # the filter has changed, so read the log too
    is_time_hidden = settings.time == old.definition["time"] and not (
        settings.expect or settings.time in settings.columns
    )
    layout = rebuilt(table.columns, settings, old.sources)
    state = replace(old, rows=0, rejected=0, rescued=0, rescued_values={}, sources=layout.sources, is_counted=True)
    columns, files, rejected_files = layout.columns, list[DataFile](), list[DataFile]()
    paths: list[str] = []  # the new files, which are uncommitted until the end

    # Each step reads some rows in the log's form, from the tables (`lake`) or the log (`output`), and writes a batch.
    def read_log(output: SparkStorage, ranges: list[tuple[int, int, int]]) -> DataFrame:
        slots = log.slots()
        available = {at: (max(low, slots[at].first), min(stop, ends[at])) for at, low, stop in ranges if at in ends}
        return read_ranges(output, log, available)

    def read_stored(owner: Table, part: list[DataFile], lake: SparkStorage, output: SparkStorage) -> DataFrame:
        stored = owner.read(lake, part, owner.columns_in(part))
        if owner is table:
            has_rescued = any(may_have_rescued(table, one) for one in part)
            rows = restored(stored, owner.columns, old, has_rescued=has_rescued, is_time_hidden=is_time_hidden)
        else:
            rows = restored_rejected(stored, old)
        if not is_reselected:
            return rows
        # A narrower filter removes only rows that the log still has, so that another rebuild can bring them back.
        ranges = stored.groupBy("_slot").agg(F.min("_offset"), F.max("_offset") + 1).dropna().collect()
        in_log = read_log(output, [(slot, first, stop) for slot, first, stop in ranges])
        return rows.join(in_log.where(~_selects(selection, in_log)), [*_IDENTITY], "anti")

    def read_newly_selected(slot: int, first: int, lake: SparkStorage, output: SparkStorage) -> DataFrame:
        rows = read_log(output, [(slot, first, first + size)])
        # A row that every former filter selects was loaded. If the table lacks it, a user has deleted it.
        rows = rows.where(_selects(selection, rows) & any_of([~_selects(one, rows) for one in former_filters]))
        for one in () if rows.isEmpty() else tables:
            stored = one.read(lake, one.files(), {name: FIXED[name] for name in _IDENTITY.values()})
            stored = stored.where(f"_slot = {slot} AND _offset BETWEEN {first} AND {first + size}")
            rows = rows.join(stored.toDF(*_IDENTITY), [*_IDENTITY], "anti")
        return rows

    def write(read: Callable[[SparkStorage, SparkStorage], DataFrame], count: int, *, is_copied: bool) -> None:
        nonlocal state, columns
        tune(spark, count)
        with SparkStorage(spark, table.lake) as lake, SparkStorage(spark, log.disk) as output:
            rows, everything = without_erased(read(lake, output), old), replace(settings, filter="*", messages="all")
            with copied(rows) if is_copied else contextlib.nullcontext():
                before = replace(state, rejected_files=[])
                state, columns, written = loader.write(lake, table, everything, rows, columns, before, count)
        paths.extend(f"{table.name}/{one.path}" for one in written)
        paths.extend(f"{rejected.name}/{one.path}" for one in state.rejected_files)
        files.extend(written)
        rejected_files.extend(state.rejected_files)

    # A step may query its rows several times. It copies them first if they are slow to restore, or depend on the log.
    steps = [
        (partial(read_stored, one, part), rows_in(part), is_reselected or one is rejected)
        for one in tables
        for part in chunks_of(one.files(), size)
    ]
    for slot, end in ends.items() if is_reselected else ():
        firsts = range(log.slots()[slot].first, end, size)
        steps += [(partial(read_newly_selected, slot, first), min(size, end - first), True) for first in firsts]
    try:
        for read, count, is_copied in steps:
            replanning(log, partial(write, read, count, is_copied=is_copied))
            yield count
        # Another program's VACUUM takes uncommitted files for garbage.
        if not all(one.is_latest() for one in tables) or any(table.lake.size(path) < 0 for path in paths):
            raise ConflictError(table.name)
    except BaseException:  # each attempt would otherwise leave a copy of the table until the vacuum
        for path in paths:
            table.lake.remove(path)
        raise
    state = replace(state, generation=secrets.token_hex(8), definition=definition_of(settings), selections=[selection])
    state = replace(
        state, positions=old.positions | {log_id: offsets | ends}, rescued_attributes=old.rescued_attributes
    )
    state = replace(state, rebuilt_batch=state.batch)
    table.reset(columns, replace(state, rejected_files=rejected_files, rebuild="", changes=[]), added=files)


def _check_rebuildable(table: Table, rejected: Table) -> None:
    for one in [table, rejected] if rejected.exists else [table]:
        one.check(deletes=True)
    for name, kind in attributes_of(table.columns).items():
        if kind not in ("double", "long", "string", "boolean"):
            raise SparkError(f"a rebuild of table {table.name} would lose the {kind} column {name}; remove it first")


def _selects(selection: Selection, rows: DataFrame) -> Column:
    filter, takes_non_readings = selection
    return filter_column(filter, rows) & (is_reading() | takes_non_readings)
