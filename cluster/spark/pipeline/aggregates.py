"""Keeps a table's aggregates equal to those of its rows, without a Spark job.

`source` is the table of rows, and `target` is its table of aggregates for one period. A *window* is one row of
`target`. New rows are merged into their windows. Any other change (by another program, a rebuild, new settings or an
upgrade) marks a time range as *stale*, and the following rounds recompute its windows from the rows.

Aggregates can outlive their rows. Windows before the *border* may have lost rows to the retention, so recomputing never
replaces their values. "Format 1" is the older storage format (`state.FORMAT`), which had fewer columns.
"""

import logging
import secrets
import time
from collections.abc import Callable, Collection, Iterator

import numpy as np
from msgspec.structs import replace

from cluster.config.pipeline import Period, TableSettings
from cluster.helpers.installation import source_name
from cluster.spark.pipeline.columns import AGGREGATE, START
from cluster.spark.pipeline.delta import ConflictError, Table
from cluster.spark.pipeline.draft import Draft
from cluster.spark.pipeline.periods import BEGIN_US, DAY_US, END_US, HOUR_US, MINUTE_US, Grid, expiry_us, whole_second
from cluster.spark.pipeline.scanning import PART_WINDOWS, Scanner
from cluster.spark.pipeline.state import State, add_changes
from cluster.spark.pipeline.windows import Windows, aligned, among, is_format_1, merged, union

MARGINS_US = (MINUTE_US, HOUR_US, 3 * DAY_US)
"""How far to look for the readings around a late one, in successive attempts. The last covers any window."""

logger = logging.getLogger(source_name(__name__))


def is_current(source: Table, target: Table, settings: TableSettings) -> bool:
    settings = _effective_settings(source, target, settings)
    if not target.exists or target.state.definition != _definition(source.state, settings):
        return False
    return target.state.batch >= source.state.batch and not target.state.stale


@np.errstate(all="ignore")  # a sum may overflow to infinity
def update(
    source: Table, target: Table, settings: TableSettings, period: Period, rows_max: int, report: Callable[[str], None]
) -> None:
    """Add the new rows, compute the stale windows of about `rows_max` rows, and delete the expired windows."""
    settings = _effective_settings(source, target, settings)
    if not target.refresh():
        target.reset(AGGREGATE, State(generation=secrets.token_hex(8), definition={}))
    draft = Draft(target, expires=settings.aggregates_retention_s is not None)
    stored_definition = _definition(source.state, settings) | target.state.definition
    old_grid = Grid(period, stored_definition["timezone"], stored_definition["stamps"], target.state.former)
    scanner = Scanner(source, settings, old_grid, draft.series, lambda: report(f"table {target.name}: aggregating"))
    state = _mark_stale(scanner, draft)
    if state.batch > source.state.batch:  # another process is ahead of this one
        return
    # A published table of format 1 gains columns only at a rebuild, so that its rows equal what subscribers received.
    is_published = settings.publish and target.state.definition.get("source") == source.state.generation
    if AGGREGATE.keys() - target.columns.keys() and not is_published:
        target.add_columns(AGGREGATE, state := replace(state, stale=[(BEGIN_US, END_US)]))
    scanner.grid = Grid(period, settings.timezone, state.definition["stamps"], state.former)
    kept_from = expiry_us(settings, settings.aggregates_retention_s, time.time())
    draft.delete(before_us=kept_from)
    if state.batch < source.state.batch:
        for new, _ in scanner.scan([kept_from, END_US], after=state.batch):
            draft.put(_merge_new_rows(scanner, draft.find(new), new, state.batch))
    stale = _recompute_stale(scanner, draft, state, kept_from, rows_max)
    draft.commit(replace(state, batch=source.state.batch, stale=stale))


def _recompute_stale(scanner: Scanner, draft: Draft, state: State, low: int, rows_max: int) -> list[tuple[int, int]]:
    """Recompute stale windows from the time `low` on, for about `rows_max` rows. Return the ranges that stay stale."""
    remaining = []
    border = _intact_from(scanner, draft, state)
    read_limit = scanner.rows_read + rows_max
    for first, last in sorted(state.stale):  # the ranges may overlap, so `low` only moves forward
        low, high = max(low, scanner.grid.floor(first)), scanner.grid.ceiling(last + 1)
        for windows, stored, end in _recomputed(scanner, draft, low, high) if scanner.rows_read < read_limit else ():
            # Before the border, a recomputed window is used only if nothing is stored for its period, or to fill the
            # columns that format 1 lacks. A stored period may already count the same rows under a former key.
            is_new_period = ~np.isin(windows[START], stored[START])
            old = aligned(stored, windows)
            fills_columns = is_format_1(old) & (old["readings"] == windows["readings"])
            deleted = stored[~among(stored, windows) & (stored[START] >= border)]
            draft.put(windows[is_new_period | fills_columns | (windows[START] >= border)], deleted)
            low = end
            if scanner.rows_read >= read_limit:
                break
        if low < high:
            remaining.append((low, high - 1))
            low = high
    return remaining


def erase(target: Table, keys: Collection[str]) -> int:
    """Delete all windows of some keys, also those whose rows have expired, and return their number."""
    state = _mark_foreign_changes(target)
    draft = Draft(target)
    count = draft.delete(keys=set(keys))
    draft.commit(state)
    return count


def _effective_settings(source: Table, target: Table, settings: TableSettings) -> TableSettings:
    """A table of format 1 keeps its UTC hours, on which its queries and subscribers may rely."""
    return replace(settings, timezone="UTC") if source.state.is_released and target.name.endswith("_1h") else settings


def _definition(source: State, table: TableSettings) -> dict[str, str]:
    """Return the settings that the aggregates depend on. Format 1 recorded fewer, so its windows all become stale."""
    assert table.stamps is not None, "`settings_for` decides the default"
    grid = {"timezone": table.timezone, "stamps": table.stamps}
    others = {"fallback": str(table.fallback is not False), "retention": str(table.aggregates_retention_s)}
    return {"source": source.generation, **grid, **others}


def _mark_foreign_changes(target: Table) -> State:
    state, ranges = target.state, target.changed_ranges() if target.is_foreign else []
    return replace(state, stale=state.stale + ranges, changes=add_changes(state.changes, target.version + 1, ranges))


def _mark_stale(scanner: Scanner, draft: Draft) -> State:
    """Return the target's state, with every change except new rows marked as stale. `scanner` has the old grid."""
    source, target, settings, old_grid = scanner.table, draft.table, scanner.settings, scanner.grid
    state, definition = _mark_foreign_changes(target), _definition(source.state, settings)
    if state.definition == definition:  # the settings are the same, so only the changed rows matter
        changes = [one for one in source.state.changes if one.batch > state.batch]
        if any(max(one.first_us, BEGIN_US) < _intact_from(scanner, draft, state) for one in changes):
            logger.warning("table %s: windows whose rows have expired do not follow changes of older rows", target.name)
        shift = settings.stamps == "end"  # one microsecond, as in `Grid.moments`
        ranges = [(max(one.first_us - shift, BEGIN_US), max(one.last_us, BEGIN_US)) for one in changes]
        return replace(state, stale=state.stale + ranges)
    if state.definition.get("source") != source.state.generation:  # the source was rebuilt, or the target is new
        if not source.is_latest():  # a process that has not seen a rebuild must not undo the work of one that has
            raise ConflictError(source.name)
        # The batches since a rebuild may belong to windows whose other rows have expired, so they must be merged.
        batch = source.state.rebuilt_batch if source.state.expired_us and state.definition else None
        state = replace(state, batch=source.state.batch if batch is None else batch)
    if source.state.expired_us is None:
        state = replace(state, expired_us=None)
    elif "fallback" not in state.definition and draft.files:  # only format 1 does not record `fallback`
        # Rows of format 1 were deleted by hand, and only the aggregates show up to when.
        for windows, stored, _ in _recomputed(scanner, draft, BEGIN_US, END_US, state.batch):
            if len(lacking := stored[stored["readings"] > aligned(windows, stored)["readings"]]):
                state = replace(state, expired_us=int(lacking[START].max()) + MINUTE_US)
    border = _intact_from(scanner, draft, state)
    # Windows before the border cannot be recomputed, so they keep their old grid.
    former = [(end_us, zone, stamps) for end_us, zone, stamps in state.former if end_us <= border]
    if border > BEGIN_US and (old_grid.timezone, old_grid.stamps) != (settings.timezone, settings.stamps):
        former.append((border, old_grid.timezone, old_grid.stamps))
    state = replace(state, generation=state.generation or secrets.token_hex(8), definition=definition)
    return replace(state, former=former, stale=[*state.stale, (border, END_US)])


def _intact_from(scanner: Scanner, draft: Draft, state: State) -> int:
    """Return the border before which stored windows may have lost rows to the retention, or BEGIN_US."""
    expired_us = max(BEGIN_US if one.expired_us is None else one.expired_us for one in (scanner.table.state, state))
    border = scanner.grid.ceiling(whole_second(expired_us))
    return border if any(one.first_us < border for one in draft.files) else BEGIN_US


def _recomputed(
    scanner: Scanner, draft: Draft, low: int, high: int, upto: float = np.inf
) -> Iterator[tuple[Windows, Windows, int]]:
    """Yield the windows of a range in parts: those that the rows give, the stored ones, and where the part ends."""
    while low < high:
        count, stop = 0, high
        for file in sorted((one for one in draft.files if one.first_us > low), key=lambda one: one.times_us):
            if (count := count + file.rows) > PART_WINDOWS:  # the stored windows must fit into memory too
                stop = min(high, scanner.grid.ceiling(file.first_us))
                break
        for windows, end in scanner.scan([low, stop], upto=upto):
            if end > low:
                yield windows, draft.between(low, end), end
                low = end


def _merge_new_rows(scanner: Scanner, old: Windows, new: Windows, last_batch: int) -> Windows:
    """Merge the aggregates of the batches after `last_batch` into the stored ones.

    A late reading between two others changes the steps there. The rows around it are aggregated with and without the
    new batches, and the difference corrects `_resets`. Reading the whole window could take a day's rows in each round.
    """
    windows, old = merged(old, new), aligned(old, new)
    late = np.flatnonzero(np.isnan(windows["_resets"]) & ~is_format_1(windows))  # `merged` could not order them
    for margin_us in MARGINS_US:
        if not len(late):
            break
        stored, added, both = old[late], new[late], windows[late]
        # All series of a period share one span of time to read: from `lows` to `highs`, with one element per period.
        starts, periods = np.unique(added[START], return_inverse=True)
        lows, highs = np.full(len(starts), END_US), np.full(len(starts), BEGIN_US)
        np.minimum.at(lows, periods, np.maximum(added["_first_time"] - margin_us, both["_first_time"]))
        np.maximum.at(highs, periods, np.minimum(added["_last_time"] + margin_us, both["_last_time"]))
        spans = np.stack([scanner.grid.moments(lows), scanner.grid.moments(highs) + 1], 1).ravel().tolist()
        without_new, with_new = (
            aligned(union(*(one[among(one, added)] for one, _ in scanner.scan(spans, upto=upto))), added)
            for upto in (last_batch, np.inf)
        )
        windows["_resets"][late] = stored["_resets"] - without_new["_resets"] + with_new["_resets"]
        # The correction is exact once the scan includes the neighbouring reading, or the window's end, on each side.
        has_earlier = (with_new["_first_time"] < added["_first_time"]) | (lows[periods] <= both["_first_time"])
        has_later = (with_new["_last_time"] > added["_last_time"]) | (highs[periods] >= both["_last_time"])
        late = late[~(has_earlier & has_later)]
    return windows
