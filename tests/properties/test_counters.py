"""Compares `increase` in every form of rule with the definition, on counters with strays, resets and idle times."""

import random
from itertools import accumulate, pairwise, permutations

import msgspec
import numpy as np
import pytest

from cluster.rules.counters import is_stray
from cluster.rules.summary import Summary
from cluster.rules.windows import Endpoints, Increase, Tally
from tests.support.rules.models import SECOND, play, times

SEEDS = range(20)


def meter(rng, count=60):
    """Return a counter's values. The last ones are ordinary, so that no step is held at the end."""
    level, values = rng.choice((0, 5, 14_000)), []
    for _ in range(count - 4):
        level = rng.choice((0, 3, 2 * level)) if rng.random() < 0.05 else level + rng.choice((0, 0, 1, 2, 7))
        is_wrong = rng.random() < 0.2
        values.append(rng.choice((0, 1, -1, 10 * level, level + 300, level - 300, 2**32)) if is_wrong else level)
    return [*values, level, level, level, level]


def increase(values):
    """The definition, as the manual states it."""

    def stray(at):
        z, a, b, c = values[max(at - 2, 0)], *values[at - 1 : at + 2]
        return 0 < a <= c and abs(b - a) > 10 * (c - a) and abs(b - a) > 10 * abs(a - z)

    def first_stray(a, b, c):
        return not a <= b <= 1.1 * a and 0 < 1000 * (c - b) < min(abs(b - a), b)

    kept = [value for at, value in enumerate(values) if not (0 < at < len(values) - 1 and stray(at))]
    if len(values) > 2 and first_stray(*values[:3]):
        del kept[0]
    return sum(b - a if b >= min(a, 0.9 * a) else max(b, 0) for a, b in pairwise(kept))


def is_held(values):
    """Return whether the step to the last value waits for the next one, as the manual states it."""
    z, a, b = values[max(len(values) - 3, 0)], *values[-2:]
    if len(values) == 2 and a <= 0:
        return b > 100
    could_be_stray = a > 0 and abs(b - a) > 10 * abs(a - z)
    usual_step = abs(a - z)
    if a == z:  # the meter is idle, so its last change counts, if that was an ordinary rise
        former = next((one for one in reversed(values[:-1]) if one != a), a)
        usual_step = a - former if former < a <= 1.1 * former else 0
    return could_be_stray and (b < a or b > 1.1 * a or (len(values) > 2 and b - a > 100 * usual_step))


def shown(rule, values, rng, moments=None):
    readings = [(time, {"x": x}) for time, x in zip(moments or range(len(values)), values, strict=True)]
    return [one.values["x_increase"] for one in play(f"show increase(x) {rule}", readings, rng)]


@pytest.mark.parametrize(
    ("values", "totals"),
    [
        ([200.0, 200.4, 0, 200.9], [0, 0.4, 0.4, 0.9]),
        ([200, 201, 2010, 202], [0, 1, 1, 2]),
        ([200, 0, 201], [0, 0, 1]),
        ([200, 201, 215, 202], [0, 1, 15, 2]),  # a small rise counts at once
        ([200, 201, 201, 201, 204, 204], [0, 1, 1, 1, 4, 4]),  # so does the first step after an idle time
        ([200, 200, 200, 203, 203], [0, 0, 0, 0, 3]),  # unless the meter has never moved
        ([15000, 15001, 15001, 15001, 15001, 16000, 15002], [0, 1, 1, 1, 1, 1, 2]),  # or the step is sudden
        ([200, 201, 5, 6], [0, 1, 1, 7]),  # a reset waits
        ([15000.0, 15000.4, 16000, 15000.9], [0, 0.4, 0.4, 0.9]),  # so does a sudden rise
        ([15000, 15001, 16000, 16001, 16002], [0, 1, 1, 1001, 1002]),
        ([15000.0, 15000.4, 14000, 15000.9], [0, 0.4, 0.4, 0.9]),  # and a small fall
        ([15000, 15001, 14000, 14001], [0, 1, 1, -999]),
        ([200, 201, 3500, 3501], [0, 1, 1, 3301]),
        ([1, 2, 3, 1, 2, 3], [0, 0, 2, 3, 4, 5]),
        ([10, 5, 10, 5, 10, 5], [0, 0, 0, 5, 10, 15]),  # the first 5 has no step before it to compare with
        ([0, 9000.0, 9000.4, 9000.9], [0, 0, 0.4, 0.9]),  # the first value is a stray
        ([90_000, 9000.0, 9000.4], [0, 0, 0.4]),
        ([0, 90.0, 90.01], [0, 90, 0.01]),  # a small rise from 0 counts at once
        ([0, 500, 900], [0, 0, 900]),  # a new meter
        ([0, 5, 5], [0, 5, 5]),
        ([9000, 5, 6], [0, 0, 6]),  # a reset
        ([0.25, 0.5, 1e30, 0.75], [0, 0, 0.25, 0.5]),  # a stray costs no precision
    ],
)
def test_examples(values, totals):
    rng = random.Random(0)
    assert shown("", values, rng) == pytest.approx(totals)
    assert list(accumulate(shown("every 1s", values, rng))) == pytest.approx(totals)


@pytest.mark.parametrize("seed", SEEDS)
def test_totals_equal_the_definition_in_every_window_and_period(seed):
    rng = random.Random(seed)
    values, moments = meter(rng), times(rng, 60, rng.choice((2, 5, 20)))
    totals = shown("", values, rng)
    assert totals[-1] == increase(values)
    for end, total in enumerate(totals[1:], 2):
        assert total == increase(values[: end - is_held(values[:end])])

    def between(begin, end):
        return totals[end - 1] - (totals[begin - 1] if begin > 0 else 0)

    def before(time):
        return sum(one < time for one in moments)

    assert shown("within 7 readings", values, rng) == [between(end - 7, end) for end in range(1, 61)]
    sliding = [between(before(now - 29), end) for end, now in enumerate(moments, 1)]
    assert shown("within 30s", values, rng, moments) == sliding
    for every in (1, 2, 3, 4, 5):
        expected = [between(end - 3 * every, end) for end in range(every, 61, every)]
        assert shown(f"within {3 * every} readings every {every} readings", values, rng) == expected
    for within in (10, 30):
        ends = [end for end in range(10, moments[-1] + 50, 10) if before(end - within) < before(end)]
        expected = [between(before(end - within), before(end)) for end in ends]
        assert shown(f"within {within}s every 10s", values, rng, moments) == expected


@pytest.mark.parametrize("seed", SEEDS)
def test_where_and_late_readings(seed):
    rng = random.Random(seed)
    values = meter(rng)
    readings = [{"t": 2 * at, "x": x, "kind": "a"} for at, x in enumerate(values)]
    readings += [{"t": 2 * at + 1, "x": rng.randrange(99), "kind": "b"} for at in range(60)]
    arrivals = sorted(((one["t"] + rng.randrange(8), one) for one in readings), key=lambda pair: pair[0])
    reports = play('show increase(x where kind == "a") as n every 10s ordered at t late 20s', arrivals, rng)
    assert sum(one.values["n"] for one in reports) == increase(values)


@pytest.mark.parametrize("stray", [0, 3, 13_000, 140_000])
@pytest.mark.parametrize("place", range(1, 11))
def test_a_stray_raises_no_alarm_and_spoils_no_period(place, stray):
    rng = random.Random(place)
    readings = [(at, {"x": stray if at == place else 14_000 + at, "t": at}) for at in range(12)]
    assert play("when increase(x, 1h) > 11 per all", readings, rng) == []
    assert play("when increase(x, 1h) > 10 per all", readings, rng)[0].at_us == 11 * SECOND
    for first in range(0, 12, 2):
        for order in (readings, [*readings[:first], *readings[first : first + 2][::-1], *readings[first + 2 :]]):
            arrivals = [(at, attributes) for at, (_, attributes) in enumerate(order)]
            increases = [
                one.values["x_increase"] for one in play("show increase(x) every 4s at t late 5s", arrivals, rng)
            ]
            assert (sum(increases), max(increases) <= 5) == (11, True)


@pytest.mark.parametrize("stray", [14_000, 16_000])
def test_a_stray_near_the_total_raises_no_alarm_while_it_enters_or_leaves_the_window(stray):
    readings = [(900 * at, {"kwh": stray if at == 2 else 15_000 + 0.4 * at}) for at in range(12)]
    assert play("when increase(kwh, 1h) > 50 per all", readings, random.Random(0)) == []


@pytest.mark.parametrize("start", [[], [14_999.6], [14_999.6, 15_000, 16_000]])
@pytest.mark.parametrize("idle", [2, 3, 10])
def test_a_stray_near_the_total_of_an_idle_meter_raises_no_alarm(start, idle):
    readings = [(900 * at, {"kwh": kwh}) for at, kwh in enumerate([*start, *[15_000] * idle, 16_000, 15_000.4])]
    assert play("when increase(kwh, 1h) > 50 per all", readings, random.Random(0)) == []


def summarised(values, begin, *, is_of_0_26=False):
    return summary_of(list(enumerate(values, begin)), is_of_0_26=is_of_0_26)


def summary_of(readings, *, is_of_0_26=False):
    """Return what the cluster receives of a gateway's summary."""
    part = Endpoints()
    for at_us, value in readings:
        part.add("increase", value, at_us)
    fields = msgspec.json.decode(Summary("id", len(readings), [part]).text)[2][0]
    return msgspec.convert(fields[:-1] if is_of_0_26 else fields, Endpoints)


@pytest.mark.parametrize("seed", SEEDS)
def test_summaries_of_any_length_merge_in_either_order(seed):
    rng = random.Random(seed)
    values = meter(rng)
    borders = list(pairwise([0, *sorted(rng.sample(range(1, 60), rng.choice((5, 30)))), 60]))
    for order in (borders, borders[::-1]):
        whole = Endpoints()
        for begin, end in order:
            whole.merge("increase", summarised(values[begin:end], begin))
        assert whole.result("increase") == increase(values)


@pytest.mark.parametrize("step", [1, 0.1])
@pytest.mark.parametrize("seed", SEEDS)
def test_overlapping_summaries_of_a_steady_meter_give_last_minus_first_in_any_order(seed, step):
    rng = random.Random(seed)
    readings = [(at, 1000 + step * at) for at in range(301)]
    cut, begin = rng.randrange(1, 300), rng.randrange(298)
    routes = rng.choice([[readings], [readings[:cut], readings[cut:]], [readings[::2], readings[1::2]]])
    routes += [readings[begin : begin + 3], sorted(rng.sample(readings, 5))]
    for order in permutations(routes):
        whole = Endpoints()
        for route in order:
            whole.merge("increase", summary_of(route))
        assert whole.result("increase") == pytest.approx(300 * step)


def test_a_summary_that_begins_late_does_not_make_the_first_value_a_stray():
    routes = [[*((at, 100 + 10 * at) for at in range(11)), (20, 200.5)], [(11, 200.01), (12, 200.02)]]
    for one, other in permutations(routes):
        whole = summary_of(one)
        whole.merge("increase", summary_of(other))
        assert whole.result("increase") == pytest.approx(100.5)


def through_gateways(values, rng, gateways):
    """Return the increase of values that take random gateways. The first and last three are in other summaries."""
    routes = [[] for _ in range(gateways)]
    for reading in list(enumerate(values))[3:-3]:
        rng.choice(routes).append(reading)
    period = Endpoints()
    for readings in filter(None, routes):
        period.merge("increase", summary_of(readings))
    whole = summarised(values[:3], 0)
    whole.merge("increase", period)
    whole.merge("increase", summarised(values[-3:], len(values) - 3))
    return whole.result("increase")


@pytest.mark.parametrize("stray", [0, 3, 13_000, 15_000, 140_000])
@pytest.mark.parametrize("gateways", [2, 3, 5])
def test_a_stray_is_skipped_while_a_key_alternates_between_gateways(stray, gateways):
    rng = random.Random(stray)
    for place in [*range(1, 17)] * 20:
        values = [stray if at == place else 14_000 + 0.4 * at for at in range(18)]
        assert through_gateways(values, rng, gateways) == pytest.approx(6.8), place


@pytest.mark.parametrize("gateways", [2, 3])
def test_a_reset_counts_once_while_a_key_alternates_between_gateways(gateways):
    rng = random.Random(0)
    for place in [*range(3, 16)] * 20:
        values = [14_000 + at if at < place else at - place + 1 for at in range(18)]
        # The steps just before the reset may be inside a summary that does not have the reset.
        assert 17 - (place - 3) <= through_gateways(values, rng, gateways) <= 17, place


@pytest.mark.parametrize("seed", SEEDS)
def test_the_form_of_0_26_loses_no_step(seed):
    rng = random.Random(seed)
    values = list(accumulate(rng.choice((0, 1, 1, 500, 10**5)) for _ in range(40)))
    whole = Endpoints()
    for begin, end in pairwise([0, *sorted(rng.sample(range(1, 40), 15)), 40]):
        whole.merge("increase", summarised(values[begin:end], begin, is_of_0_26=rng.random() < 0.5))
    assert whole.counter_part().whole_increase() == values[-1] - values[0]


@pytest.mark.parametrize(("newest", "steps"), [(200, [0, 1, 1]), (None, [0, 0, 202])])
def test_a_counter_of_format_6_continues(newest, steps):
    counter = msgspec.msgpack.decode(msgspec.msgpack.encode([6, Tally(), newest]), type=Increase)
    assert [counter.step_to(value) for value in (0, 201, 202)] == steps


def test_arrays_have_the_same_strays_as_numbers():
    rng = random.Random(0)
    values = [np.nan if rng.random() < 0.05 else float(value) for value in meter(rng, 500)]
    fours = [values[at : at + 4] for at in range(len(values) - 3)]
    strays = [is_stray(*four) for four in fours]
    assert any(strays)
    assert list(is_stray(*np.array(fours).T)) == strays
    assert not any(stray for stray, four in zip(strays, fours, strict=True) if np.isnan(four).any())
    assert not any(one and following for one, following in pairwise(strays))


@pytest.mark.parametrize("stored", [[101, 103], [1000, 1002, 1], [1, 2], [5000.0, 5000.5, 5001.0]])
@pytest.mark.parametrize("steps", [[2], [2, 1], [0, 1], [90_000], [90_000, -89_999]])
def test_a_summary_of_0_26_continues_as_if_it_had_all_values(stored, steps):
    whole = Endpoints()
    for at_us, value in enumerate(stored):
        whole.add("increase", value, at_us)
    summary = Endpoints(0, stored[0], whole.last_us, stored[-1], whole.counter_part().whole_increase())
    for at_us, step in enumerate(steps, len(stored)):
        value = whole.last + step
        whole.add("increase", value, at_us)
        summary.add("increase", value, at_us)
    assert summary.result("increase") == whole.result("increase")
