"""The arithmetic of aggregates, on NumPy record arrays with one element per series and window.

A *series* is a key (a device) and a quantity. Its readings are ordered by time and then by value, so the order of
arrival does not matter. The arrays are sorted by `id`, which packs the series' number above the window's start minute.

A counter, such as an energy meter, may restart from zero. `_resets` is the amount that such restarts hide, so the
counter's increase within a window is `last - first + _resets`. The readings 70, 100, 5, 20 have `_resets` 100,
and an increase of 50. Besides `id`, `series` and `_resets`, an element has these fields:

    start, readings                        the window's start in Unix microseconds, and its number of readings
    min, max, sum, mean, increase          `set_mean_and_increase` derives the last two
    first, last, _first_time, _last_time   the values and times of its first and last reading
    version                                the version of the table in which it last changed
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from cluster.rules.windows import RESET_BELOW
from cluster.spark.pipeline.columns import AGGREGATE, START
from cluster.spark.pipeline.periods import BEGIN_US, MINUTE_US, Integers

Windows = NDArray[Any]
Values = NDArray[np.float64]

NUMBERS = {name: "f8" if kind == "double" else "i8" for name, kind in AGGREGATE.items() if kind != "string"}
_LAYOUT = np.dtype([("id", "i8"), ("series", "i8"), *NUMBERS.items()])
_REDUCTIONS: dict[str, np.ufunc] = {"min": np.minimum, "max": np.maximum, "sum": np.add}
NONE = np.zeros(0, _LAYOUT)  # no windows
_MINUTE_BITS = 33  # enough for the minutes of the years 1 to 9999


class Series:
    """Numbers the series, because arrays of text are slow to sort and to compare."""

    def __init__(self) -> None:
        self.numbers: dict[tuple[str, str], int] = {}

    def number(self, names: Iterable[tuple[str, str]]) -> Integers:
        return np.array([self.numbers.setdefault(one, len(self.numbers)) for one in names], np.int64)

    def names(self, windows: Windows) -> tuple[list[tuple[str, str]], Integers]:
        """Return the distinct series of some windows, and each window's index in that list."""
        names, (numbers, indexes) = list(self.numbers), np.unique(windows["series"], return_inverse=True)
        return [names[one] for one in numbers.tolist()], indexes


def blank(series: Integers, starts: Integers) -> Windows:
    windows = np.zeros(len(series), _LAYOUT)
    windows["series"], windows[START] = series, starts
    windows["id"] = series << _MINUTE_BITS | (starts - BEGIN_US) // MINUTE_US
    return windows


def union(*parts: Windows) -> Windows:
    """Return each window once, from the first part that has it."""
    windows = np.concatenate([one.view(np.int64) for one in (NONE, *parts)]).view(_LAYOUT)  # not field by field
    return windows.take(np.unique(windows["id"], return_index=True)[1])


def is_format_1(windows: Windows) -> NDArray[np.bool_]:
    """Mark the windows that were stored in the older format, which has no first or last reading and no increase."""
    return np.asarray(np.isnan(windows["first"]))


def among(windows: Windows, others: Windows) -> NDArray[np.bool_]:
    return is_in(windows["id"], others["id"])


def is_in(values: Integers, ordered: Integers) -> NDArray[np.bool_]:
    return np.searchsorted(ordered, values) < np.searchsorted(ordered, values, "right")


def aligned(windows: Windows, wanted: Windows) -> Windows:
    """Return the element of `windows` with the id of each `wanted` window, or zeros where there is none."""
    found = np.zeros(len(wanted), _LAYOUT)
    found[among(wanted, windows)] = windows[among(windows, wanted)]
    return found


def run_starts(*columns: Integers) -> NDArray[np.bool_]:
    """Mark the first element, and each one that differs from its predecessor in some column."""
    return np.asarray(np.any([np.diff(one, prepend=one[:1] - 1) != 0 for one in columns], axis=0))


def resets(before: Values, after: Values) -> Values:
    """Return what a counter's restart hides between two values: the rules' `counter_step` minus `after - before`."""
    return np.where(after >= np.minimum(before, RESET_BELOW * before), 0.0, before - np.minimum(after, 0))


def summarise(windows: Windows, firsts: Integers, times: Integers, values: Values) -> Windows:
    """Fill blank windows from ordered readings. `firsts` has the index of each window's first reading."""
    lasts, hidden = np.append(firsts[1:], len(values)) - 1, resets(np.roll(values, 1), values)
    hidden[firsts] = 0  # the preceding reading belongs to another window
    windows["readings"], windows["_resets"] = lasts + 1 - firsts, np.add.reduceat(hidden, firsts)
    for name, reduction in _REDUCTIONS.items():
        windows[name] = reduction.reduceat(values, firsts)
    for end, indexes in (("first", firsts), ("last", lasts)):
        windows[end], windows[f"_{end}_time"] = values[indexes], times[indexes]
    return windows


def merged(old: Windows, new: Windows) -> Windows:
    """Return the aggregates of the readings of both. `_resets` is NaN where they interleave and their order matters."""
    stored, added = old[among(old, new)], new[among(new, old)]
    both = stored.copy()
    for name, reduction in (_REDUCTIONS | {"readings": np.add, "_resets": np.add}).items():
        both[name] = reduction(stored[name], added[name])
    starts_earlier, ends_later = _precedes(added, "first", stored, "first"), _precedes(stored, "last", added, "last")
    for end, is_extended in (("first", starts_earlier), ("last", ends_later)):
        for name in (end, f"_{end}_time"):
            both[name] = np.where(is_extended & ~is_format_1(stored), added[name], stored[name])
    # If even the drop from the maximum to the minimum is no restart, the order of the readings does not matter.
    between = np.where(resets(both["max"], both["min"]) == 0, 0.0, np.nan)
    for earlier, later in ((stored, added), (added, stored)):
        between = np.where(_precedes(earlier, "last", later, "first"), resets(earlier["last"], later["first"]), between)
    both["_resets"] += between
    return union(both, old, new)


def set_mean_and_increase(windows: Windows) -> None:
    """Set `mean` and `increase`, which includes the step from the preceding element of the same series."""
    before = np.roll(windows["last"], 1)
    before = np.where(run_starts(windows["series"]) | np.isnan(before), windows["first"], before)
    windows["increase"] = resets(before, windows["first"]) + windows["_resets"] - before + windows["last"]
    windows["mean"] = windows["sum"] / windows["readings"]


def differ(one: Windows, other: Windows, names: Iterable[str]) -> NDArray[np.bool_]:
    """Compare columns, apart from the rounding of sums, which depends on the batches."""
    differs = np.zeros(len(one), bool)
    for name in names:
        tolerance = 1e-13 if name in ("sum", "_resets", "increase") else 0
        differs |= ~np.isclose(one[name].copy(), other[name].copy(), tolerance, 0, equal_nan=True)
    return differs


def _precedes(one: Windows, end: str, other: Windows, other_end: str) -> NDArray[np.bool_]:
    time, other_time = one[f"_{end}_time"], other[f"_{other_end}_time"]
    return np.where(time == other_time, one[end] <= other[other_end], time < other_time)
