"""Selects and numbers the series of the aggregates.

A *series* is a key (a device) and a quantity, such as ("north", "temp"). The arithmetic uses its number, because arrays
of text are slow to sort and to compare.
"""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.spark.pipeline.arrays import Flags, Integers, is_in

_QUANTITY_BITS = 32


class Keys(NamedTuple):
    """A selection of keys: those from `low` up to, but not including, `high`. The default selects all."""

    low: str = ""
    high: str | None = None
    only: pa.Array | None = None
    """If given, a key must also be one of these."""

    def among(self, names: Iterable[str]) -> Keys:
        return self._replace(only=pa.array(list(names), pa.string()))

    def select(self, names: pa.Array | pa.ChunkedArray) -> Flags:
        selected = np.ones(len(names), np.bool_)
        if self.low:
            selected &= np.asarray(pc.greater_equal(names, self.low))
        if self.high is not None:
            selected &= np.asarray(pc.less(names, self.high))
        if self.only is not None:
            selected &= np.asarray(pc.is_in(names, self.only))
        return selected

    def overlaps(self, first: str, last: str) -> bool:
        """Return whether a key from `first` to `last` may be selected."""
        if last < self.low or (self.high is not None and first >= self.high):
            return False
        return self.only is None or bool(Keys(first, last + "\0").select(self.only).any())


class Names:
    """Numbers texts in the order of their first appearance."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._names: list[str] = []

    def number(self, names: Iterable[str]) -> Integers:
        known = self._numbers
        numbers = np.array([known.setdefault(one, len(known)) for one in names], np.int64)
        if len(known) > len(self._names):
            self._names = list(known)
        return numbers

    def number_column(self, column: pa.ChunkedArray) -> Integers:
        encoded = column.combine_chunks().dictionary_encode()
        return self.number(encoded.dictionary.to_pylist())[np.asarray(encoded.indices)]

    def distinct(self, numbers: Integers) -> tuple[list[str], Integers]:
        """Return the distinct texts with these numbers, and each number's index in that list."""
        distinct, indexes = np.unique(numbers, return_inverse=True)
        return [self._names[one] for one in distinct.tolist()], indexes

    def column(self, numbers: Integers) -> pa.ChunkedArray:
        names, indexes = self.distinct(numbers)
        return pa.chunked_array([pa.array(names, pa.string()).take(indexes)])


class Series:
    """Numbers the pairs of a key's number and a quantity's number. New pairs are numbered by key first."""

    def __init__(self) -> None:
        self.keys, self.quantities = Names(), Names()
        self._pairs = np.zeros(0, np.int64)  # by the number of the series
        self._order = np.zeros(0, np.int64)  # the numbers of the series, in the order of their pairs

    def number(self, keys: Integers, quantities: Integers) -> Integers:
        pairs, indexes = np.unique(keys << _QUANTITY_BITS | quantities, return_inverse=True)
        if len(new := pairs[~is_in(pairs, self._pairs[self._order])]):
            self._pairs = np.concatenate([self._pairs, new])
            self._order = np.argsort(self._pairs, kind="stable")
        numbers: Integers = self._order[np.searchsorted(self._pairs, pairs, sorter=self._order)]
        return numbers.take(indexes)

    def key_of(self, series: Integers) -> Integers:
        return np.asarray(self._pairs[series] >> _QUANTITY_BITS)

    def columns(self, series: Integers) -> tuple[pa.ChunkedArray, pa.ChunkedArray]:
        """Return the key and the quantity of each series."""
        quantities = self._pairs[series] & (2**_QUANTITY_BITS - 1)
        return self.keys.column(self.key_of(series)), self.quantities.column(quantities)
