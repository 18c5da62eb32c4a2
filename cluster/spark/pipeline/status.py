"""Reads the status of the tables from their commits and from the log's manifests, without a Spark session."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from cluster.config.pipeline import PipelineSettings, TableSettings, aggregate_name
from cluster.errors import SparkError
from cluster.output.disk import open_disk
from cluster.output.identity import shared_ends
from cluster.output.reader import Log
from cluster.pipeline_status import TableStatus
from cluster.spark.pipeline.aggregates import aggregate_definition
from cluster.spark.pipeline.columns import clashing
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.state import LogView, State, changed_settings, first_state, unread


def read_status(log: Log, settings: PipelineSettings, retention_age_s: float | None = None) -> list[TableStatus]:
    """Return the status of each table. `error` says only whether the table's settings require a rebuild."""
    tables = partial(Table, open_disk(settings.to))
    return [table_status(log, tables, name, table, retention_age_s) for name, table in settings.tables.items()]


def table_status(
    log: Log, tables: Callable[[str], Table], name: str, settings: TableSettings, retention_age_s: float | None
) -> TableStatus:
    table, now_s = tables(name), time.time()
    state = table.state if table.refresh() else first_state(settings, view_of(log), "")
    status = TableStatus(name=name, rows=state.rows, rescued=state.rescued, rejected=state.rejected)
    if state.gaps:
        status.gaps, status.last_gap_at_s = state.gap_rows, state.gaps[-1].found_s
    waiting = unread(state, view_of(log, state))
    status.lag_rows = sum(stop - first for first, stop in waiting.values())
    if segments := [(one, first) for slot, (first, stop) in waiting.items() for one in log.segments(slot, first, stop)]:
        # A merged segment may have been read in part. Its first unread row is dated as if rows arrive evenly.
        oldest_us = min(
            one.time_first_us
            + (one.time_last_us - one.time_first_us) * max(first - one.first, 0) / max(one.last - one.first, 1)
            for one, first in segments
        )
        status.lag_s = max(now_s - oldest_us / 1e6, 0.0)
        if retention_age_s is not None:
            status.overtaken_in_s = min(one.time_last_us for one, _ in segments) / 1e6 + retention_age_s - now_s
    if not table.exists:
        return status
    for period in settings.every:
        derived = tables(aggregate_name(name, period))
        is_current = derived.refresh() and derived.state.definition == aggregate_definition(state, settings, period)
        if (done := derived.state.batch if is_current else 0) < state.batch:
            ages_s = (now_s - one.written_ms / 1000 for one in table.files() if one.serials[1] > done)
            status.aggregates_lag_s = max([status.aggregates_lag_s, *ages_s])
    try:
        check_definition(table, settings)
    except SparkError as error:
        status.error = str(error)
    return status


def check_definition(table: Table, settings: TableSettings) -> None:
    """Raise SparkError if the table's rows were built with other settings."""
    if changed := changed_settings(table.state, settings) or clashing(table.columns, settings):
        raise SparkError(
            f"table {table.name} was built with other settings for {', '.join(changed)}; restore them, give the table "
            f"a new name, or run `kittiwake pipeline rebuild {table.name}`"
        )


def view_of(log: Log, state: State | None = None) -> LogView:
    known = () if state is None or state.positions.keys() & log.ids else state.positions
    shared = {one: ends for one in known if (ends := shared_ends(log.disk, one)) is not None}
    slots = log.slots()
    return LogView(log.ids, slots, {slot: log.lost(slot) for slot in slots}, shared)
