"""Tests that a rule's memory is counted, stays within its client's limit, and that an overflow affects only its key."""

import gc
import random
import tracemalloc

import msgspec
import pytest

from cluster.rules.keys import key_values
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.rows import RuleBudget, RuleInput, RuleLimits
from cluster.rules.running import RunningRule
from tests.support.rules.replay import SECOND, changes, keys, play

START_US = 1_767_225_600 * SECOND
DAY = 86_400
GROWING = (
    "when mean(x, 24h) > 50 or max(x, 24h) > 200 per k",
    "when sum(x, 500 readings) > 50 silent 1d per k",
    "when how_many(id) > 5 per k",
    "only first(id, 1d) != previous(id) and increase(x, 1d) > 0 per k",
    "show mean(x), last(id), increase(x) within 1d every 10s per k",
    "show mean(x) every 1h per k ordered at time late 1d",
    "when x > 5 per k ordered",
    "top 100 by time asc within 1d per k",
    "top 1000 by x desc within 1d distinct id",
    "top 3 by x desc within 1d latest id",
    "every 1d latest id",
    "every 1d",
    "when x > 0 lasting 1d per id",
    "silent 1d per id",
    "silent 1d per id at time",
    "at_most 1 within 1d per id",
    "show sum(x) per id",
    "show increase(x) every 1d per id",
    "only x > last(x) + previous(x) per id",
)


def feed(running_rule, count, key_count=20, first=0):
    """Yield the results of each of `count` readings, one per second, whose objects are as new as in a broker."""
    rng = random.Random(1)
    for number in range(first, first + count):
        now_us = START_US + number * SECOND
        reading = {"k": f"k{number % key_count}", "id": f"id-{number}", "x": rng.uniform(1, 99), "time": now_us / 1e6}
        payload = bytes(memoryview(msgspec.msgpack.encode(reading)))
        yield running_rule.take(RuleInput("p", 1, number, now_us, payload), msgspec.msgpack.decode(payload), now_us)


@pytest.mark.full(after=4)
@pytest.mark.parametrize("rule", GROWING)
def test_the_estimate_is_close_to_the_real_memory(rule) -> None:
    running_rule = RunningRule(parse_rule(rule), START_US)
    gc.collect(0)
    tracemalloc.start()
    try:
        for _ in feed(running_rule, 1000, key_count=10):
            pass
        real = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.9 < running_rule.size / real < 2, (running_rule.size, real)


@pytest.mark.full(after=7)
@pytest.mark.parametrize("rule", GROWING)
def test_a_client_stays_within_its_limit_and_is_notified(rule) -> None:
    budget = RuleBudget(10**6, 60_000)
    running_rule = RunningRule(parse_rule(rule), START_US, budget=budget)
    notices = []
    for results in feed(running_rule, 1200):
        assert budget.size <= 60_000
        notices += [one.values["reason"] for one in results if one.what == "full"]
    assert notices
    assert all("folding.client_bytes" in reason for reason in notices)
    running_rule.close()
    assert (budget.keys, budget.size) == (0, 0)


@pytest.mark.parametrize("rule", [GROWING[0], GROWING[2], GROWING[5], GROWING[7], GROWING[9], GROWING[10]])
def test_state_that_was_reduced_at_the_limit_is_stored_as_it_is(rule) -> None:
    running_rule, disk = RunningRule(parse_rule(rule), START_US, budget=RuleBudget(10**6, 60_000)), {}
    recorder = RuleRecorder(running_rule)
    for number, _ in enumerate(feed(running_rule, 800, key_count=3), 1):
        if number % 40 == 0:
            removed, records = recorder.take()
            disk = {at: one for at, one in disk.items() if at[0] not in removed} | {one[:2]: one for one in records}
    read = RunningRule(running_rule.parsed, START_US)
    RuleRecorder(read).read(sorted(disk.values()))
    for row in (*running_rule.rows.values(), *read.rows.values()):
        row.size = 0
    assert (read.rows, read.waiting()) == (running_rule.rows, running_rule.waiting())


def test_long_windows_are_summarised_before_any_key_is_lost() -> None:
    budget = RuleBudget(10**6, 160_000)
    running_rule = RunningRule(parse_rule("show count(x), mean(x) within 24h per k"), START_US, budget=budget)
    results = [one for results in feed(running_rule, 6000, key_count=5) for one in results]
    reports = [one for one in results if one.what == "report"]
    assert [one.values["x_count"] for one in reports] == [number // 5 + 1 for number in range(6000)]
    notices = [one.values["reason"] for one in results if one.what == "full"]
    assert notices
    assert all("summarised" in reason for reason in notices)


def test_a_summarised_count_window_never_counts_more_than_its_length() -> None:
    readings = [(time, {"x": 1}) for time in range(400)]
    results = play("when count(x, 300 readings) == 300 per all", readings, limits=RuleLimits(parts=50))
    assert changes(results) == ["entered 299"]


def test_a_key_that_fills_the_memory_loses_only_its_own_state() -> None:
    running_rule = RunningRule(
        parse_rule("when how_many(id) > 10000 or how_many(id) == 3 per k"), 0, budget=RuleBudget(99, 30_000)
    )
    results = []
    for number in range(1500):
        reading = {"k": "quiet" if number % 500 == 499 else "noisy", "id": number}
        results += running_rule.take(
            RuleInput("p", 1, number, number, msgspec.msgpack.encode(reading)), reading, number
        )
    by_key = {name: [one.what for one in results if key_values(one.key) == (name,)] for name in ("quiet", "noisy")}
    assert by_key["quiet"] == ["entered"]
    assert by_key["noisy"].count("full") > 2, "each overflow is reported"


def test_large_clients_leave_space_for_a_small_one() -> None:
    point = RuleBudget(10**6, 400_000)
    for rule in ("silent 1d per id", "every 1d latest id", "silent 1d per id"):
        for _ in feed(RunningRule(parse_rule(rule), START_US, budget=RuleBudget(10**6, 300_000, point)), 700):
            pass
    small = RunningRule(parse_rule("when x > 0 per k"), START_US, budget=RuleBudget(10**6, 300_000, point))
    assert [one.what for results in feed(small, 1) for one in results] == ["entered"]
    assert point.size <= 400_000


@pytest.mark.parametrize("rule", ["when count(x, 150s) > 150 per k", "when x < 0 per k at time late 1m"])
def test_a_small_client_stays_exact_while_large_ones_are_at_the_limit(rule) -> None:
    point = RuleBudget(10**6, 12_800_000)
    point.add(0, 12_800_000 * 7 // 8)
    running_rule = RunningRule(parse_rule(rule), START_US, budget=RuleBudget(10**6, 10**6, point))
    assert [one for results in feed(running_rule, 400, key_count=1) for one in results] == []


def test_many_small_clients_stay_within_the_limit_of_the_connection_point() -> None:
    point = RuleBudget(10**6, 1_280_000)
    point.add(0, 1_280_000 * 7 // 8)
    for _ in range(25):
        for _ in feed(
            RunningRule(parse_rule("silent 1d per id"), START_US, budget=RuleBudget(10**6, 10**6, point)), 20
        ):
            pass
    assert 1_250_000 < point.size < 1_280_000 + 25 * 3000, "a rule without keys is limited when it is opened"


@pytest.mark.parametrize(
    ("rule", "limits", "first"),
    [("silent 1d per id", RuleLimits(keys=5), 5), ("only x < 0 ordered", RuleLimits(parts=5), 5)],
)
def test_a_lasting_overflow_is_reported_each_minute_with_a_count(rule, limits, first) -> None:
    running_rule = RunningRule(parse_rule(rule), START_US, limits)
    notices = [one for results in feed(running_rule, 130) for one in results]
    seen = [((one.at_us - START_US) // SECOND, one.values["count"]) for one in notices]
    assert seen == [(first, 1), (first + 60, 60), (first + 120, 60)]


def test_full_is_emitted_again_after_there_was_space() -> None:
    values = [("a", 9), ("b", 9), ("c", 9), ("a", 0), ("b", 9), ("c", 9)]
    readings = [(time, {"k": name, "x": x}) for time, (name, x) in enumerate(values)]
    results = play("when x > 5 per k", readings, limits=RuleLimits(keys=1))
    assert changes(results) == ["entered 0", "full 1", "left 3", "entered 4", "full 5"]


@pytest.mark.parametrize("rule", ["when how_many(x) > 99 per k", "top 1 by x asc within 1h per k"])
def test_too_many_parts_in_one_key_do_not_end_the_rule(rule) -> None:
    results = play(rule, [(x, {"k": "a", "x": x}) for x in range(30)], limits=RuleLimits(parts=8), until=30)
    notices = [one for one in results if one.what == "full"]
    assert len(notices) > 2
    assert set(keys(notices)) == {("a",)}
    assert all("folding.parts" in one.values["reason"] for one in notices)


def test_a_last_value_is_evicted_only_when_space_is_short_and_with_a_notice() -> None:
    readings = [(time, {"k": time, "limit": 8}) for time in range(3)] + [(9 * DAY, {"k": 2, "temp": 30})]
    results = play("when temp > last(limit) per k", readings, limits=RuleLimits(keys=4))
    assert [(one.what, key) for one, key in zip(results, keys(results), strict=True)][:2] == [
        ("forgotten", (0,)),
        ("forgotten", (1,)),
    ]
    assert [one.what for one in results[2:]] == ["entered"]


def test_a_key_is_evicted_without_a_notice_once_its_window_is_empty() -> None:
    running_rule = RunningRule(parse_rule("show sum(x) within 30d per k"), START_US)
    list(feed(running_rule, 1))
    assert (running_rule.advance(START_US + 29 * DAY * SECOND), len(running_rule.rows)) == ([], 1)
    assert (running_rule.advance(START_US + 31 * DAY * SECOND), len(running_rule.rows)) == ([], 0)


def test_the_many_small_clients_of_one_user_leave_a_share_to_another_user() -> None:
    point = RuleBudget(10**6, 1_280_000)
    fleet = [RuleBudget(10**6, 300_000, point, "fleet") for _ in range(200)]
    for client in fleet:
        if client.has_capacity:
            client.add(1, 10_000)
    assert point.size == 1_280_000
    other = RuleBudget(10**6, 300_000, point, "ana")
    running_rule = RunningRule(parse_rule("when x > 0 per k"), START_US, budget=other)
    assert [one.what for results in feed(running_rule, 1) for one in results] == ["entered"]
    other.add(0, 160_000)
    assert (other.has_capacity, other.fill > 1) == (False, True)


def test_a_large_client_in_the_reserve_leaves_small_clients_their_eighth():
    point = RuleBudget(10**6, 1_280_000)
    alarm, large, other = (RuleBudget(10**6, 10**7, point, user) for user in ("ana", "ana", "ben"))
    alarm.add(1, 1000)
    for client in large, other:
        while client.fill_with(1000) < 1:
            client.add(1, 1000)
    assert point.size > 1_280_000
    assert alarm.has_capacity
    assert alarm.fill < 0.01
