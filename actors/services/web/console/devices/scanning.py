"""Selects rows of the matched output by permission and by device. All calls block, and the module imports pyarrow.

Python decodes only each device's newest rows, so the cost of a step depends little on how often the devices report.
Of the other rows, it reads the timestamps of those that may be newer.

Each of ATTRIBUTE_COLUMNS holds the attributes of one type, as a flat list of entries with each row's bounds. The rows
{a: 1, b: 2}, {} and {a: 3} have the names [a, b, a] and the bounds [0, 2, 2, 3], so `row_of_entry` is [0, 0, 2].
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from actors.services.web.console.devices.record import AVAILABILITY, NAME_CHARACTERS, Fix, Sighting, Stamp
from actors.services.web.output import ATTRIBUTE_COLUMNS, attributes_in, microseconds_in
from actors.services.web.portal.positions import position_in
from actors.services.web.portal.recency import BEAT_S, BEATS, SKEW_S, DeviceClocks
from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.language.denormalise import tree_of_normal
from cluster.language.mixed import matches_every_reading
from cluster.language.normal import NormalForm, Value
from cluster.language.text import tree_of_text
from cluster.output.devices import RowDevices
from cluster.output.evaluate import true_rows
from cluster.output.payloads import texts_named
from cluster.output.reader import Log
from cluster.output.rows import fixed
from cluster.payloads.device_messages import READING
from cluster.payloads.reading_time import EDGE_TIME, ORIGIN_TIME, TIME_OFFSET
from cluster.readings.reading import ReadingColumns
from cluster.wire.content import CONTENT
from cluster.wire.origin import ORIGIN_CLUSTER
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import DERIVED_ATTRIBUTE, PUBLISHER_PREFIX

STEP_ROWS = 100_000
STEP_BYTES: Final = 32 << 20
"""The maximum rows of one step, and their approximate maximum size in memory."""

type _Numbers = np.ndarray[Any, Any]
_COLUMNS: Final = ["publisher", "sequence", "time_accepted", *ATTRIBUTE_COLUMNS]
_RESULTS: Final = tree_of_text(f"exists {DERIVED_ATTRIBUTE}")
_RECORDS: Final = tree_of_text(" or ".join(f"exists {name}" for name in sorted(RECORD_ATTRIBUTES)))


def step_rows(output: Log, slot: int, first: int, stop: int) -> int:
    """Return how many rows of a range to read at once."""
    row_bytes = max((one.memory // one.rows for one in output.segments(slot, first, stop)), default=0)
    return max(min(STEP_ROWS, STEP_BYTES // max(row_bytes, 1)), 1)


def readings_in(
    output: Log, slot: int, offsets: range, permitted: NormalForm, keys: Sequence[str], device: str | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield the readings that match a permission, with the columns `device` and `kind`.

    Without `device`, yield those of all devices, and their wills and availability messages too.
    """
    kinds = pa.array([READING, *AVAILABILITY] if device is None else [READING])
    tree = tree_of_normal(permitted)
    for table in output.rows(slot, offsets.start, offsets.stop, _COLUMNS):
        for batch in filter(len, table.to_batches()):
            rows = with_devices(batch, keys)
            if device is not None and not len(rows := rows.filter(pc.equal(rows["device"], device))):
                continue
            # Leave out the results of rules, and the NGSI server's own records.
            wanted = ~(np.asarray(pc.starts_with(rows["publisher"], PUBLISHER_PREFIX)) | true_rows(_RESULTS, rows))
            wanted &= ~(np.asarray(pc.equal(rows["publisher"], SERVER_CLIENT_ID)) & true_rows(_RECORDS, rows))
            wanted &= np.asarray(pc.is_in(rows["kind"], kinds))
            if tree is not None:
                wanted &= true_rows(tree, rows)
                _clear_unmarked(wanted, rows, permitted)
            if wanted.any():
                yield rows if wanted.all() else rows.take(fixed(np.flatnonzero(wanted)))


def _clear_unmarked(wanted: np.ndarray, rows: pa.RecordBatch, permitted: NormalForm) -> None:
    """Deselect the whole messages that lack their mark (`language/mixed.py`), unless all readings are permitted."""
    has_positions = np.zeros(len(rows), bool)
    for column in ATTRIBUTE_COLUMNS:
        bounds = rows[column].offsets.to_numpy()
        entries = rows[column].values[bounds[0] : bounds[-1]]
        names = entries.field(0) if pa.types.is_struct(entries.type) else entries
        found = np.flatnonzero(pc.ascii_is_decimal(pc.utf8_slice_codeunits(names, 0, 1)))
        has_positions[np.searchsorted(bounds, found + bounds[0], "right") - 1] = True
    if len(at := np.flatnonzero(wanted & has_positions)):
        attributes = attributes_in(pa.Table.from_batches([rows.take(fixed(at))]))
        wanted[at] = [matches_every_reading(permitted, one) for one in attributes]


def timed_attributes(rows: pa.RecordBatch) -> Iterator[tuple[dict[str, Value], float]]:
    """Yield each row's attributes, and the Unix time at which the cluster accepted it."""
    table = pa.Table.from_batches([rows])
    return zip(attributes_in(table), (one / 1e6 for one in microseconds_in(table, "time_accepted")), strict=True)


def sightings_in(batches: list[pa.RecordBatch], readings: ReadingColumns) -> Iterator[Sighting]:
    """Yield, in order, the rows with a device's newest position or value, or with its last use of a topic."""
    if not batches:
        return
    (rows,) = pa.Table.from_batches(batches).combine_chunks().to_batches()
    # Each kind counts as a device of its own here, so that a will neither hides a reading nor shortens the interval.
    devices = _numbered(rows["device"]) * (1 + len(AVAILABILITY)) + _numbered(rows["kind"])
    times, topics = _RowTimes(rows, readings), texts_named(rows["strings"], "topic")
    kept = [_last_of_each(devices << 32 | _numbered(topics))]
    kept.append(np.flatnonzero(pc.match_substring(topics, "/NDEATH/").fill_null(False)))  # the last may not count
    located = np.zeros(len(rows), bool)
    for column in ATTRIBUTE_COLUMNS:  # each holds the attributes of one type
        bounds = rows[column].offsets.to_numpy()
        names = (rows[column].values if column == "nulls" else rows[column].keys)[bounds[0] : bounds[-1]]
        row_of_entry = np.repeat(np.arange(len(rows)), np.diff(bounds))
        kept.append(times.newest_of_each(devices[row_of_entry] << 32 | _numbered(names), row_of_entry))
        located[row_of_entry[np.asarray(pc.equal(names, readings.latitude))]] = True
    fixes = _newest_fixes(rows, devices, np.flatnonzero(located), times, readings)
    kept_rows = np.unique(np.concatenate([*kept, np.array(list(fixes), np.int64)]))

    # Sort the distinct pairs of device and beat, packed into one integer each, so that `beats[begin:end]` are the last
    # BEATS beats of a kept row's device.
    owners, beats = np.divmod(np.unique(devices << 32 | (times.accepted_s // BEAT_S).astype(np.int64)), 1 << 32)
    ends = np.searchsorted(owners, devices[kept_rows], "right")
    begins = np.maximum(np.searchsorted(owners, devices[kept_rows]), ends - BEATS)
    first_s = np.full(devices.max() + 1, np.inf)
    np.minimum.at(first_s, devices, times.accepted_s)

    taken_s, rows = times.taken_s(kept_rows).tolist(), rows.take(fixed(kept_rows))
    names, publishers, sequences = (rows[column].to_pylist() for column in ("device", "publisher", "sequence"))
    contents = texts_named(rows["strings"], CONTENT).to_pylist()
    for at, ((attributes, seen_s), row) in enumerate(zip(timed_attributes(rows), kept_rows.tolist(), strict=True)):
        rhythm = beats[begins[at] : ends[at]].tolist(), float(first_s[devices[row]])
        stamp, fix = Stamp(taken_s[at], seen_s), fixes.get(row)
        yield Sighting(names[at], publishers[at], sequences[at], stamp, attributes, contents[at], *rhythm, fix)


class _RowTimes:
    """When the rows of a batch were accepted and taken. Each time of taking is worked out once, when it is needed."""

    def __init__(self, rows: pa.RecordBatch, columns: ReadingColumns) -> None:
        self._rows, self._clocks = rows, DeviceClocks(columns)
        self.accepted_s: _Numbers = rows["time_accepted"].view(pa.int64()).to_numpy() / 1e6
        stamps = columns.time, TIME_OFFSET, EDGE_TIME, ORIGIN_TIME
        self._found = [
            (name, column, values)
            for name in (*stamps, ORIGIN_CLUSTER, columns.latitude)
            for column in ("numbers", "integers", "strings")
            if (values := pc.map_lookup(rows[column], name, "first")).null_count < len(rows)
        ]
        """The attributes that date a reading, each with a column that has it, and its values there."""
        self._taken_s = self.accepted_s.copy()  # NaN where it has yet to be worked out
        for name, _, values in self._found:
            if name in stamps:
                self._taken_s[np.asarray(values.is_valid())] = np.nan

    def taken_s(self, chosen: _Numbers) -> _Numbers:
        unknown = np.unique(chosen[np.isnan(self._taken_s[chosen])])
        stamps: list[dict[str, Value]] = [{} for _ in unknown]
        for name, column, values in self._found:
            own = values.take(fixed(unknown))
            # Integers are stored as decimals, and converting them via strings is fastest.
            for stamp, value in zip(
                stamps, (own.cast("string") if column == "integers" else own).to_pylist(), strict=True
            ):
                if value is not None:
                    stamp[name] = int(value) if column == "integers" else value
        devices = self._rows["device"].take(fixed(unknown)).to_pylist()
        self._taken_s[unknown] = list(
            map(self._clocks.taken_s, devices, stamps, self.accepted_s[unknown].tolist(), strict=True)
        )
        taken_s: _Numbers = self._taken_s[chosen]
        return taken_s

    def newest_of_each(self, groups: _Numbers, rows: _Numbers) -> _Numbers:
        """Return the newest row of each group, given the groups and the rows of some entries, by ascending row."""
        last = _last_of_each(groups)  # in the order of the groups
        last_s = self.taken_s(rows[last])[np.searchsorted(groups[last], groups)]
        # A reading is hardly newer than its arrival, so a group's last row usually rules out most of its others.
        rivals = self.accepted_s[rows] + SKEW_S >= last_s
        groups, rows = groups[rivals], rows[rivals]
        order = np.argsort(self.taken_s(rows), kind="stable")
        newest: _Numbers = rows[order][_last_of_each(groups[order])]
        return newest


def _newest_fixes(
    rows: pa.RecordBatch, devices: _Numbers, located: _Numbers, times: _RowTimes, columns: ReadingColumns
) -> dict[int, Fix]:
    """Return each device's newest position among the `located` rows, by the number of its row."""
    newest = dict[int, tuple[Fix, int]]()

    def read(chosen: _Numbers) -> None:
        timed = zip(timed_attributes(rows.take(fixed(chosen))), times.taken_s(chosen).tolist(), strict=True)
        for row, ((attributes, seen_s), time_s) in zip(chosen.tolist(), timed, strict=True):
            if place := position_in(attributes, columns):
                device, fix = int(devices[row]), Fix(time_s, seen_s, *place)
                if device not in newest or fix[:2] >= newest[device][0][:2]:
                    newest[device] = fix, row

    read(times.newest_of_each(devices[located], located))
    read(located[~np.isin(devices[located], list(newest))])  # the newest rows of these devices have lost fixes
    return {row: fix for fix, row in newest.values()}


def with_devices(rows: pa.RecordBatch, keys: Sequence[str]) -> pa.RecordBatch:
    """Add the columns `device` and `kind`. A row without any name is listed under its publisher."""
    devices = RowDevices(rows)
    rows = rows.append_column("device", pc.utf8_slice_codeunits(devices.names(keys), 0, NAME_CHARACTERS))
    return rows.append_column("kind", devices.kinds())


def _numbered(texts: pa.Array) -> _Numbers:
    """Number the distinct texts, and return each row's number."""
    codes: _Numbers = texts.dictionary_encode(null_encoding="encode").indices.to_numpy().astype(np.int64)
    return codes


def _last_of_each(codes: _Numbers) -> _Numbers:
    """Return the index of the last occurrence of each distinct code, by ascending code."""
    indexes: _Numbers = len(codes) - 1 - np.unique(codes[::-1], return_index=True)[1]
    return indexes
