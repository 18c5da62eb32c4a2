"""Metamorphic properties of event time: changes to a stream that must not change a key's results."""

import random
from datetime import UTC, datetime, timedelta, timezone

import pytest

from cluster.rules import records
from cluster.rules.keys import key_of_values
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.running import RunningRule
from tests.support.rules.replay import GRACE, SECOND, arrival_of

START_S = 1_767_225_600
LATE_S = 120
WAITING = (
    "when x > 5 lasting 20s ended_for 15s",
    "when x > 6 until x < 3 lasting 10s silent 25s",
    "when x is number and mean(x, 30s) > 4",
    "when x - previous(x) > 3",
    "silent 15s",
    "top 2 by x desc within 40s",
    "at_most 2 within 30s",
    "only abs(x - told(x)) >= 3",
    "show sum(x), increase(x) within 1m every 30s",
    "show max(x) within 20s",
    "when x > 5 ordered",
)
"""Rules that wait for late readings. A plain `when` rule without `ordered` reports a change at once instead."""
RULES = (*WAITING, "when x > 5")
SEEDS = range(8)


def device(rng, key="A"):
    """Return (arrival second, attributes) for a device with a correct clock."""
    seconds = sorted(rng.sample(range(300), 30))
    return [(second, {"k": key, "x": rng.randrange(10), "t": START_S + second}) for second in seconds]


def results(rule, stream, late_s, rng=None):
    """Return the results for the key A. With `rng`, the rule is sometimes stored and read back."""
    query = parse_rule(f"{rule} per k at t" + f" late {late_s}s" * bool(late_s))
    running_rule, found, disk = RunningRule(query, START_S * SECOND), [], {}
    recorder = RuleRecorder(running_rule)
    for number, (second, attributes) in enumerate(sorted(stream, key=lambda one: one[0])):
        now_us = round((START_S + second) * SECOND)
        found += running_rule.advance(now_us - GRACE)
        found += running_rule.take(arrival_of(number, now_us / SECOND, attributes), attributes, now_us)
        if rng is not None and rng.random() < 0.3:
            removed, written = recorder.take()
            disk = {place: one for place, one in disk.items() if place[0] not in removed}
            disk |= {one[:2]: one for one in written}
            if rng.random() < 0.3:
                running_rule = RunningRule(query, now_us)
                recorder = RuleRecorder(running_rule)
                recorder.read(sorted(disk.values()))
    found += running_rule.advance((START_S + 5000) * SECOND)
    return [
        (one.what, one.at_us, one.since_us, one.rank, one.late, one.values)
        for one in found
        if one.key == key_of_values(("A",))
    ]


def any_clock(rng, stream):
    """Give a device's readings a clock that is off, jumps, stops, is unset or sends garbage."""
    offset_s, stuck = 0, None
    for _, attributes in stream:
        if rng.random() < 0.2:
            offset_s = rng.choice((0, 50, -50, 3600, -3600, 10**8, -START_S))
            stuck = rng.choice((None, None, None, attributes["t"], "soon", 0))
        attributes["t"] = attributes["t"] + offset_s if stuck is None else stuck
    return stream


@pytest.mark.full(after=2)
@pytest.mark.parametrize("rule", RULES)
def test_a_device_with_any_clock_changes_no_other_key(rule):
    for seed in SEEDS:
        rng = random.Random(f"{rule} {seed}")
        stream, late_s = device(rng), rng.choice((0, LATE_S))
        alone = results(rule, stream, late_s)
        assert alone, seed
        assert results(rule, stream + any_clock(rng, device(rng, "B")), late_s) == alone, seed


@pytest.mark.full(after=3)
@pytest.mark.parametrize("rule", RULES)
def test_a_restart_changes_nothing_whatever_the_clock_does(rule, monkeypatch):
    monkeypatch.setattr(records, "SMALL_ROW_BYTES", 40)
    for seed in SEEDS:
        rng = random.Random(f"{rule} {seed}")
        stream, late_s = any_clock(rng, device(rng)), rng.choice((0, 20))
        whole = results(rule, stream, late_s)
        assert results(rule, stream, late_s, rng) == whole, seed


def spelt(rng, seconds):
    moment = datetime.fromtimestamp(seconds, UTC)
    local = moment.astimezone(timezone(timedelta(minutes=rng.choice((-300, 60, 330)))))
    numbers = [seconds * 1000**power for power in range(4)]
    texts = [moment.isoformat()[:19], local.isoformat(), moment.strftime("%Y-%m-%d %H:%M:%S.%fZ")]
    return rng.choice([float(seconds), *numbers, *map(str, numbers), *texts])


@pytest.mark.full(after=5)
@pytest.mark.parametrize("rule", RULES)
def test_the_spelling_of_times_changes_nothing(rule):
    for seed in SEEDS:
        rng = random.Random(f"{rule} {seed}")
        stream, late_s = device(rng), rng.choice((0, LATE_S))
        respelt = [(second, attributes | {"t": spelt(rng, attributes["t"])}) for second, attributes in stream]
        assert results(rule, respelt, late_s) == results(rule, stream, late_s), seed


@pytest.mark.full(after=5)
@pytest.mark.parametrize("rule", RULES)
def test_a_backfill_within_late_gives_the_results_of_the_ordered_stream(rule):
    for seed in SEEDS:
        rng = random.Random(f"{rule} {seed}")
        stream = device(rng)
        begin = rng.randrange(200)
        end = begin + rng.randrange(LATE_S)
        backfilled = [(end if begin <= second < end else second, attributes) for second, attributes in stream]
        assert results(rule, backfilled, LATE_S) == results(rule, stream, LATE_S), seed


@pytest.mark.full(after=2)
@pytest.mark.parametrize("rule", WAITING)
def test_any_delays_within_late_give_the_results_of_the_ordered_stream(rule):
    for seed in SEEDS:
        rng = random.Random(f"{rule} {seed}")
        stream = device(rng)
        delayed = [(second + rng.choice((0, rng.randrange(LATE_S))), attributes) for second, attributes in stream]
        assert results(rule, delayed, LATE_S) == results(rule, stream, LATE_S) == results(rule, stream, 0), seed
