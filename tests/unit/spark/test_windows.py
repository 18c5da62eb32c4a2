"""The arithmetic of the aggregates, compared with a plain model."""

import random
from itertools import pairwise

import numpy as np
import pytest

from cluster.spark.pipeline.windows import Readings, absorbed, joined, reach, settle, summarise, union
from tests.support.output.aggregates_model import modelled_windows

MINUTE = 60


def summarised(readings, length_s):
    series, times, values = (np.array(one) for one in zip(*readings, strict=True))
    return summarise(Readings(series, times // length_s * length_s * 10**6, times * 10**6, values.astype(float)))


def settled(windows, length_s):
    settle(windows, windows["start"] + length_s * 10**6)
    return windows


def counter(*values, per_window=100):
    length_s = per_window * MINUTE
    return settled(summarised([(0, at * MINUTE, one) for at, one in enumerate(values)], length_s), length_s)


def drawn(rng):
    """Return the readings of two counters that stall, stray, restart and step back."""
    readings = []
    for series in range(2):
        total, at = rng.choice([1000, 14_000]), 0
        for _ in range(rng.randrange(1, 60)):
            total = rng.choices([total + rng.randrange(4), total - 1, 2, 900], [30, 1, 1, 1])[0]
            at += rng.choice([1, 1, 1, 2, 15]) * MINUTE
            readings.append((series, at, rng.choices([total, 0, 10 * total, -3], [12, 1, 1, 0.2])[0]))
    return readings


@pytest.mark.parametrize("per_window", [1, 2, 3, 100])
@pytest.mark.parametrize(
    ("values", "increase", "resets"),
    [
        ((200.0, 200.5, 0, 201.0), 1, 0),
        ((200.0, 200.5, 2005, 201.0), 1, 0),
        ((14000, 14001, 14700, 14002), 2, 0),
        ((200.0, 200.5, 3.4e38, 201.0), 1, 0),
        ((1000, 1002, 0, 1, 3), 5, 1),
        ((1000, 1002, 1001, 1003), 3, 1),
        ((0, 5, 10, 5, 10, 5, 10), 30, 2),
        ((0, 0, 3, 0, 0), 3, 1),
    ],
)
def test_a_stray_is_skipped_and_a_reset_is_counted(values, increase, resets, per_window):
    windows = counter(*values, per_window=per_window)
    assert (windows["increase"].sum(), windows["resets"].sum()) == (increase, resets)


@pytest.mark.parametrize(
    ("values", "resets", "strays"),
    [((19.0, 20.4, 22.0, 21.0, 21.5, 22.0), [0, 1], [1, 0]), ((1.0, 2.0, 0, 2.9, 3.5, 4.0), [1, 0], [0, 1])],
)
def test_a_last_value_that_is_out_of_line_but_not_skipped_marks_both_windows(values, resets, strays):
    windows = counter(*values, per_window=3)
    assert (list(windows["resets"]), list(windows["strays"])) == (resets, strays)


@pytest.mark.parametrize("per_window", [1, 2, 100])
@pytest.mark.parametrize(
    ("values", "increase", "strays"),
    [((0, 9000.0, 9000.5, 9001.0), 1, 1), ((90_000, 9000.0, 9000.5), 0.5, 1), ((0, 5, 5), 5, 1), ((0, 5, 9), 9, 0)],
)
def test_a_first_value_is_skipped_or_marked_if_it_is_far_from_the_next_two(values, increase, strays, per_window):
    windows = counter(*values, per_window=per_window)
    assert (windows["increase"].sum(), windows["strays"].sum()) == (increase, strays)


@pytest.mark.parametrize("seed", range(60))
def test_windows_that_are_joined_from_any_parts_equal_the_model(seed):
    rng = random.Random(seed)
    readings, length_s = drawn(rng), rng.choice([1, 3, 12, 60]) * MINUTE
    by_time = sorted(readings, key=lambda one: one[1])
    cuts = sorted({0, len(readings), *(rng.randrange(len(readings)) for _ in range(rng.randrange(20)))})
    parts = [summarised(sorted(by_time[first:stop]), length_s) for first, stop in pairwise(cuts)]
    while len(parts) > 1:
        at = rng.randrange(len(parts) - 1)
        parts[at : at + 2] = [joined(*parts[at : at + 2])]
    windows = settled(parts[0], length_s)

    expected = modelled_windows(readings, lambda at: (at - at % length_s, at - at % length_s + length_s))
    assert [*zip(windows["series"], windows["start"] // 10**6, strict=True)] == [*expected]
    for name in next(iter(expected.values())):
        assert list(windows[name]) == [one[name] for one in expected.values()], name


@pytest.mark.parametrize("seed", range(60))
def test_a_change_needs_and_affects_only_the_windows_within_its_reach(seed):
    rng = random.Random(seed)
    readings, length_s = drawn(rng), rng.choice([1, 2, 5]) * MINUTE
    old = settled(summarised(readings, length_s), length_s)
    changed = rng.sample(readings, 2)
    readings = sorted({*readings} - {*changed} | {(*changed[0][:2], rng.choice([0, 1001, 9000]))})
    new, touched = settled(summarised(readings, length_s), length_s), summarised(sorted(changed), length_s)

    found = reach(new, touched)
    is_needed = np.zeros(len(new), bool)
    for series, low, high in zip(found.series, found.lows, found.highs, strict=True):
        is_needed |= (new["series"] == series) & (low <= new["start"]) & (new["start"] <= high)
    near = settled(new.take(np.flatnonzero(is_needed)), length_s)
    result = union(near.where(found.is_affected[is_needed]), old.without(touched))
    for name in ("id", "increase", "resets", "strays", "gap_s"):
        assert list(result[name]) == list(new[name]), name


def test_a_window_without_rows_takes_the_statistics_and_the_ends_of_interleaved_readings():
    stored = summarised([(0, 120, 12), (0, 240, 14)], 3600)
    added = summarised([(0, 60, 11), (0, 180, 13), (0, 300, 15)], 3600)
    window = settled(absorbed(stored, added), 3600)
    assert [window[one][0] for one in ("readings", "sum", "first", "last", "increase")] == [5, 65, 11, 15, 4]
