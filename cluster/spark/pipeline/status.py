"""Reads the status of the tables from their commits and from the log's manifests, without a Spark session."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Literal

from msgspec.structs import replace

from cluster.config.pipeline import PERIODS, PipelineSettings, TableSettings, aggregate_name
from cluster.errors import KittiwakeError, SparkError
from cluster.health.pipeline_status import TableStatus
from cluster.output.disk import open_disk
from cluster.output.identity import shared_ends
from cluster.output.reader import Log
from cluster.spark.pipeline.aggregates import is_current
from cluster.spark.pipeline.columns import clashing
from cluster.spark.pipeline.delta import ForeignTableError, Table
from cluster.spark.pipeline.erasing import pending_erasures
from cluster.spark.pipeline.state import LogView, State, changed_settings, first_state, row_settings, unread


def read_status(log: Log, settings: PipelineSettings, retention_age_s: float | None = None) -> list[TableStatus]:
    """Return the status of each table. `error` has only the causes that show without a round."""
    tables = cache(partial(Table, open_disk(settings.to)))
    return [table_status(log, tables, name, table, retention_age_s) for name, table in settings.tables.items()]


def table_status(
    log: Log, tables: Callable[[str], Table], name: str, settings: TableSettings, retention_age_s: float | None
) -> TableStatus:
    status = TableStatus(name=name)
    try:
        _fill(status, log, tables, settings, retention_age_s)
    except Exception as error:  # deltalake and pyarrow have no common base class
        status.error = reason_of(error)
    return status


def _fill(
    status: TableStatus,
    log: Log,
    tables: Callable[[str], Table],
    settings: TableSettings,
    retention_age_s: float | None,
) -> None:
    table, now_s = tables(status.name), time.time()
    state = table.state if table.refresh() else first_state(settings, view_of(log))
    for count in ("rows", "rescued", "rescued_values", "rescued_attributes", "not_readings", "rejected"):
        setattr(status, count, getattr(state, count))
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
        return
    status.task = "erasing" if pending_erasures(table, log) else "rebuilding" if state.rebuild else ""
    table.check()
    if state.imports.waiting:
        status.task = status.task or "importing"
    effective = settings_for(tables, table, settings)
    for period in settings.every:
        derived = tables(aggregate_name(table.name, period))
        if not (derived.refresh() and is_current(table, derived, effective)):
            aggregated_batch = derived.state.batch if derived.exists else 0
            ages_s = [now_s - one.written_ms / 1000 for one in table.files() if one.last_serial > aggregated_batch]
            status.aggregates_lag_s = max([status.aggregates_lag_s, *ages_s])
            is_derived = derived.exists and derived.state.definition.get("source") == state.generation
            if not is_derived or derived.state.stale or any(one.batch > aggregated_batch for one in state.changes):
                status.task = status.task or "aggregating"
    check_definition(table, settings)


def settings_for(tables: Callable[[str], Table], table: Table, settings: TableSettings) -> TableSettings:
    """Return the settings with the defaults that depend on what is stored."""
    if settings.stamps is None and settings.every:
        settings = replace(settings, stamps=_stored_stamps(tables, table, settings))
    return settings.as_released() if table.state.is_released else settings


def _stored_stamps(tables: Callable[[str], Table], table: Table, settings: TableSettings) -> Literal["end", "start"]:
    """Return the `stamps` of a table's aggregates, so that no window changes unless the configuration asks for it."""
    # The configured periods come first, because each round reads them anyway.
    for period in dict.fromkeys((*settings.every, *PERIODS)):
        target = tables(aggregate_name(table.name, period))
        with suppress(ForeignTableError):
            if target.refresh() and (stamps := target.state.definition.get("stamps")):
                return "end" if stamps == "end" else "start"
    return "end" if table.state.is_released else "start"  # format 1 may have lost the record of its `end`


def check_definition(table: Table, settings: TableSettings) -> None:
    """Raise SparkError if the table's rows were built, or are to be rebuilt, with other settings."""
    state, command = table.state, f"`kittiwake pipeline rebuild {table.name}`"
    if state.rebuild and state.rebuild != row_settings(settings):
        raise SparkError(f"a rebuild was requested with other settings; run `kittiwake reload`, and then {command}")
    changed = changed_settings(state, settings) or clashing(table.columns, settings, state.sources)
    if changed and not state.rebuild:
        raise SparkError(
            f"table {table.name} was built with other settings for {', '.join(changed)}; restore them, or run "
            f"{command}, which keeps its rows"
        )


def reason_of(error: Exception) -> str:
    """Return an error's message without the Java stack trace."""
    if isinstance(error, KittiwakeError):
        return str(error)
    lines = [line for line in str(error).splitlines() if line.strip()][:2]
    return f"{type(error).__name__}: {' '.join(lines)}"[:1000]


def view_of(log: Log, state: State | None = None) -> LogView:
    known = () if state is None or state.positions.keys() & log.ids else state.positions
    shared = {one: ends for one in known if (ends := shared_ends(log.disk, one)) is not None}
    slots = log.slots()
    return LogView(log.ids, slots, {slot: log.lost(slot) for slot in slots}, shared)
