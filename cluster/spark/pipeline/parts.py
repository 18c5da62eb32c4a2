"""Writes batches of imported readings as the parts of `ledger.py`, with the columns that the log would have."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from cluster.helpers.timestamps import UNSET_GPS_S
from cluster.output.schema import SCHEMA
from cluster.payloads.reading_time import TIME
from cluster.readings.batches import ColumnBatch
from cluster.readings.dated import DISPLACED
from cluster.readings.dated_batches import Seconds
from cluster.readings.times import archived_time_text
from cluster.spark.pipeline.columns import MAPS, NUMERALS, Shape
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.ledger import Part, write_part
from cluster.spark.pipeline.quantities import is_numeral

IMPORT_SLOT = -1
PUBLISHER_PREFIX = "import/"
PART_CELLS = 3_000_000  # about the most values in a part, which is built in memory
PART_BYTES = 128 * 2**20  # the same for its decoded size

_MAP_OF_TYPE = {
    pa.float64(): "numbers",
    pa.int64(): "integers",
    pa.uint64(): "integers",
    pa.bool_(): "flags",
    pa.string(): "strings",
}
_SCHEMA = pa.schema(SCHEMA.field(name) for name in ("publisher", "time_accepted", "slot", "offset", *MAPS, "nulls"))
_REPEATING = ["publisher", "time_accepted", "slot", *(f"{one}.key_value.key" for one in MAPS)]

type _Entries = Sequence[tuple[str, pa.Array]]


class Origin(NamedTuple):
    """An imported file."""

    name: str
    digest: str
    accepted_us: int


@dataclass
class _OpenPart:
    digest: str
    sink: pa.BufferOutputStream
    writer: pq.ParquetWriter
    rows: int = 0
    cells: int = 0
    decoded_bytes: int = 0
    shape: Shape = field(default_factory=dict)


class PartWriter:
    """Writes the parts of one import. `parts` has the complete ones."""

    def __init__(self, table: Table, writer_id: str) -> None:
        self._table, self._id = table, writer_id
        self.parts: list[Part] = []
        self._open: _OpenPart | None = None
        self._next_offset = 1  # a file's readings are numbered from 1, as in error messages

    def add(self, origin: Origin, batch: ColumnBatch) -> None:
        if self._open is None:
            sink = pa.BufferOutputStream()
            writer = pq.ParquetWriter(
                sink, _SCHEMA, use_dictionary=_REPEATING, write_statistics=False, write_page_checksum=True
            )
            self._open = _OpenPart(origin.digest, sink, writer)
        part, rows = self._open, _log_rows(origin, batch, self._next_offset)
        part.writer.write_table(rows)
        self._next_offset += batch.rows
        part.rows += batch.rows
        part.cells += sum(len(rows[one].chunk(0).keys) for one in MAPS)
        part.decoded_bytes += rows.nbytes
        _add_shape(part.shape, batch)
        if part.cells >= PART_CELLS or part.decoded_bytes >= PART_BYTES:
            self._close()

    def finish_file(self) -> None:
        self._close()
        self._next_offset = 1

    def _close(self) -> None:
        part, self._open = self._open, None
        if part is not None:
            part.writer.close()
            name = write_part(self._table, self._id, part.sink.getvalue().to_pybytes())
            self.parts.append(Part(name, part.digest, part.rows, part.decoded_bytes, part.shape))


def with_time(batch: ColumnBatch, seconds: Seconds, name: str, sources: Collection[str]) -> ColumnBatch:
    """Put the readings' times into the attribute `name`. `sources` are the attributes that they were read from."""
    columns = {one: arrays for one, arrays in batch.columns.items() if not (one == TIME and one in sources)}
    if name in columns and name not in sources:
        columns[DISPLACED] = columns[name]
    is_early = seconds < UNSET_GPS_S[1]  # as a number, such a time could be taken for an uptime or for an unset clock
    columns[name] = [pa.array(seconds, mask=is_early)]
    if is_early.any():
        early = pa.array(seconds, mask=~is_early).dictionary_encode()
        texts = [archived_time_text(at_s) for at_s in early.dictionary.to_pylist()]
        columns[name].append(pa.array(texts, pa.string()).take(early.indices))
    return ColumnBatch(batch.rows, columns, {one: marks for one, marks in batch.nulls.items() if one != name})


def _log_rows(origin: Origin, batch: ColumnBatch, first_offset: int) -> pa.Table:
    constants = {"publisher": PUBLISHER_PREFIX + origin.name, "time_accepted": origin.accepted_us, "slot": IMPORT_SLOT}
    columns = {name: pa.repeat(pa.scalar(one, _SCHEMA.field(name).type), batch.rows) for name, one in constants.items()}
    columns["offset"] = pa.array(np.arange(first_offset, first_offset + batch.rows))
    entries = [(name, array) for name, arrays in batch.columns.items() for array in arrays]
    for log_map in MAPS:
        kind = _SCHEMA.field(log_map).type
        own = [(name, array.cast(kind.item_type)) for name, array in entries if _MAP_OF_TYPE[array.type] == log_map]
        columns[log_map] = pa.MapArray.from_arrays(*_by_row(own, batch.rows, kind.item_type), type=kind)
    offsets, names, _ = _by_row(list(batch.nulls.items()), batch.rows, pa.bool_())
    columns["nulls"] = pa.ListArray.from_arrays(offsets, names, _SCHEMA.field("nulls").type)
    return pa.table(columns, schema=_SCHEMA)


def _by_row(entries: _Entries, rows: int, kind: pa.DataType) -> tuple[pa.Array, pa.Array, pa.Array]:
    """Return where each row's values begin, and the names and the values of one row after another, without nulls."""
    is_valid = np.zeros((rows, len(entries)), np.bool_)
    for place, (_, array) in enumerate(entries):
        is_valid[:, place] = array.is_valid()
    row_indexes, places = np.nonzero(is_valid)
    offsets = np.concatenate([[0], np.cumsum(np.bincount(row_indexes, minlength=rows))])
    values = pa.concat_arrays([pa.array([], kind), *(array for _, array in entries)]).take(places * rows + row_indexes)
    return pa.array(offsets, pa.int32()), pa.array([name for name, _ in entries], pa.string()).take(places), values


def _add_shape(shape: Shape, batch: ColumnBatch) -> None:
    for name, arrays in batch.columns.items():
        for array in (one for one in arrays if one.null_count < batch.rows):
            maps = shape.setdefault(name, set())
            maps.add(_MAP_OF_TYPE[array.type])
            if array.type == pa.string() and NUMERALS not in maps and pc.any(is_numeral(array.unique())).as_py():
                maps.add(NUMERALS)
