"""Tests of a fold (a rule's state machine): its limits, clock, keys and reports of the current state."""

import random

import pytest

from cluster.errors import RefusedError
from cluster.rules.expression_parser import ExpressionParser
from cluster.rules.keys import GridCell, key_of_values, key_values, parse_per
from cluster.rules.parser import parse_rule
from cluster.rules.rows import RuleBudget, RuleLimits
from cluster.rules.running import RunningRule
from tests.support.rules.replay import SECOND, arrival_of, changes, given, keys, numbers, play

DAY = 86_400


def test_time_does_not_go_back_within_a_key() -> None:
    """The alarm fires at 10 s. A reading stamped 8 s arrives afterwards, so it takes effect at 10 s."""
    running_rule = RunningRule(parse_rule("silent 10s per a"), 0)
    told = running_rule.take(arrival_of(0, 0, {"a": 1}), {"a": 1}, 0) + running_rule.advance(11 * SECOND)
    told += running_rule.take(arrival_of(1, 8, {"a": 1}), {"a": 1}, 13 * SECOND) + running_rule.advance(30 * SECOND)
    assert changes(told) == ["silent 10", "back 10", "silent 20"]
    assert [one.late for one in told] == [False, True, False]


def test_what_a_late_reading_makes_due_is_done_though_the_clock_stands_still() -> None:
    running_rule = RunningRule(parse_rule("when x > 1 lasting 1s per all"), 0)
    running_rule.advance(10 * SECOND)
    assert running_rule.take(arrival_of(0, 2, {"x": 2}), {"x": 2}, 12 * SECOND) == []
    assert running_rule.due_us == 3 * SECOND
    assert changes(running_rule.advance(10 * SECOND)) == ["entered 3"]
    assert running_rule.due_us > 10 * SECOND


def test_a_time_ahead_of_the_clock_counts_as_now() -> None:
    running_rule = RunningRule(parse_rule("when x > 1 per all"), 0)
    assert changes(running_rule.take(arrival_of(0, 500, {"x": 2}), {"x": 2}, 7 * SECOND)) == ["entered 7"]


def test_readings_with_times_of_their_own() -> None:
    """Readings with no valid timestamp, or one a day ahead, are skipped."""
    running_rule = RunningRule(parse_rule("when x > 1 per all at t"), 0)
    now = 1000 * SECOND
    told = []
    for number, time in enumerate([5, DAY, 9, None, "6"]):
        attributes = {"x": 2 if time != 9 else 0, "t": time}
        told += running_rule.take(arrival_of(number, 1000, attributes), attributes, now)
    assert changes(told) == ["entered 5", "left 9"]
    assert [one[:2] for one in running_rule.skips.take()] == [("future", 1), ("no_time", 2)]


@pytest.mark.parametrize("time", [-1e308, 1e308, -1e20, -(10**11) + 1, 2**64 - 1, float("nan"), float("-inf"), True])
def test_a_time_that_can_be_none_is_not_taken(time: float) -> None:
    running_rule = RunningRule(parse_rule("when x > 1 per all at t"), 0)
    attributes = {"x": 2, "t": time}
    assert running_rule.take(arrival_of(0, 1000, attributes), attributes, 1000 * SECOND) == []
    assert running_rule.skips.latest.reason == "no_time"
    assert not running_rule.clocks


def test_keys_beyond_the_limit_are_reported_once_and_known_ones_stay_exact() -> None:
    readings = [(time, {"a": time % 4, "x": 9 if time < 8 else 0}) for time in range(16)]
    told = play("when x > 5 per a", readings, limits=RuleLimits(keys=2))
    assert changes(told) == ["entered 0", "entered 1", "full 2", "left 8", "left 9"]
    assert keys(told)[2] == (2,)


def test_a_condition_that_does_not_hold_takes_no_space() -> None:
    running_rule = RunningRule(parse_rule("when x > 5 per a"), 0, RuleLimits(keys=1))
    for number in range(100):
        running_rule.take(arrival_of(number, 0, {"a": number, "x": 1}), {"a": number, "x": 1}, 0)
    assert not running_rule.rows
    assert running_rule.size == RunningRule(running_rule.parsed, 0).size


@pytest.mark.parametrize(
    "rule",
    [
        "top 30 by x desc within 1h",
        "when how_many(x) > 1000 per all",
    ],
)
def test_a_wrong_answer_is_refused(rule: str) -> None:
    running_rule = RunningRule(parse_rule(rule), 0, RuleLimits(parts=20))
    for number in range(20):
        running_rule.take(arrival_of(number, number, {"x": number}), {"x": number}, number * SECOND)
    with pytest.raises(RefusedError) as caught:
        running_rule.take(arrival_of(20, 20, {"x": 20}), {"x": 20}, 20 * SECOND)
    assert caught.value.limit == 20


def test_what_waits_beyond_the_limit_comes_early() -> None:
    for rule, expected in (("every 1h", [(3, 0), (3, 1), (3, 2), (3, 3)]), ("only x >= 0 ordered", [(0, 0)])):
        running_rule = RunningRule(parse_rule(rule), 0, RuleLimits(parts=4 if rule == "every 1h" else 3))
        told = []
        for number in range(4):
            told += running_rule.take(arrival_of(number, number, {"x": number}), {"x": number}, number * SECOND)
        assert given(told) == expected


@pytest.mark.parametrize("x", [0, 2])
def test_a_condition_with_silent_is_charged_for_both_rows_and_once_for_the_reading_they_share(x) -> None:
    attributes = {"x": x, "note": "n" * 1000}
    sizes = []
    for rule in ("when x > 1 silent 1h", "when x > 1 lasting 1h", "silent 1h"):
        running_rule = RunningRule(parse_rule(f"{rule} per x"), 0)
        running_rule.take(arrival_of(0, 0, attributes), attributes, 0)
        sizes.append(running_rule.size)
    both, condition, silence = sizes
    assert 1000 < max(condition, silence) < both < condition + silence


def test_rules_share_a_budget() -> None:
    point = RuleBudget(max_keys=3, max_size=10**6)
    client = RuleBudget(max_keys=10, max_size=10**6, parent=point)
    running_rules = [RunningRule(parse_rule("silent 1h per a"), 0, budget=client) for _ in range(2)]
    told = []
    for number in range(6):
        told += running_rules[number % 2].take(arrival_of(number, 0, {"a": number}), {"a": number}, 0)
    assert [one.what for one in told] == ["full", "full"]
    assert (point.keys, point.size) == (3, sum(running_rule.size for running_rule in running_rules))
    for running_rule in running_rules:
        running_rule.close()
    assert (point.keys, point.size) == (0, 0)


def test_a_silent_key_is_kept_while_there_is_space() -> None:
    running_rule = RunningRule(parse_rule("when x > 1 silent 1h expect ('a') per k"), 0)
    for number, (name, x) in enumerate([("a", 0), ("b", 0), ("c", 5)]):
        running_rule.take(arrival_of(number, 0, {"k": name, "x": x}), {"k": name, "x": x}, 0)
    for day in range(1, 10):
        running_rule.advance(day * DAY * SECOND)
    assert [key_values(key) for key in running_rule.rows] == [("a",), ("b",), ("c",)]


def test_current_returns_the_conditions_that_hold() -> None:
    readings = [(time, {"k": key, "x": x}) for time, (key, x) in enumerate([("a", 9), ("b", 1), ("c", 7), ("a", 8)])]
    for rule, expected in (
        ("when x > 5 per k", ["entered #3", "entered #2"]),
        ("top 2 by x asc within 1h", ["reading #1", "reading #2"]),
        ("every 1h", []),
    ):
        running_rule = RunningRule(parse_rule(rule), 0)
        for number, (time, attributes) in enumerate(readings):
            running_rule.take(arrival_of(number, time, attributes), dict(attributes), 10 * SECOND)
        before = running_rule.emitted
        told = running_rule.current()
        assert numbers(told) == expected
        assert [one.number for one in told] == list(range(before + 1, before + len(told) + 1))


def test_a_flapping_condition_leaves_no_timers_behind() -> None:
    running_rule = RunningRule(parse_rule("when x > 5 lasting 1d per k"), 0)
    for number in range(2000):
        attributes = {"k": number % 3, "x": 9 * (number % 2)}
        running_rule.take(arrival_of(number, number, attributes), attributes, number * SECOND)
    assert len(running_rule._timers) < 100
    told = running_rule.take(arrival_of(2001, 2001, {"k": 0, "x": 9}), {"k": 0, "x": 9}, 2001 * SECOND)
    told += running_rule.advance(3 * DAY * SECOND)
    assert changes(told) == [f"entered {DAY + begun}" for begun in (1997, 1999, 2001)]


def test_few_candidates_are_kept() -> None:
    """A top-k over n readings in random order keeps about k(1 + ln(n/k)) candidates: 56 of 1,000 for k = 10."""
    running_rule = RunningRule(parse_rule("top 10 by x asc within 1000s"), 0)
    rng = random.Random(7)
    for number in range(3000):
        attributes = {"x": rng.random()}
        running_rule.take(arrival_of(number, number, attributes), attributes, number * SECOND)
    (row,) = running_rule.rows.values()
    assert row.pruned_to < 90  # type: ignore[union-attr]
    assert len(row.candidates) < 2 * 90  # type: ignore[union-attr]


def test_a_state_of_another_query_is_refused() -> None:
    state = RunningRule(parse_rule("every 1h"), 0).encoded()
    with pytest.raises(ValueError, match="another query"):
        RunningRule(parse_rule("every 2h"), 0).restore(state)


def test_keys() -> None:
    per = parse_per(ExpressionParser("city, publisher(), cell(lat, lon, 1000)"))
    place = {"city": "Madrid", "lat": 40.4238, "lon": -3.7122}
    key = per.key(place, "p")
    assert key is not None
    assert key_values(key) == ("Madrid", "p", 4494, 14923)
    assert per.key({**place, "lat": None}, "p") is None
    assert per.key({**place, "lat": 91}, "p") is None
    assert per.key({"lat": 1, "lon": 1}, "p") is None
    assert key_of_values((1,)) == key_of_values((1.0,)) != key_of_values((True,))


def test_a_cell_holds_its_places() -> None:
    rng = random.Random(1)
    for _ in range(500):
        cell = GridCell("lat", "lon", rng.choice((50, 1000, 90_000)))
        latitude, longitude = rng.uniform(-89, 89), rng.uniform(-180, 179.9)
        row = cell.row(latitude)
        column = cell.column(row, longitude)
        south, west, north, east = cell.box(row, column)
        assert south <= latitude <= north
        assert west - 1e-9 <= longitude <= east + 1e-9


def test_a_box_has_the_cells_that_it_touches() -> None:
    cell = GridCell("lat", "lon", 100_000)
    assert list(cell.cells(0.1, 0.1, 1.0, 0.2)) == [(0, 200), (1, 200)]
    across = list(cell.cells(0.1, 179.0, 0.2, -179.0))
    assert [column for _, column in across] == [399, 400, 0, 1]
    assert list(cell.cells(0.1, 179.9, 0.2, 180)) == [(0, 400)]
