"""Reads publications from a Parquet file. A null, and NaN, is a missing attribute, like an empty cell of a CSV file.

Timestamps become text. One without a zone is a local time, to which `--timezone` applies.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from cluster.language.normal import Value
from cluster.language.values import PLAIN_TYPES, TICKS_PER_SECOND, plain_value
from cluster.payloads.flattening import flattened
from cluster.readings.batches import BATCH_CELLS, ColumnBatch, arrays_of, batch_of
from cluster.readings.required import Required
from cluster.readings.source import Publication, ReadingsError, ReadingsReport

BATCH_BYTES = 16 << 20  # about the most that a batch has uncompressed
_UNNAMED_INDEX = "__index_level_0__"  # as pandas writes it


class ParquetFile:
    """A source that reads a Parquet file.

    Args:
        constants: Attributes for every reading, unless the file has a column of that name.

    Raises:
        ReadingsError: The file is not Parquet, or has two columns of one name.
    """

    def __init__(self, path: str | Path, constants: Mapping[str, Value] | None = None) -> None:
        self._path, self._constants = Path(path), constants or {}
        self.report = ReadingsReport()
        self.fraction = 0.0
        self.required = Required()
        with self._open() as file:
            names = file.schema_arrow.empty_table().flatten().column_names
        if repeated := [name for name in names if names.count(name) > 1]:
            raise ReadingsError(f"{path}: two columns are called {repeated[0]!r}; rename one of them")

    def _open(self) -> pq.ParquetFile:
        try:
            return pq.ParquetFile(
                self._path, coerce_int96_timestamp_unit="us", page_checksum_verification=True, buffer_size=1 << 20
            )
        except (OSError, pa.ArrowException) as error:
            raise ReadingsError(f"{self._path}: cannot be read as Parquet: {error}") from error

    def __iter__(self) -> Iterator[Publication]:
        for batch in self.batches():
            self.report.published -= batch.rows  # the caller may stop within the batch
            for reading in batch:
                self.report.published += 1
                yield reading

    def batches(self) -> Iterator[ColumnBatch]:
        report = self.report = ReadingsReport()
        self.fraction, done = 0.0, 0
        with self._open() as file:
            # Spark's INT96 timestamps are in UTC, although the file does not state it.
            instants = {one.path for one in file.schema if one.physical_type == "INT96"}
            try:
                for stored in file.iter_batches(_batch_rows(file.metadata), use_threads=False):
                    batch = self._valid_rows(self._converted(pa.table(stored), instants, done), done)
                    done += len(stored)
                    self.fraction = done / file.metadata.num_rows
                    report.count_taken(batch.rows)
                    yield batch
            except (OSError, pa.ArrowException) as error:
                report.record_damage(self._path.name, f"damaged, what follows row {done} is lost: {error}")
        self.fraction = 1.0

    def _valid_rows(self, batch: ColumnBatch, rows_before: int) -> ColumnBatch:
        faults = batch.faults(self.required)
        for row, fault in faults.items():
            self.report.refuse(self._path.name, rows_before + row + 1, fault)
        valid = batch.take(np.delete(np.arange(batch.rows), list(faults))) if faults else batch
        return valid.without_empty_rows()

    def _converted(self, stored: pa.Table, instants: set[str], rows_before: int) -> ColumnBatch:
        while any(map(pa.types.is_struct, stored.schema.types)):
            stored = stored.flatten()
        batch = ColumnBatch(len(stored))
        for name, chunks in zip(stored.column_names, stored.columns, strict=True):
            column = chunks.combine_chunks()
            if name in instants:
                column = column.cast(pa.timestamp("us", "UTC"))
            if name == _UNNAMED_INDEX:
                if pa.types.is_integer(column.type):  # row numbers
                    continue
                name = "time" if pa.types.is_timestamp(column.type) and "time" not in stored.column_names else "index"
            if (array := _as_attribute(column)) is None:
                batch.columns |= self._nested(name, column, rows_before).columns
            else:
                batch.columns[name] = [self._finite(name, array, rows_before)]
        for name, value in self._constants.items():
            batch.columns.setdefault(name, [pa.repeat(one[0], batch.rows) for one in arrays_of([value])])
        return batch

    def _finite(self, name: str, array: pa.Array, rows_before: int) -> pa.Array:
        if array.type != pa.float64():
            return array
        if len(infinite := pc.indices_nonzero(pc.is_inf(array))):
            text = f"{name} is infinite, and is left out"
            self.report.note(text, self._path.name, rows_before + infinite[0].as_py() + 1, text, len(infinite))
        return pc.if_else(pc.is_finite(array), array, None)

    def _nested(self, name: str, column: pa.Array, rows_before: int) -> ColumnBatch:
        """Convert a column row by row. Lists and maps get the names that they would get in JSON."""
        readings: list[Publication] = []
        for row, value in enumerate(column.to_pylist(maps_as_pydicts="lossy"), rows_before + 1):
            collector = flattened({name: _as_json(value)}, names_empties=False)
            for skipped, reason in collector.skips[:1]:
                self.report.note(f"{name} skipped", self._path.name, row, f"values are left out: {skipped} is {reason}")
            readings.append(collector.found)
        return batch_of(readings)


def _batch_rows(metadata: pq.FileMetaData) -> int:
    size = sum(metadata.row_group(one).total_byte_size for one in range(metadata.num_row_groups))
    return int(min(BATCH_CELLS // (metadata.num_columns + 1), BATCH_BYTES * metadata.num_rows // (size + 1))) + 1


def _as_attribute(column: pa.Array) -> pa.Array | None:
    """Convert a column to one of the types of a `ColumnBatch`. Return None if each value must be looked at."""
    kind, types = column.type, pa.types
    if types.is_dictionary(kind):
        return _as_attribute(column.dictionary_decode())
    if kind in (pa.float64(), pa.uint64(), pa.bool_()):
        return column
    if types.is_integer(kind):
        return column.cast(pa.int64())
    if types.is_floating(kind) or (types.is_decimal(kind) and kind.scale > 0):
        return column.cast(pa.string()).cast(pa.float64())  # by way of text, a float32 of 20.1 stays 20.1
    if types.is_duration(kind):
        return pc.divide(column.cast(pa.int64()).cast(pa.float64(), safe=False), TICKS_PER_SECOND[kind.unit])
    if types.is_temporal(kind):
        in_utc = column.cast(pa.timestamp(kind.unit, "UTC")) if getattr(kind, "tz", None) else column
        encoded = in_utc.dictionary_encode()
        return encoded.dictionary.cast(pa.string()).take(encoded.indices)
    if types.is_nested(kind) or isinstance(kind, pa.BaseExtensionType):
        return None
    try:
        return column.cast(pa.int64() if types.is_decimal(kind) else pa.string())
    except pa.ArrowInvalid:  # a huge decimal, or bytes that are no text
        return None


def _as_json(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(name): _as_json(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(_as_json, value))
    plain = plain_value(value)
    if type(plain) in PLAIN_TYPES:
        return plain if plain == plain else None
    return plain.hex() if isinstance(plain, bytes) else str(plain)
