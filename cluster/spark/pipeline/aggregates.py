"""Keeps a table's aggregates equal to those of its rows: plans each round's job (`computing.py`), and commits it.

`source` is the table of rows, and `target` is its table of aggregates for one period. A *window* is one row of
`target`. A change by another program, a rebuild, new settings or an upgrade marks a time range as *stale*, and the
following rounds recompute its windows from the rows.
"""

import logging
import secrets
import time
from collections.abc import Callable, Collection, Sequence

from msgspec.structs import replace
from pyspark.sql import SparkSession

from cluster.config.pipeline import Period, TableSettings
from cluster.helpers.installation import source_name
from cluster.spark.pipeline.columns import AGGREGATE
from cluster.spark.pipeline.computing import Computation, Job, Range
from cluster.spark.pipeline.delta import ConflictError, Table
from cluster.spark.pipeline.distributing import perform
from cluster.spark.pipeline.draft import Draft, Target
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.periods import BEGIN_US, END_US, Grid, expiry_us, whole_second
from cluster.spark.pipeline.scanning import Source
from cluster.spark.pipeline.series import Keys
from cluster.spark.pipeline.state import Change, State, add_changes

logger = logging.getLogger(source_name(__name__))


def is_current(source: Table, target: Table, settings: TableSettings) -> bool:
    settings = _effective_settings(source, target, settings)
    if not target.exists or target.state.definition != _definition(source.state, settings):
        return False
    return target.state.batch >= source.state.batch and not target.state.stale and not _lacks_columns(target)


def update(
    source: Table,
    target: Table,
    settings: TableSettings,
    period: Period,
    rows_max: int,
    report: Callable[[str], None],
    spark: SparkSession | None = None,
) -> None:
    """Add the new rows, compute the stale windows of about `rows_max` rows, and delete the expired windows.

    Args:
        spark: The session whose executors do large work. Without one, this process does it.
    """
    settings = _effective_settings(source, target, settings)
    if not target.refresh():
        target.reset(AGGREGATE, State(generation=secrets.token_hex(8), definition={}))
    state, changes = _mark_foreign_changes(target), []
    if state.definition == _definition(source.state, settings):
        changes = _changed_moments(source.state, state.batch, settings)
        state = replace(state, stale=state.stale + [(one.first_us, one.last_us) for one in changes if not one.keys])
    else:
        state = _redefined(source, target, state, settings, period)
    if state.batch > source.state.batch:  # another process is ahead of this one
        return
    if _lacks_columns(target):
        target.add_columns(AGGREGATE, state := replace(state, stale=[(BEGIN_US, END_US)]))

    grid = Grid(period, settings.timezone, state.definition["stamps"], state.former)
    job = _job(source, target, state, settings, grid)
    if any(one.first_us < job.border for one in changes):
        logger.warning("table %s: windows whose rows have expired do not follow changes of older rows", target.name)
    job = job._replace(changes=[one for one in changes if one.keys], stale=state.stale, rows_max=rows_max)
    outcome = perform(job, spark, lambda: report(f"table {target.name}: aggregating"))
    state = replace(state, batch=source.state.batch, stale=outcome.stale)
    _commit(target, state, outcome.added, outcome.removed, outcome.replaced)
    if outcome.ignored:
        text = "table %s: %d readings repeat or correct windows whose rows have expired; those keep their values"
        logger.warning(text, target.name, outcome.ignored)


def erase(target: Table, keys: Collection[str]) -> int:
    """Delete all windows of some keys, also those whose rows have expired, and return their number."""
    state = _mark_foreign_changes(target)
    draft = Draft(Target(target, target.files(), target.version), Grid("1d", "UTC"))
    count = draft.delete(Keys().among(keys))
    _commit(target, state, draft.added, draft.removed, draft.replaced)
    return count


def _commit(
    target: Table, state: State, added: Sequence[DataFile], removed: Sequence[DataFile], replaced: Sequence[Range]
) -> None:
    state = replace(state, changes=add_changes(state.changes, target.version + 1, replaced))
    if added or removed or state != target.state or target.is_foreign:
        target.commit(state, added, removed)


def _job(source: Table, target: Table, state: State, settings: TableSettings, grid: Grid) -> Job:
    return Job(
        Source(source, source.files(), source.columns, source.state, settings),
        Target(target, target.files(), target.version),
        grid,
        state.batch,
        kept_from=expiry_us(settings, settings.aggregates_retention_s, time.time()),
        border=_intact_from(source, target, state, grid),
    )


def _lacks_columns(target: Table) -> bool:
    return bool(AGGREGATE.keys() - target.columns.keys())


def _effective_settings(source: Table, target: Table, settings: TableSettings) -> TableSettings:
    """A table of format 1 keeps its UTC hours, on which its queries and subscribers may rely."""
    return replace(settings, timezone="UTC") if source.state.is_released and target.name.endswith("_1h") else settings


def _definition(source: State, table: TableSettings) -> dict[str, str]:
    """Return the settings that the aggregates depend on."""
    assert table.stamps is not None, "`settings_for` decides the default"
    grid = {"timezone": table.timezone, "stamps": table.stamps}
    others = {"fallback": str(table.fallback is not False), "retention": str(table.aggregates_retention_s)}
    return {"source": source.generation, **grid, **others}


def _mark_foreign_changes(target: Table) -> State:
    state, ranges = target.state, target.changed_ranges() if target.is_foreign else []
    return replace(state, stale=state.stale + ranges, changes=add_changes(state.changes, target.version + 1, ranges))


def _changed_moments(source: State, after_batch: int, settings: TableSettings) -> list[Change]:
    """Return the changes of rows after a batch, with their times as moments (`Grid.moments`)."""
    shift = settings.stamps == "end"
    return [
        replace(one, first_us=max(one.first_us - shift, BEGIN_US), last_us=max(one.last_us, BEGIN_US))
        for one in source.changes
        if one.batch > after_batch
    ]


def _redefined(source: Table, target: Table, state: State, settings: TableSettings, period: Period) -> State:
    """Return the state of a target that is new, or whose source or settings have changed."""
    definition = _definition(source.state, settings)
    stored = definition | state.definition
    old_grid = Grid(period, stored["timezone"], stored["stamps"], state.former)
    if state.definition.get("source") != source.state.generation:  # the source was rebuilt, or the target is new
        if not source.is_latest():  # a process that has not seen a rebuild must not undo the work of one that has
            raise ConflictError(source.name)
        # The batches since a rebuild may belong to windows whose other rows have expired, so they must be merged.
        batch = source.state.rebuilt_batch if source.state.expired_us and state.definition else None
        state = replace(state, batch=source.state.batch if batch is None else batch)
    if source.state.expired_us is None:
        state = replace(state, expired_us=None)
    elif "fallback" not in state.definition and target.files():  # only format 1 does not record `fallback`
        # Rows of format 1 were deleted by hand, and only the aggregates show up to when.
        deleted_until = Computation(_job(source, target, state, settings, old_grid), Keys()).deleted_until()
        state = replace(state, expired_us=state.expired_us if deleted_until is None else deleted_until)
    border = _intact_from(source, target, state, old_grid)
    # Windows before the border cannot be recomputed, so they keep their old grid.
    former = [(end_us, zone, stamps) for end_us, zone, stamps in state.former if end_us <= border]
    if border > BEGIN_US and (old_grid.timezone, old_grid.stamps) != (settings.timezone, settings.stamps):
        former.append((border, old_grid.timezone, old_grid.stamps))
    state = replace(state, generation=state.generation or secrets.token_hex(8), definition=definition)
    return replace(state, former=former, stale=[*state.stale, (border, END_US)])


def _intact_from(source: Table, target: Table, state: State, grid: Grid) -> int:
    """Return the border before which stored windows may have lost rows to the retention, or BEGIN_US."""
    expired_us = max(BEGIN_US if one.expired_us is None else one.expired_us for one in (source.state, state))
    border = grid.ceiling(whole_second(expired_us))
    return border if any(one.first_us < border for one in target.files()) else BEGIN_US
