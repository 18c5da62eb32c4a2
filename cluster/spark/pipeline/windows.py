"""The arithmetic of aggregates, on NumPy record arrays with one element per series and window.

A *window* is a period, such as one hour. A *series* is a key (a device) and a quantity, such as ("north", "temp"). Its
readings are ordered by time and then by value, so the order of arrival does not matter. The arrays are sorted by `id`,
which is unique and packs the series' number above the window's start minute.

A counter, such as an energy meter, may restart from zero. `_resets` is the amount that such restarts hide, so the
counter's increase within a window is `last - first + _resets`. The readings 70, 100, 5, 20 have `_resets` 100,
and an increase of 50. Besides `id`, `series` and `_resets`, an element has these fields:

    start, readings                        the window's start in Unix microseconds, and its number of readings
    min, max, sum, mean, increase          `set_mean_and_increase` derives the last two
    first, last, _first_time, _last_time   the values and times of its first and last reading
    version                                the version of the table in which it last changed
"""

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from cluster.rules.counters import RESET_BELOW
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
        names = list(self.numbers)
        numbers, indexes = np.unique(windows["series"], return_inverse=True)
        return [names[one] for one in numbers.tolist()], indexes


def blank(series: Integers, starts: Integers) -> Windows:
    windows = np.zeros(len(series), _LAYOUT)
    windows["series"], windows[START] = series, starts
    windows["id"] = series << _MINUTE_BITS | (starts - BEGIN_US) // MINUTE_US
    return windows


def union(*parts: Windows) -> Windows:
    """Return each window once, from the first part that has it."""
    as_integers = [part.view(np.int64) for part in (NONE, *parts)]  # NumPy would copy records field by field
    windows = np.concatenate(as_integers).view(_LAYOUT)
    _, first_occurrences = np.unique(windows["id"], return_index=True)
    return windows.take(first_occurrences)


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
    """Return what to add to `after - before` to get a counter's increase: 100 for 100 -> 5, but 0 for 100 -> 99."""
    has_continued = after >= np.minimum(before, RESET_BELOW * before)  # a small drop is noise, as in `counter_step`
    return np.where(has_continued, 0.0, before - np.minimum(after, 0))


def summarise(windows: Windows, firsts: Integers, times: Integers, values: Values) -> Windows:
    """Fill blank windows from ordered readings. `firsts` has the index of each window's first reading."""
    lasts = np.append(firsts[1:], len(values)) - 1
    windows["readings"] = lasts + 1 - firsts
    reading_resets = resets(before=np.roll(values, 1), after=values)
    reading_resets[firsts] = 0  # the preceding reading belongs to another window
    windows["_resets"] = np.add.reduceat(reading_resets, firsts)
    for name, reduction in _REDUCTIONS.items():
        windows[name] = reduction.reduceat(values, firsts)
    for end, indexes in (("first", firsts), ("last", lasts)):
        windows[end], windows[f"_{end}_time"] = values[indexes], times[indexes]
    return windows


def merged(old: Windows, new: Windows) -> Windows:
    """Return the aggregates of the readings of both. `_resets` is NaN where they interleave and their order matters."""
    stored, added = old[among(old, new)], new[among(new, old)]  # the windows that both have, in the same order
    both = stored.copy()
    for name, reduction in (_REDUCTIONS | {"readings": np.add, "_resets": np.add}).items():
        both[name] = reduction(stored[name], added[name])
    starts_earlier = _precedes(added, "first", stored, "first")
    ends_later = _precedes(stored, "last", added, "last")
    for end, is_extended in (("first", starts_earlier), ("last", ends_later)):
        for name in (end, f"_{end}_time"):
            both[name] = np.where(is_extended & ~is_format_1(stored), added[name], stored[name])
    # Add the restarts between the two parts. They are unknown (NaN), unless even the largest possible drop is no
    # restart, or one part ends before the other begins. For the parts [70, 100] and [5, 20], add resets(100, 5).
    between = np.where(resets(both["max"], both["min"]) == 0, 0.0, np.nan)
    for earlier, later in ((stored, added), (added, stored)):
        is_in_order = _precedes(earlier, "last", later, "first")
        between = np.where(is_in_order, resets(earlier["last"], later["first"]), between)
    both["_resets"] += between
    return union(both, old, new)


def set_mean_and_increase(windows: Windows) -> None:
    """Set `mean` and `increase`, which includes the step from the preceding element of the same series."""
    previous_last = np.roll(windows["last"], 1)
    has_no_previous = run_starts(windows["series"]) | np.isnan(previous_last)
    before = np.where(has_no_previous, windows["first"], previous_last)
    windows["increase"] = resets(before, windows["first"]) + windows["_resets"] - before + windows["last"]
    windows["mean"] = windows["sum"] / windows["readings"]


def differ(one: Windows, other: Windows, names: Iterable[str]) -> NDArray[np.bool_]:
    """Compare columns, apart from the rounding of sums, which depends on the batches."""
    differs = np.zeros(len(one), bool)
    for name in names:
        tolerance = 1e-13 if name in ("sum", "_resets", "increase") else 0
        differs |= ~np.isclose(one[name].copy(), other[name].copy(), rtol=tolerance, atol=0, equal_nan=True)
    return differs


def _precedes(one: Windows, end: str, other: Windows, other_end: str) -> NDArray[np.bool_]:
    """Mark where the `end` reading ("first" or "last") of `one` is not after the `other_end` reading of `other`."""
    time, other_time = one[f"_{end}_time"], other[f"_{other_end}_time"]
    return np.where(time == other_time, one[end] <= other[other_end], time < other_time)
