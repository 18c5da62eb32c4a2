"""Holds many readings as Arrow columns, so that a large file needs no Python call per cell."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from cluster.language.normal import Value
from cluster.readings.required import Required
from cluster.readings.source import Publication

BATCH_CELLS: Final = 1_000_000
"""About the most rows times attributes in a batch."""
_DICT_ROWS: Final = 4096  # how many readings become dicts at a time

Indexes = npt.NDArray[np.int64]
_TYPES: Final = {float: pa.float64(), int: pa.int64(), bool: pa.bool_(), str: pa.string()}


@dataclass(slots=True)
class ColumnBatch:
    """Consecutive readings of a source."""

    rows: int
    columns: dict[str, list[pa.Array]] = field(default_factory=dict)
    """By attribute, arrays of float64, int64, uint64, bool or string. At most one of them has a value in each row."""
    nulls: dict[str, pa.Array] = field(default_factory=dict)
    """By attribute, true in the rows in which it is null rather than missing, and null in the others."""

    def __iter__(self) -> Iterator[Publication]:
        for start in range(0, self.rows, _DICT_ROWS):
            yield from self.take(np.arange(start, min(start + _DICT_ROWS, self.rows)))._as_dicts()

    def _as_dicts(self) -> list[Publication]:
        readings: list[Publication] = [{} for _ in range(self.rows)]
        for name, arrays in self.columns.items():
            for array in arrays:
                for reading, value in zip(readings, array.to_pylist(), strict=True):
                    if value is not None:
                        reading[name] = value
        for name, is_null in self.nulls.items():
            for row in np.flatnonzero(is_null.is_valid()):
                readings[row][name] = None
        return readings

    def take(self, rows: Indexes) -> ColumnBatch:
        columns = {name: [one.take(rows) for one in arrays] for name, arrays in self.columns.items()}
        return ColumnBatch(len(rows), columns, {name: one.take(rows) for name, one in self.nulls.items()})

    def select(self, names: Iterable[str]) -> ColumnBatch:
        return ColumnBatch(self.rows, {name: self.columns[name] for name in names if name in self.columns})

    def distinct(self, names: Iterable[str]) -> tuple[ColumnBatch, Indexes, Indexes]:
        """Return the distinct combinations of some attributes, the first row with each, and each row's combination.

        The combinations are in the order of their first rows.
        """
        selected, codes = self.select(names), np.zeros(self.rows, np.int64)
        for place, array in enumerate(one for arrays in selected.columns.values() for one in arrays):
            codes = _codes(pa.array(codes * self.rows + _codes(array))) if place else _codes(array)
        is_first = np.diff(np.maximum.accumulate(codes), prepend=-1) > 0
        firsts = np.flatnonzero(is_first)
        return selected.take(firsts), firsts, codes

    def faults(self, required: Required) -> dict[int, str]:
        """Return why readings are invalid, by row. An empty row is no reading."""
        if not required.groups:
            return {}
        combinations, _, codes = self.distinct(required.names)
        faults = list(map(required.fault, combinations))
        is_invalid = np.array(list(map(bool, faults)), np.bool_)[codes] & self._is_filled()
        return {row: faults[codes[row]] for row in np.flatnonzero(is_invalid).tolist()}

    def without_empty_rows(self) -> ColumnBatch:
        is_filled = self._is_filled()
        return self if is_filled.all() else self.take(np.flatnonzero(is_filled))

    def _is_filled(self) -> npt.NDArray[np.bool_]:
        is_filled = np.zeros(self.rows, np.bool_)
        for array in (*(one for arrays in self.columns.values() for one in arrays), *self.nulls.values()):
            if not array.null_count:
                return np.ones(self.rows, np.bool_)
            is_filled |= np.asarray(array.is_valid())
        return is_filled


def _codes(array: pa.Array) -> Indexes:
    """Number the distinct values from 0, in the order of their first appearance. Null is a value too."""
    return np.asarray(array.dictionary_encode("encode").indices, np.int64)


def arrays_of(values: Sequence[Value]) -> list[pa.Array]:
    """Return an array for each type among the values, with nulls in the place of the others."""
    kinds = set(map(type, values))
    arrays = []
    for kind in (one for one in _TYPES if one in kinds):
        own = values if kinds <= {kind, type(None)} else [one if type(one) is kind else None for one in values]
        try:
            arrays.append(pa.array(own, _TYPES[kind]))
        except OverflowError:
            is_large = [isinstance(one, int) and one >= 2**63 for one in own]
            for wanted, integers in ((False, pa.int64()), (True, pa.uint64())):
                pairs = zip(own, is_large, strict=True)
                arrays.append(pa.array([one if large is wanted else None for one, large in pairs], integers))
    return arrays


def batch_of(readings: Sequence[Publication]) -> ColumnBatch:
    batch = ColumnBatch(len(readings))
    for name in dict.fromkeys(name for one in readings for name in one):
        values = [one.get(name) for one in readings]
        batch.columns[name] = arrays_of(values)
        if None in values:
            is_null = pa.array([one.get(name, "") is None or None for one in readings], pa.bool_())
            if is_null.null_count < len(readings):
                batch.nulls[name] = is_null
    return batch


def batched(readings: Iterable[Publication]) -> Iterator[ColumnBatch]:
    """Collect readings into batches. A dict takes far more memory than its cells, so these batches are smaller."""
    held: list[Publication] = []
    names: set[str] = set()
    for reading in readings:
        held.append(reading)
        names.update(reading)
        if len(held) * len(names) >= BATCH_CELLS // 4:
            yield batch_of(held)
            held, names = [], set()
    if held:
        yield batch_of(held)
