"""The NumPy and Arrow idioms that the aggregates share."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from cluster.spark.pipeline.columns import TEXT_MAP

Integers = NDArray[np.int64]
Values = NDArray[np.float64]
Flags = NDArray[np.bool_]

ARROW_TYPES = {
    "string": pa.string(),
    "double": pa.float64(),
    "integer": pa.int32(),
    "long": pa.int64(),
    "timestamp": pa.timestamp("us", "UTC"),
    TEXT_MAP: pa.map_(pa.string(), pa.string()),
}
"""By the name of Delta Lake's type."""


def integers(column: pa.Array | pa.ChunkedArray, null: int = 0) -> Integers:
    return np.asarray(column.cast(pa.int64()).fill_null(null))


def is_in(values: NDArray[Any], ordered: NDArray[Any]) -> Flags:
    """Mark the values that occur in a sorted array."""
    if not len(ordered):
        return np.zeros(len(values), np.bool_)
    return np.asarray(ordered.take(np.searchsorted(ordered, values), mode="clip") == values)


def run_starts(*columns: Integers) -> Flags:
    """Mark the first element, and each one that differs from its predecessor in some column."""
    is_first = np.zeros(len(columns[0]), np.bool_)
    is_first[:1] = True
    for column in columns:
        is_first[1:] |= column[1:] != column[:-1]
    return is_first


def run_lengths(firsts: Integers, count: int) -> Integers:
    """Return the length of each run among `count` elements, given the index of its first one."""
    return np.diff(firsts, append=count)


def distinct(rows: pa.Table, columns: Sequence[str]) -> tuple[list[dict[str, Any]], Integers]:
    """Return the distinct combinations of some columns, and each row's index in that list."""
    indexes = np.zeros(len(rows), np.int64)
    for name in columns:
        codes = integers(pc.dictionary_encode(rows[name].combine_chunks(), "encode").indices)
        indexes = integers(pc.dictionary_encode(pa.array(indexes * len(rows) + codes)).indices)
    examples = np.zeros(indexes.max(initial=-1) + 1, np.int64)
    examples[indexes] = np.arange(len(rows))
    return rows.select(columns).take(examples).to_pylist() if columns else [{}], indexes
