"""A process with idle time waits less, and its load is still measured as if it did not."""

import random
from collections import Counter

import pytest

from actors.broker.runtime.pacing import Pace, Pacing, Totals

TICK_NS = 50_000_000


def play(load, hurrying, *, other=0.0, ticks=1100, may_hurry=True, reads=100):
    """Run a process that is awake for `load` of the time, plus `hurrying` while it hurries, plus `other` work.

    Return the ticks at each pace, and the measured load.
    """
    rng, totals, paces, spare_ns = random.Random(1), Totals(0, 0, 0), Counter(), 0
    pacing = Pacing(totals)
    for _ in range(ticks):
        paces[pacing.pace] += 1
        awake = (load + hurrying * (pacing.pace is Pace.HURRIED) + other) * rng.uniform(0.9, 1.1)
        totals = Totals(totals.now_ns + TICK_NS, totals.awake_ns + round(min(awake, 1) * TICK_NS), totals.reads + reads)
        spare_ns += pacing.tick(totals, may_hurry=may_hurry)
    return paces, (totals.awake_ns - spare_ns) / totals.now_ns


@pytest.mark.parametrize(("load", "hurrying", "other"), [(0.1, 0.08, 0), (0.4, 0.2, 0), (0.1, 0.1, 0.5), (0.6, 0, 0)])
def test_the_time_spent_on_latency_is_no_load(load, hurrying, other):
    paces, measured = play(load, hurrying, other=other)
    assert paces[Pace.HURRIED] > 990
    assert measured == pytest.approx(load + other, abs=0.015)


def test_a_process_that_hurrying_would_saturate_mostly_waits_as_usual():
    paces, measured = play(0.7, 0.3)
    assert paces[Pace.HURRIED] < 400
    assert not paces[Pace.SATURATED]
    assert measured == pytest.approx(0.7, abs=0.015)


@pytest.mark.parametrize("obstacle", [{"may_hurry": False}, {"reads": 0}], ids=["other processes", "no batches"])
def test_without_a_gain_or_with_other_processes_the_pace_is_normal(obstacle):
    assert list(play(0.3, 0.1, **obstacle)[0]) == [Pace.NORMAL]


def test_a_busy_process_is_saturated_from_its_fifth_tick():
    assert play(2, 0, ticks=10, may_hurry=False)[0] == {Pace.NORMAL: 4, Pace.SATURATED: 6}
    assert play(2, 0)[1] > 0.999
