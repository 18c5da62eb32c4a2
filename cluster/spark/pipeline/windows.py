"""The arithmetic of aggregates, on arrays with one element per series and window.

A *window* summarises the readings of one series (`series.py`) in one period, such as an hour. Its readings are ordered
by time, so the order of their arrival does not matter. `columns.AGGREGATE` lists what a window stores.

A counter's *step* leads from one reading to the next. Because of strays (`cluster/rules/counters.py`), it depends on
the three readings before its own, and on the one after it. So a window can count only its *inner* steps by itself. The
*outer* ones are those of its first three readings and of its last. For them it keeps its first four and its last four
values, which are its *edges*:

    values   200.0  200.4  200.9  201.3  201.6  0  202.5  202.9  203.4  203.8
    steps    outer  outer  outer  ---------------- inner ---------------  outer
    edges    first  _value_2 ... _value_4          _value_5 ... _value_7  last

`summarise` makes windows from readings, `joined` makes one from its consecutive parts, and `settle` derives the public
columns from a window and its neighbours. None of them needs the neighbours' rows, which may have expired.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cluster.rules.counters import RESET_BELOW, STRAY_FACTOR, is_first_stray, is_odd_start, is_stray
from cluster.spark.pipeline.arrays import Flags, Integers, Values, is_in, run_lengths, run_starts
from cluster.spark.pipeline.columns import AGGREGATE, EDGES, START, VERSION
from cluster.spark.pipeline.periods import BEGIN_US, MINUTE_US, SECOND_US

LOOK_BACK = 3
"""The number of earlier readings on which a step depends."""
NEIGHBOURS = LOOK_BACK + 1
"""The most windows on each side of a changed one that are needed to settle all that it affects (`reach`)."""
COUNTED = ("increase", "resets", "strays")
"""The sums over a window's steps. `_inner_increase` and so on have the part of its inner steps."""
NUMBERS = [name for name, kind in AGGREGATE.items() if kind != "string"]
INTEGERS = frozenset({"id", "series", START, "readings", VERSION, "_first_time", "_last_time"})
"""The other fields are floats, in which NaN stands for null."""

_PLACES = {name: place for place, name in enumerate(("id", "series", *NUMBERS))}
_REDUCTIONS: dict[str, np.ufunc] = {"min": np.minimum, "max": np.maximum, "sum": np.add}
_MINUTE_BITS = 33  # enough for the minutes of the years 1 to 9999


def window_ids(series: Integers, starts: Integers) -> Integers:
    """Pack the number of each window's series above its start minute."""
    return np.asarray(series << _MINUTE_BITS | (starts - BEGIN_US) // MINUTE_US)


class Windows:
    """Windows with the fields `id`, `series` and NUMBERS. Unless stated otherwise, they are unique and sorted by `id`.

    Each field is contiguous, because arithmetic on NumPy's record arrays is several times slower.
    """

    def __init__(self, fields: Integers) -> None:
        self._fields = fields

    @classmethod
    def blank(cls, series: Integers, starts: Integers) -> Windows:
        windows = cls(np.zeros((len(_PLACES), len(series)), np.int64))
        windows["series"], windows[START] = series, starts
        windows["id"] = window_ids(series, starts)
        return windows

    @classmethod
    def concatenated(cls, parts: Iterable[Windows]) -> Windows:
        return cls(np.concatenate([part._fields for part in (NONE, *parts)], axis=1))

    def __len__(self) -> int:
        return int(self._fields.shape[1])

    def __getitem__(self, name: str) -> NDArray[Any]:
        field: Integers = self._fields[_PLACES[name]]
        return field if name in INTEGERS else field.view(np.float64)

    def __setitem__(self, name: str, values: Any) -> None:
        self[name][:] = values

    def copy(self) -> Windows:
        return Windows(self._fields.copy())

    def take(self, indexes: Integers) -> Windows:
        return Windows(self._fields.take(indexes, axis=1))

    def where(self, mask: Flags) -> Windows:
        """Return the marked windows. If that is all of them, the result is not a copy."""
        return self if mask.all() else self.take(np.flatnonzero(mask))

    def among(self, others: Windows) -> Flags:
        return is_in(self["id"], others["id"])

    def without(self, others: Windows) -> Windows:
        return self.where(~self.among(others))

    def aligned(self, wanted: Windows) -> Windows:
        """Return the window with the id of each wanted one, or zeros where there is none."""
        found = Windows.blank(wanted["series"], wanted[START])
        found._fields[:, wanted.among(self)] = self.where(self.among(wanted))._fields
        return found


NONE = Windows(np.zeros((len(_PLACES), 0), np.int64))


class Readings(NamedTuple):
    """Readings in which those of one window are adjacent, and ordered by time."""

    series: Integers
    starts: Integers
    """The start of each reading's window."""
    times: Integers
    values: Values

    def where(self, mask: Flags) -> Readings:
        return Readings(self.series[mask], self.starts[mask], self.times[mask], self.values[mask])


def union(*parts: Windows) -> Windows:
    """Sort windows, and return each one once, from the first part that has it."""
    filled = [one for one in parts if len(one)]
    windows = filled[0] if len(filled) == 1 else Windows.concatenated(filled)
    ids = windows["id"]
    if np.all(ids[:-1] < ids[1:]):
        return windows
    order = np.argsort(ids, kind="stable")
    return windows.take(order[run_starts(ids[order])])


def summarise(readings: Readings) -> Windows:
    series, starts, times, values = readings
    if not len(values):
        return NONE
    is_first = run_starts(series, starts)
    firsts = np.flatnonzero(is_first)
    lengths = run_lengths(firsts, len(values))
    windows = Windows.blank(series[firsts], starts[firsts])
    windows["readings"] = lengths
    for name, reduction in _REDUCTIONS.items():
        windows[name] = reduction.reduceat(values, firsts)
    windows["_first_time"], windows["_last_time"] = times[firsts], times[firsts + lengths - 1]
    gaps_us = np.where(is_first, 0, times - np.roll(times, 1))
    windows["_inner_gap_s"] = np.maximum.reduceat(gaps_us, firsts) / SECOND_US
    _set_edges(windows, values, firsts)
    if np.any(is_inner := ~_is_outer(firsts, len(values))):
        for name, counted in _steps(values, is_first).items():
            windows[f"_inner_{name}"] = np.add.reduceat(np.where(is_inner, counted, 0), firsts)
    return union(windows)


def joined(*consecutive: Windows) -> Windows:
    """Combine the parts of each window. Its readings in one argument must precede those in the next."""
    if sum(len(one) > 0 for one in consecutive) < 2:
        return union(*consecutive)
    parts = Windows.concatenated(consecutive)
    parts = parts.take(np.argsort(parts["id"], kind="stable"))
    is_first_part = run_starts(parts["id"])
    first_parts = np.flatnonzero(is_first_part)
    windows = parts.take(first_parts)
    for name, reduction in (_REDUCTIONS | {"readings": np.add, "_last_time": np.maximum}).items():
        windows[name] = reduction.reduceat(parts[name], first_parts)
    gaps_us = np.where(is_first_part, 0, parts["_first_time"] - np.roll(parts["_last_time"], 1))
    windows["_inner_gap_s"] = np.maximum.reduceat(np.maximum(parts["_inner_gap_s"], gaps_us / SECOND_US), first_parts)

    # Where two parts meet, their outer steps become inner ones.
    values, firsts_of_parts = _edges(parts)
    firsts = firsts_of_parts[first_parts]
    becomes_inner = _is_outer(firsts_of_parts, len(values)) & ~_is_outer(firsts, len(values))
    for name, counted in _steps(values, _marks(firsts, len(values))).items():
        former = np.add.reduceat(parts[f"_inner_{name}"], first_parts)
        windows[f"_inner_{name}"] = former + np.add.reduceat(np.where(becomes_inner, counted, 0), firsts)
    _set_edges(windows, values, firsts)
    return windows


def absorbed(stored: Windows, added: Windows) -> Windows:
    """Add readings to the same windows in `stored`, whose own readings are not available any more.

    The statistics are exact. Where the readings of both interleave, their order is unknown, so the counter takes only
    an added reading that becomes the first or the last.
    """
    precedes, follows = added["_last_time"] < stored["_first_time"], added["_first_time"] > stored["_last_time"]
    interleaves = ~(precedes | follows)
    new_firsts = _end_reading(added.where(interleaves & (added["_first_time"] < stored["_first_time"])), "first")
    new_lasts = _end_reading(added.where(interleaves & (added["_last_time"] > stored["_last_time"])), "last")
    windows = joined(added.where(precedes), new_firsts, stored.copy(), new_lasts, added.where(follows))
    for name, reduction in (_REDUCTIONS | {"readings": np.add}).items():
        windows[name] = reduction(stored[name], added[name])
    return windows


def settle(chain: Windows, ends: Integers) -> None:
    """Derive the public columns. They are right for each window whose neighbours (see `reach`) are in the chain.

    Args:
        ends: The time at which each window ends.
    """
    if not len(chain):
        return
    chain["mean"] = chain["sum"] / chain["readings"]
    starts_series = run_starts(chain["series"])
    values, firsts = _edges(chain)
    is_outer = _is_outer(firsts, len(values))
    is_first = _marks(firsts[starts_series], len(values))
    steps = _steps(values, is_first)
    follows_stray, follows_doubtful = _after_odd_starts(values, is_first)
    steps["increase"][follows_stray] = 0
    for name, counted in steps.items():
        chain[name] = chain[f"_inner_{name}"] + np.add.reduceat(np.where(is_outer, counted, 0), firsts)
    chain["strays"] += steps["strays"][firsts - 1]  # the step across the previous window's last value is this one's
    chain["strays"] += _doubtful_borders(values, is_first, steps["strays"] > 0, firsts)
    chain["strays"] += np.add.reduceat(follows_doubtful.astype(float), firsts)
    chain["gap_s"] = _longest_gaps_s(chain, ends, starts_series)


def _after_odd_starts(values: Values, is_first: Flags) -> tuple[Flags, Flags]:
    """Mark the second value of each series whose first value is a stray, and of each whose first value may be one."""
    first = np.where(np.roll(is_first, 1), _previous(values, is_first), np.nan)
    third = _following(values, is_first)
    return is_first_stray(first, values, third), is_odd_start(first, values, third, STRAY_FACTOR)


def _doubtful_borders(values: Values, is_first: Flags, is_skipped: Flags, firsts: Integers) -> Values:
    """Count each window's borders with a value that is out of line, but too little to be skipped.

    If a window's last value is wrong, so are the increases on both sides of the border. The counter falls on only one
    side, which `resets` marks, so this counts the other.
    """
    before, after = _previous(values, is_first), _following(values, is_first)
    is_doubtful = (before > 0) & (after >= before) & ~is_skipped
    is_high, is_low = is_doubtful & (values > after), is_doubtful & (values < before)
    lasts = np.roll(firsts, -1) - 1
    return np.asarray(is_high[lasts].astype(float) + is_low[firsts - 1])


def _longest_gaps_s(chain: Windows, ends: Integers, starts_series: Flags) -> Values:
    previous = np.where(starts_series, chain[START], np.roll(chain["_last_time"], 1))
    following = np.where(np.roll(starts_series, -1), ends, np.roll(chain["_first_time"], -1))
    longest_s = np.maximum(chain["_inner_gap_s"], (chain["_first_time"] - previous) / SECOND_US)
    # The gap after the last reading counts only if it is the longest by the window's end. Otherwise, the jitter of the
    # next reading would change many finished windows, which would all be written and published again.
    ends_in_gap = (ends - chain["_last_time"]) / SECOND_US >= longest_s
    return np.asarray(np.where(ends_in_gap, (np.maximum(following, ends) - chain["_last_time"]) / SECOND_US, longest_s))


def keep_expired_steps(chain: Windows, stored: Windows, alone: Windows) -> None:
    """Let the oldest windows of a series keep what they have counted from readings whose windows have expired since.

    That is the difference between the `stored` windows and the same ones, settled `alone`. It no longer applies once
    the first values of the series change, and the step from the expired reading is then lost.
    """
    if not (len(stored) and len(chain)):
        return
    (old_series, old_values, preceding), (new_series, new_values, _) = _first_values(stored), _first_values(chain)
    new_values = new_values.take(np.searchsorted(new_series, old_series), axis=1, mode="clip")
    unchanged_series = old_series[np.all(np.isnan(old_values) | (old_values == new_values), axis=0)]
    is_kept = (preceding < LOOK_BACK) & is_in(stored["series"], unchanged_series) & stored.among(chain)
    at = np.searchsorted(chain["id"], stored["id"][is_kept])
    for name in COUNTED:
        chain[name][at] += np.nan_to_num(stored[name] - alone[name])[is_kept]
    inherited_gaps_s = np.where(stored["gap_s"] > alone["gap_s"], stored["gap_s"], 0)
    chain["gap_s"][at] = np.maximum(chain["gap_s"][at], inherited_gaps_s[is_kept])


def _first_values(chain: Windows) -> tuple[Integers, Values, Integers]:
    """Return the series, the first four values of each or NaN, and how many edges precede each window in its series."""
    values, firsts = _edges(chain)
    starts_series = run_starts(chain["series"])
    series_firsts, places = firsts[starts_series], np.arange(LOOK_BACK + 1)[:, np.newaxis]
    exists = places < run_lengths(series_firsts, len(values))
    leading = np.where(exists, values.take(series_firsts + places, mode="clip"), np.nan)
    return chain["series"][starts_series], leading, firsts - series_firsts[np.cumsum(starts_series) - 1]


class Reach(NamedTuple):
    """What follows from a change of some windows in a chain."""

    is_affected: Flags
    """The windows of the chain whose public columns may change."""
    series: Integers
    lows: Integers
    highs: Integers
    """To settle those, the chain needs all windows of these series that start between these exclusive bounds."""


def reach(chain: Windows, touched: Windows) -> Reach:
    """Find the neighbours of windows that have been added to the chain, replaced in it, or removed from it."""
    series = touched["series"]
    series_first, series_stop = (np.searchsorted(chain["series"], series, side) for side in ("left", "right"))
    own_first, own_stop = (np.searchsorted(chain["id"], touched["id"], side) for side in ("left", "right"))
    offsets = np.concatenate([[0], np.cumsum(_is_edge(chain).sum(axis=0))])  # of each window's first reading
    # A window's first value decides whether the one before it is a stray, and its last ones affect the next steps.
    first = np.maximum(own_first - 1, series_first)
    stop = np.minimum(np.searchsorted(offsets, offsets[own_stop] + LOOK_BACK), series_stop)
    # The affected windows have neighbours of their own. If the chain lacks one, any other window may be it.
    earliest = np.searchsorted(offsets, offsets[first] - LOOK_BACK, "right") - 1
    starts = np.append(chain[START], 0)
    lows = np.where(earliest >= series_first, starts[earliest], np.iinfo(np.int64).min)
    highs = np.where(stop < series_stop, starts[stop], np.iinfo(np.int64).max)
    # Merge the overlapping ranges of a series, whose bounds only rise.
    is_apart = run_starts(series) | (lows >= np.roll(highs, 1))
    return Reach(_covered(first, stop, len(chain)), series[is_apart], lows[is_apart], highs[np.roll(is_apart, -1)])


def are_near(ids: Integers, touched: Windows, places: int) -> Flags:
    """Mark the sorted ids that are those of touched windows, or at most so many places before or after one."""
    first, stop = (np.searchsorted(ids, touched["id"], side) for side in ("left", "right"))
    return _covered(np.maximum(first - places, 0), np.minimum(stop + places, len(ids)), len(ids))


def _covered(firsts: Integers, stops: Integers, count: int) -> Flags:
    """Mark which of `count` places are in one of the ranges, which may overlap."""
    depth = np.bincount(firsts, minlength=count + 1) - np.bincount(stops, minlength=count + 1)
    return np.asarray(np.cumsum(depth)[:-1] > 0)


def _previous(values: Values, is_first: Flags) -> Values:
    return np.where(is_first, np.nan, np.roll(values, 1))


def _following(values: Values, is_first: Flags) -> Values:
    return np.roll(np.where(is_first, np.nan, values), -1)


def _steps(values: Values, is_first: Flags) -> dict[str, Values]:
    """Return what each value adds to the sums COUNTED. `is_first` marks where a sequence begins."""
    before, after = _previous(values, is_first), _following(values, is_first)
    earlier = _previous(before, is_first)
    is_skipped = is_stray(np.where(np.isnan(earlier), before, earlier), before, values, after)
    # A skipped value is replaced by the one before it, so its own step is 0.
    values, before = np.where(is_skipped, before, values), np.where(np.roll(is_skipped, 1), earlier, before)
    has_restarted = values < np.minimum(before, RESET_BELOW * before)  # `counter_step`, for arrays
    increase = np.where(has_restarted, np.maximum(values, 0), values - before)
    increase[np.isnan(before)] = 0
    return dict(zip(COUNTED, (increase, (values < before).astype(float), is_skipped.astype(float)), strict=True))


def _marks(indexes: Integers, count: int) -> Flags:
    marks = np.zeros(count, np.bool_)
    marks[indexes] = True
    return marks


def _is_outer(firsts: Integers, count: int) -> Flags:
    """Mark the values with an outer step, given the index of each window's first value."""
    # The marks that reach beyond a short window fall on the next one's first values, which are outer too.
    nearby = firsts + np.arange(-1, LOOK_BACK)[:, np.newaxis]
    return _marks(np.minimum(nearby, count - 1).ravel(), count)


def _is_edge(windows: Windows) -> Flags:
    """Return which of the EDGES (rows) each window (columns) has. A window with few readings lacks some."""
    present = np.ones((len(EDGES), len(windows)), np.bool_)
    present[1:-1] = [~np.isnan(windows[name]) for name in EDGES[1:-1]]
    present[-1] = windows["readings"] > 1
    return present


def _edges(windows: Windows) -> tuple[Values, Integers]:
    """Return the edges of all windows as one sequence, and the index of each window's first value in it."""
    present = _is_edge(windows)
    lengths = present.sum(axis=0)
    return np.stack([windows[name] for name in EDGES], axis=1)[present.T], np.cumsum(lengths) - lengths


def _set_edges(windows: Windows, values: Values, firsts: Integers) -> None:
    lasts = firsts + run_lengths(firsts, len(values)) - 1
    windows["first"], windows["last"] = values[firsts], values[lasts]
    for distance in range(1, LOOK_BACK + 1):
        early, late = firsts + distance, lasts - distance
        windows[EDGES[distance]] = np.where(early < lasts, values.take(early, mode="clip"), np.nan)
        windows[EDGES[-1 - distance]] = np.where(late > firsts + LOOK_BACK, values.take(late, mode="clip"), np.nan)


def _end_reading(windows: Windows, end: str) -> Windows:
    """Return windows that have only the "first" or the "last" reading."""
    return summarise(Readings(windows["series"], windows[START], windows[f"_{end}_time"], windows[end]))
