"""Brings a table's state up to date with what other programs have done, and merges and expires its rows."""

import logging
import secrets
import time
from collections import Counter
from collections.abc import Callable

import pyarrow as pa
from deltalake import QueryBuilder
from msgspec.structs import replace
from pyspark.sql import functions as F

from cluster.config.pipeline import TableSettings
from cluster.helpers.installation import source_name
from cluster.output.reader import Log
from cluster.spark.pipeline.columns import FIXED, REJECTED, TIME, with_declared
from cluster.spark.pipeline.delta import ConflictError, Table
from cluster.spark.pipeline.files import rows_in, to_merge
from cluster.spark.pipeline.loading import rescued_in, with_rescued
from cluster.spark.pipeline.periods import BEGIN_US, expiry_us
from cluster.spark.pipeline.state import State, first_state, with_changes
from cluster.spark.pipeline.status import view_of
from cluster.spark.pipeline.tuning import INTERPRETED_ROWS, fuse, tune
from cluster.spark.storage import SparkStorage

Report = Callable[[str], None]

logger = logging.getLogger(source_name(__name__))


def adopt(log: Log, table: Table, rejected: Table, settings: TableSettings) -> None:
    """Load or create a table, and record the changes of other programs, which any other commit would hide."""
    if not table.refresh():
        table.reset(with_declared(FIXED, settings), first_state(settings, view_of(log)))
    table.check()
    is_state_lost, is_format_1 = not table.state.generation, not table.has_copy
    state = _recovered(log, table, rejected, settings) if is_state_lost else table.state
    if is_format_1 and (rows_in(table.files()) < state.rows or is_state_lost):
        # Format 1 had no retention, so users deleted old rows themselves, and kept their aggregates.
        state = replace(state, expired_us=BEGIN_US)  # the aggregates find out how far that went
    commit_rejected(table, state, rejected, settings)
    if ranges := table.changed_ranges():
        # Rows that were copied from another table must not pass for a later batch.
        state = with_changes(replace(state, batch=max(state.batch, _last_batch(table))), ranges)
    if table.is_foreign or is_format_1:
        table.commit(state, [])


def commit_rejected(table: Table, state: State, rejected: Table, settings: TableSettings) -> None:
    """Commit the files of rejected rows that the table's last batch or rebuild has recorded."""
    if not (rejected.refresh() or settings.expect or state.rejected_files):
        return
    initial = State(generation=secrets.token_hex(8), definition={"source": state.generation})
    if rejected.exists and not (rejected.state.generation and table.state.generation):  # a state was lost
        rejected.commit(replace(initial, batch=_last_batch(rejected)), [])
    if not rejected.exists or rejected.state.definition != initial.definition:
        if not table.is_latest():  # a process that has not seen a rebuild must not undo the work of one that has
            raise ConflictError(table.name)
        rejected.reset(REJECTED, initial, state.rejected_files)
    if state.rejected_files and rejected.state.batch < state.batch:
        # The files are gone if the user has deleted the folder to clear it.
        kept = [one for one in state.rejected_files if table.lake.size(f"{rejected.name}/{one.path}") > 0]
        rejected.commit(replace(rejected.state, batch=state.batch), kept)


def recount(table: Table, rejected: Table, report: Report) -> None:
    rejected_rows = rows_in(rejected.files()) if rejected.exists else 0
    state = replace(table.state, rows=rows_in(table.files()), rejected=rejected_rows)
    if not state.is_counted:
        rescued = Counter[str]()
        for file in table.files():
            report(f"table {table.name}: counting")
            rescued += rescued_in(table, [file])
        counted = with_rescued(replace(state, rescued=0, rescued_values={}, is_counted=True), rescued)
        state = replace(counted, rescued_attributes=state.rescued_attributes)
    if state != table.state:
        table.commit(state, [])


def merge(storage: SparkStorage, table: Table, settings: TableSettings, report: Report) -> None:
    if small := to_merge(table.files()):
        report(f"table {table.name}: merging {rows_in(small):,} rows")
        tune(storage.spark, rows_in(small))
        fuse(storage.spark, rows_in(small) > INTERPRETED_ROWS)
        columns = table.columns_in(small)
        order = [F.to_date(TIME), *(F.col(f"`{name}`") for name in (*settings.keys, TIME) if name in columns)]
        rows = table.read(storage, small, columns).coalesce(1).sortWithinPartitions(*order)
        table.commit(table.state, table.write(storage, rows), small, changes_data=False)


def expire(storage: SparkStorage, table: Table, settings: TableSettings, report: Report) -> None:
    """Delete the rows of the days whose retention has ended. The aggregates must include them already."""
    first_us = expiry_us(settings, settings.rows_retention_s, time.time()) + (settings.stamps == "end")
    for file in (one for one in table.files() if one.first_us < first_us):
        table.check(deletes=True)
        report(f"table {table.name}: deleting expired rows")
        kept = []
        if file.last_us >= first_us:
            tune(storage.spark, file.rows)
            rows = table.read(storage, [file], table.columns_in([file])).where(F.unix_micros(TIME) >= first_us)
            kept = table.write(storage, rows.coalesce(1))
        # A recount would read the whole table.
        state, gone = table.state, rescued_in(table, [file]) - rescued_in(table, kept)
        remaining = dict(Counter(state.rescued_values) - gone)
        state = replace(state, rescued=state.rescued - gone.total(), rescued_values=remaining)
        table.commit(replace(state, expired_us=max(first_us, state.expired_us or first_us)), kept, [file])


def _last_batch(table: Table) -> int:
    return max((one.last_serial for one in table.files()), default=0)


def _recovered(log: Log, table: Table, rejected: Table, settings: TableSettings) -> State:
    """Derive from its rows the state of a table that log cleanup has left without one, as it could in format 1."""
    logger.warning("table %s: log cleanup has deleted its position; it continues after its last row", table.name)
    state, slots = first_state(settings, view_of(log)), log.slots()
    (offsets,) = state.positions.values()
    since_us = min((one.time_first_us for one in log.segments()), default=0)  # older rows may be of another log
    query = f"SELECT _slot, max(_offset) FROM t WHERE CAST(_accepted AS BIGINT) >= {since_us} GROUP BY _slot"
    for one in [table, rejected] if rejected.refresh() else [table]:
        lasts = pa.table(QueryBuilder().register("t", one.delta).execute(query)).drop_null()
        for slot, last in zip(*lasts.to_pydict().values(), strict=True):
            if slot in slots:
                offsets[slot] = max(offsets[slot], min(last + 1, slots[slot].next))
        state = replace(state, batch=max(state.batch, _last_batch(one)))
    return replace(state, is_counted=False, is_released=True)
