"""Converts between the rows of a table of aggregates and `Windows`.

A window from an earlier format lacks some fields. Unless its rows have expired, it is computed again after the upgrade.
"""

import numpy as np
import pyarrow as pa

from cluster.spark.pipeline.arrays import ARROW_TYPES, Flags, Integers, integers
from cluster.spark.pipeline.columns import AGGREGATE, EDGES, START, VERSION
from cluster.spark.pipeline.periods import BEGIN_US, END_US
from cluster.spark.pipeline.series import Series
from cluster.spark.pipeline.windows import INTEGERS, NUMBERS, Windows

NAMING = ["key", "quantity", START]
"""The columns that identify a window. A row of another program that lacks one is ignored."""
_RESTARTS = "_resets"
"""In format 2, the amount that a counter's restarts within the window hide."""
_UNKNOWN_TIMES = {"_first_time": BEGIN_US - 1, "_last_time": END_US}
"""Format 1 has no first and last reading. With these times, no later reading can take their place."""
_NEVER_NULL = ("min", "max", "sum", "mean")


def conformed(rows: pa.Table) -> pa.Table:
    """Return a file's rows with the current columns. Other programs use other types, and older formats lack some."""
    columns = {
        name: rows[name].cast(ARROW_TYPES[kind])
        if name in rows.column_names
        else pa.nulls(len(rows), ARROW_TYPES[kind])
        for name, kind in AGGREGATE.items()
    }
    if _RESTARTS in rows.column_names:
        # With only the first and the last value as edges, the window's own steps are all inner ones.
        is_format_2 = np.asarray(rows[_RESTARTS].is_valid())
        first, last, restarts = (np.asarray(rows[name]) for name in ("first", "last", _RESTARTS))
        converted = dict.fromkeys(EDGES[1:4], first) | dict.fromkeys(EDGES[4:-1], last)
        for name, values in (converted | {"_inner_increase": last - first + restarts}).items():
            columns[name] = pa.array(np.where(is_format_2, values, np.asarray(columns[name])), from_pandas=True)
    columns[VERSION] = columns[VERSION].fill_null(0)
    table = pa.table(columns)
    is_named = np.all([np.asarray(table[name].is_valid()) for name in NAMING], axis=0)
    return table if is_named.all() else table.filter(is_named)


def is_older(windows: Windows) -> Flags:
    """Mark the windows that were computed for an earlier format."""
    return np.asarray(np.isnan(windows["_inner_gap_s"]))


def names_of(rows: pa.Table, series: Series) -> tuple[Integers, Integers]:
    """Return the series and the start of each conformed row."""
    keys, quantities = series.keys.number_column(rows["key"]), series.quantities.number_column(rows["quantity"])
    return series.number(keys, quantities), integers(rows[START])


def windows_of(rows: pa.Table, series: Series) -> Windows:
    """Return the windows of conformed rows, in the order of the rows."""
    windows = Windows.blank(*names_of(rows, series))
    for name in NUMBERS:
        windows[name] = (
            integers(rows[name], _UNKNOWN_TIMES.get(name, 0)) if name in INTEGERS else np.asarray(rows[name])
        )
    return windows


def rows_of(windows: Windows, series: Series) -> pa.Table:
    columns = dict(zip(("key", "quantity"), series.columns(windows["series"]), strict=True))
    for name in NUMBERS:
        is_null = windows[name] == _UNKNOWN_TIMES[name] if name in _UNKNOWN_TIMES else None
        if name not in INTEGERS and name not in _NEVER_NULL:
            is_null = np.isnan(windows[name])
        columns[name] = pa.array(windows[name], mask=is_null).cast(ARROW_TYPES[AGGREGATE[name]])
    return pa.table(columns).select(list(AGGREGATE))
