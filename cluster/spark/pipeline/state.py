"""The state that each commit of a table records, and the decision which rows of the log the next batch reads."""

import secrets
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.output.manifest import Lost
from cluster.output.reader import SlotRange
from cluster.spark.pipeline.files import DataFile

FORMAT = 3
GAPS_MAX = 20
CHANGES_MAX = 20
NO_ID = ""
"""Stands for the ID of a log that has none yet."""

Offsets = dict[int, int]
Selection = tuple[str, bool]
"""A filter, and whether it also takes messages that are no readings."""


class Gap(msgspec.Struct, frozen=True):
    """The offsets [first, stop) of a slot, which the log had lost or deleted before the table read them."""

    slot: int
    first: int
    stop: int
    found_s: float  # the Unix time at which the gap was detected


class Erasure(msgspec.Struct, frozen=True):
    """A request to erase devices that a table has applied. It is also the form of the requests in the lake."""

    device: str
    """The device of a request in the lake, or "" for a request beside the log, which lists its devices itself."""
    keys: tuple[str, ...]
    """The attributes that name a device."""
    until_us: int
    rows: int = 0
    """How many of the table's rows and rejected rows were deleted."""
    absent: tuple[str, ...] = ()
    """The first few devices of which the table had no row, which may be misspelt."""


class Change(msgspec.Struct, frozen=True, array_like=True):
    """An inclusive range of time in which rows were replaced or deleted. For aggregates, `batch` is their version."""

    batch: int
    first_us: int
    last_us: int
    keys: tuple[str, ...] = ()
    """The keys whose rows have changed, or nothing if any may have."""


class Imports(msgspec.Struct, frozen=True):
    """The progress of a table's imports of files (`ledger.py`), and the counts of all their rows so far."""

    ledger: str = ""  # the name of the current ledger, if there is one
    waiting: int = 0  # the number of parts that are not loaded yet
    rows: int = 0
    rejected: int = 0
    left_out: int = 0  # by the table's filter, or by an erasure


class Muted(msgspec.Struct, frozen=True, array_like=True):
    """An inclusive range of versions of a table of aggregates, which has no end yet if `last` is None."""

    first: int
    last: int | None


class State(msgspec.Struct, frozen=True, kw_only=True):
    """The pipeline's progress and counters for a table. Tables of rejected rows or aggregates use only some fields."""

    format: int = FORMAT
    generation: str
    """A random ID, which changes whenever the table is rebuilt. It is empty if the state has been lost."""
    definition: dict[str, str]
    """The settings that decide the table's content. For a derived table, also the generation of its source."""
    batch: int = 0
    """The number of the last batch of rows that the table includes."""
    positions: dict[str, Offsets] = {}
    """The next offset of each slot, by the ID of every log that the table has read. The latest log is last."""
    rows: int = 0
    rescued: int = 0  # the number of values that fit no column, and are stored as text in `_rescued`
    rescued_values: dict[str, int] = {}  # the same by attribute, for the most recent attributes
    rescued_attributes: int = 0  # the number of attributes that have had such a value
    not_readings: int = 0  # the number of messages that were left out because they are not readings
    rescued_hashes: list[int] = []
    """CRC-32 hashes of recently rescued attribute names, so that `rescued_attributes` counts each name once."""
    corrected: dict[str, list[int]] = {}
    """By attribute, the batches in which a derived column of the same name replaces it: [start, stop, start, ...]."""
    sources: dict[str, str] = {}
    """See `columns.Sources`."""
    rejected: int = 0  # the number of rows that failed an expectation
    rejected_files: list[DataFile] = []
    """The files with the rejected rows of batch `batch`, which the table of rejected rows commits afterwards."""
    gap_rows: int = 0  # the number of rows in all gaps so far
    gaps: list[Gap] = []
    """The latest GAPS_MAX gaps."""
    is_counted: bool = True
    """False if rows have been changed or deleted since `rows` and `rescued` were counted."""
    is_released: bool = False
    """Whether the table was created in format 1, whose defaults it keeps."""
    selections: list[Selection] = []
    """Every selection with which the table has read the log since it was built."""
    rebuild: str = ""
    """The `row_settings` with which a rebuild has been requested, until it is complete."""
    erased: dict[str, Erasure] = {}
    """The erasures that have been applied, by the name of their file."""
    changes: list[Change] = []  # what aggregates and consumers must read again; see `add_changes`
    expired_us: int | None = None
    """The retention has deleted the rows before this time: a midnight, plus a microsecond with `stamps: end`."""
    rebuilt_batch: int | None = None
    """The last batch that the latest rebuild wrote."""
    stale: list[tuple[int, int]] = []
    """For aggregates, the inclusive ranges of time whose windows must be computed again."""
    former: list[tuple[int, str, str]] = []
    """For aggregates, the end, `timezone` and `stamps` of earlier settings, which apply where rows have expired."""
    imports: Imports = Imports()
    muted: list[Muted] = []
    """For aggregates, the versions whose changes are not published, because they come from an import (`muting.py`)."""


class LogView(NamedTuple):
    """The log's IDs and offset ranges, from which a table plans its next batch."""

    ids: Sequence[str]
    slots: Mapping[int, SlotRange]
    lost: Mapping[int, Sequence[Lost]] = {}  # by slot: the offsets lost to corruption
    shared: Mapping[str, Mapping[int, int]] = {}
    """For a restored log, the offsets below which it equals the log with a former ID."""


class Batch(NamedTuple):
    ranges: dict[int, tuple[int, int]]
    """The offsets [first, stop) to read from each slot."""
    gaps: list[Gap]
    state: State
    """The state with the positions and the gaps after this batch."""

    @property
    def rows(self) -> int:
        return sum(stop - first for first, stop in self.ranges.values())


def add_changes(
    changes: Sequence[Change], batch: int, ranges: Sequence[tuple[int, int]], keys: Collection[str] = ()
) -> list[Change]:
    """Append changes. Beyond CHANGES_MAX, the oldest become one that covers them all."""
    result = [*changes, *(Change(batch, *one, tuple(keys)) for one in ranges)]
    if old := result[: 1 - CHANGES_MAX]:
        result[: len(old)] = [Change(old[-1].batch, min(one.first_us for one in old), max(one.last_us for one in old))]
    return result


def upgraded(state: State) -> State:
    """Return a state in the current format. Format 2 differs only in its aggregates, which `stored.py` converts."""
    if state.format > 1:
        return msgspec.structs.replace(state, format=FORMAT)
    selections = [(state.definition["filter"], True)] if "filter" in state.definition else []
    return msgspec.structs.replace(state, format=FORMAT, is_released=True, is_counted=False, selections=selections)


def with_changes(state: State, ranges: Sequence[tuple[int, int]], keys: Collection[str] = ()) -> State:
    """Record that rows in these ranges of time have changed. The last batch's rejected files must be committed."""
    changes = add_changes(state.changes, state.batch + 1, ranges, keys)
    return msgspec.structs.replace(state, batch=state.batch + 1, changes=changes, rejected_files=[], is_counted=False)


def definition_of(table: TableSettings) -> dict[str, str]:
    return {"key": ", ".join(table.keys), "time": table.time}


def selection_of(table: TableSettings) -> Selection:
    return table.selection, table.messages == "all"


def row_settings(table: TableSettings) -> str:
    """Return the settings that a rebuild applies to old rows, as text."""
    return repr((definition_of(table), table.filters, table.messages, table.columns, table.derive))


def changed_settings(state: State, table: TableSettings) -> list[str]:
    """Return the settings that cannot change without a rebuild, and have changed."""
    return [name for name, text in definition_of(table).items() if state.definition.get(name, text) != text]


def first_state(table: TableSettings, log: LogView) -> State:
    positions = {min(log.ids, default=NO_ID): {slot: there.first for slot, there in log.slots.items()}}
    return State(generation=secrets.token_hex(8), definition=definition_of(table), positions=positions)


def position(state: State, log: LogView) -> tuple[str, Offsets]:
    """Return the ID under which the table records its position in this log, and the next offset of each slot.

    An unknown log has only new rows, so the table reads it from the start.
    """
    for known_id in log.ids:
        if known_id in state.positions:
            return known_id, state.positions[known_id]
    new_id = min(log.ids, default=NO_ID)
    for known_id, offsets in reversed(state.positions.items()):
        if known_id in log.shared:
            return new_id, {slot: min(offset, log.shared[known_id].get(slot, 0)) for slot, offset in offsets.items()}
        if known_id == NO_ID and not _slots_ahead(offsets, log):
            return new_id, offsets
    return new_id, {}


def _slots_ahead(offsets: Offsets, log: LogView) -> list[int]:
    return [slot for slot, offset in offsets.items() if slot in log.slots and offset > log.slots[slot].next]


def unread(state: State, log: LogView) -> dict[int, tuple[int, int]]:
    """Return the offsets [first, stop) of each slot that the log has and the table has not read."""
    _, offsets = position(state, log)
    ranges = {slot: (max(offsets.get(slot, 0), there.first), there.next) for slot, there in log.slots.items()}
    return {slot: (first, stop) for slot, (first, stop) in ranges.items() if first < stop}


def next_batch(state: State, log: LogView, rows_max: int, now_s: float) -> Batch:
    """Plan a batch of about `rows_max` rows at most, which the slots share in proportion to their backlog.

    Raises:
        SparkError: The log ends before the table's position.
    """
    log_id, offsets = position(state, log)
    if ahead := _slots_ahead(offsets, log):
        raise SparkError(
            f"the table has read slot {ahead[0]} up to offset {offsets[ahead[0]]:,}, but the matched output ends at "
            f"{log.slots[ahead[0]].next:,}; if an older copy has replaced it, rebuild the table"
        )
    waiting = unread(state, log)
    total = max(rows_max, sum(stop - first for first, stop in waiting.values()))
    # Dividing the negated backlog rounds each share up, so that every slot advances.
    ranges = {slot: (first, first - (first - stop) * rows_max // total) for slot, (first, stop) in waiting.items()}
    gaps, next_offsets = [], dict(offsets)
    for slot, bounds in log.slots.items():
        start = offsets.get(slot, 0)
        first, stop = ranges.get(slot, (bounds.next, bounds.next))
        lost = [(max(one.first, first), min(one.last + 1, stop)) for one in log.lost.get(slot, ())]
        gaps += [Gap(slot, low, high, now_s) for low, high in [(start, first), *lost] if low < high]
        next_offsets[slot] = stop
    # When a log gets its first ID, its offsets move from the key NO_ID to that ID, so drop the old entry.
    others = {known: one for known, one in state.positions.items() if known != log_id and (known or one != offsets)}
    changed = msgspec.structs.replace(
        state,
        positions=others | {log_id: next_offsets},
        gap_rows=state.gap_rows + sum(one.stop - one.first for one in gaps),
        gaps=[*state.gaps, *gaps][-GAPS_MAX:],
    )
    return Batch(ranges, gaps, changed)
