"""Finds the readings in a table's rows, as `cluster.spark.readings` defines them.

Where a value is stored depends on what arrived first: in a numeric column, as text, or in `_rescued`. All three count
alike, under the attribute's own name, so the aggregates do not depend on it.
"""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from cluster.config.pipeline import TableSettings
from cluster.payloads.device_messages import FALLBACKS
from cluster.payloads.presets import CLOCKS
from cluster.payloads.reading_time import EDGE_TIME, OFFSET_MAX_S, ORIGIN_TIME, TIME_OFFSET
from cluster.spark.numerals import DECIMAL, IDENTIFIER
from cluster.spark.pipeline.arrays import Flags, integers
from cluster.spark.pipeline.columns import BATCH, DERIVED, FIXED, RESCUED, TIME, Sources
from cluster.spark.pipeline.state import State
from cluster.spark.readings import reading_columns

Indexes = npt.NDArray[np.intp]  # of rows
Numbers = npt.NDArray[np.float64]
Stored = dict[str, list[tuple[Indexes, pa.Array]]]  # by attribute, the rows and values of each column that has it


def quantities(rows: pa.Table, state: State, table: TableSettings) -> Iterator[tuple[str, Indexes, Numbers]]:
    """Yield each quantity once, with the indices of the rows that have a reading of it, and their values."""
    reading, stored = reading_columns(table), _values_by_attribute(rows, state.sources)
    named, is_single = _named_quantities(stored, reading.quantity, len(rows))
    for name in dict.fromkeys(one.removeprefix(DERIVED) for one in stored):
        parts = [(indexes, _numbers(one)) for indexes, one in stored.get(DERIVED + name, ()) if one.type != pa.string()]
        is_label = name in table.keys or table.columns.get(name) == "string"
        for indexes, values in () if is_label else stored.get(name, ()):
            is_reading = np.full(len(indexes), name not in reading.not_measured)
            if name in CLOCKS and name not in table.columns and not state.is_released:
                # A row with both `station` and `device` is from a payload preset, which uses this value as its time.
                is_reading &= ~(_has(stored.get("station", []), indexes) & _has(stored.get("device", []), indexes))
            has_single = is_single[indexes]
            is_reading[has_single] = named[indexes[has_single]] == name  # such a row has only its named quantity
            if name in state.corrected and BATCH in rows.column_names:
                # Skip the raw value in the batches in which a derived column replaces it: [start, stop, ...].
                batches = np.asarray(rows[BATCH].fill_null(0))[indexes]
                is_reading &= np.searchsorted(state.corrected[name], batches, "right") % 2 == 0
            if is_reading.any() and not (name in FALLBACKS and values.type == pa.string()):
                parts.append((indexes, np.where(is_reading, _numbers(values), np.nan)))
        if parts:
            indexes, numbers = (np.concatenate(one) for one in zip(*parts, strict=True))
            finite = np.flatnonzero(np.isfinite(numbers))
            indexes, firsts = np.unique(indexes[finite], return_index=True)  # of a row's values, the first counts
            if len(indexes):
                yield name, indexes, numbers[finite[firsts]]


def is_dated_by_arrival(rows: pa.Table, sources: Sources) -> Flags:
    """Mark the rows whose time is not the device's own, but when a broker accepted them (`reading_time_s`)."""
    if not {"_accepted", "_slot"} <= set(rows.column_names):  # only rows from the matched output can be
        return np.zeros(len(rows), np.bool_)
    stored = _values_by_attribute(rows, sources)

    def seconds(name: str) -> Numbers:
        numbers = np.full(len(rows), np.nan)
        for indexes, values in stored.get(name, ()):
            numbers[indexes] = _numbers(values)
        return numbers

    offsets_s = seconds(TIME_OFFSET)
    sent_us = integers(rows[TIME]) - 1e6 * np.where((offsets_s > -OFFSET_MAX_S) & (offsets_s < 0), offsets_s, 0)
    arrivals_us = np.array([integers(rows["_accepted"]), 1e6 * seconds(EDGE_TIME), 1e6 * seconds(ORIGIN_TIME)])
    is_arrival = np.any(np.abs(arrivals_us - sent_us) <= 1, axis=0)  # the times are rounded to microseconds
    return np.asarray(is_arrival & np.asarray(rows["_slot"].is_valid()))


def _named_quantities(stored: Stored, attribute: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the quantity that each row names, as {quantity: "no2", no2: 41} does, and whether the row has it."""
    named, is_single = np.full(count, None), np.zeros(count, np.bool_)
    for indexes, values in stored.get(attribute, ()):
        named[indexes] = values.to_numpy(zero_copy_only=False)
    for name in stored.keys() & set(named) if attribute in stored else ():
        for indexes, values in stored[name]:
            is_flag = np.asarray(pc.is_in(values.cast(pa.string()), pa.array(["true", "false"])))
            is_named = named[indexes] == name
            having = indexes[is_named & ~is_flag]
            is_single[having] = True
    return named, is_single


def is_numeral(texts: pa.Array) -> pa.Array:
    return pc.and_not(*(pc.match_substring_regex(texts, one) for one in (DECIMAL, IDENTIFIER)))


def _has(attribute: list[tuple[Indexes, pa.Array]], indexes: Indexes) -> npt.NDArray[np.bool_]:
    return np.isin(indexes, np.concatenate([indexes[:0], *(at for at, _ in attribute)]))


def _values_by_attribute(rows: pa.Table, sources: Sources) -> Stored:
    """Return the indices and the values of each attribute: from numeric columns, text columns and then `_rescued`."""
    stored: Stored = {}
    for kind in (pa.float64(), pa.int64(), pa.string()):
        for name in (one.name for one in rows.schema if one.type == kind and one.name not in FIXED):
            column = rows[name].combine_chunks()
            attribute = sources.get(name, name)
            stored.setdefault(attribute, []).append((np.flatnonzero(column.is_valid()), column.drop_null()))
    if RESCUED in rows.column_names and rows[RESCUED].null_count < len(rows):
        maps = rows[RESCUED].combine_chunks()
        offsets = np.asarray(maps.offsets)
        names, values = (one[offsets[0] : offsets[-1]] for one in (maps.keys.dictionary_encode(), maps.items))
        indexes, codes = np.repeat(np.arange(len(rows)), np.diff(offsets)), np.asarray(names.indices)
        groups = np.split(np.argsort(codes, kind="stable"), np.cumsum(np.bincount(codes)))
        for name, group in zip(names.dictionary.to_pylist(), groups, strict=False):
            stored.setdefault(name, []).append((indexes[group], values.take(group).fill_null("")))
    return stored


def _numbers(values: pa.Array) -> Numbers:
    """Convert values to doubles, with NaN for text that is no number."""
    if values.type != pa.string():
        return np.asarray(values).astype(np.float64)
    encoded = values.dictionary_encode()
    numerals = pc.if_else(is_numeral(encoded.dictionary), encoded.dictionary, "nan")
    numbers: Numbers = np.array(numerals.to_pylist(), np.float64)
    return np.asarray(numbers[np.asarray(encoded.indices)], np.float64)
