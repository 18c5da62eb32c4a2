"""The rule `when in_zone(...)`. `tests/unit/conditions/test_zones.py` runs it in a cluster."""

import random

import pytest

from cluster.errors import FilterError
from cluster.language.polygon import wkt_of
from cluster.language.zones import split_zones
from cluster.rules.carrying import CarriedState, can_carry
from cluster.rules.keys import key_values
from cluster.rules.parser import parse_rule
from cluster.rules.records import ZONES, RuleRecorder
from cluster.rules.rows import RuleBudget, decode_attributes
from cluster.rules.running import RunningRule
from cluster.rules.subscription import read_subscription
from tests.support.rules.replay import SECOND, arrival_of
from tests.support.rules.zones import IN_PORT, IN_TOWN, IN_YARD, NO_FIXES, OUTSIDE, PORT, TOWN, YARD, square, watching

TEST = f'in_zone(lat, lon, "{32 * "0"}")'


def running(*zones, rest="per van", budget=None):
    text, packed = split_zones(watching(*zones, rest=rest))
    return RunningRule(read_subscription(text)[1], 0, budget=budget, zones=packed)


def take(rule, time_s, reading, van="v"):
    attributes, now_us = {"van": van, **reading}, round(time_s * SECOND)
    return rule.advance(now_us) + rule.take(arrival_of(time_s, time_s, attributes), attributes, now_us)


def events(results):
    return [(one.what, *key_values(one.key)) for one in results]


def test_each_device_and_zone_has_its_own_alarm():
    rule = running(YARD, TOWN, PORT)
    town, yard = take(rule, 1, IN_YARD)
    assert events([town, yard]) == [("entered", "v", "town"), ("entered", "v", "yard")]
    assert decode_attributes(yard.arrival.payload) == {"van": "v", **IN_YARD, "zone": "yard", "zone.limit": 30}
    assert events(take(rule, 2, IN_TOWN, "w")) == [("entered", "w", "town")]
    assert events(take(rule, 3, IN_TOWN)) == [("left", "v", "yard")]
    assert events(take(rule, 4, IN_PORT)) == [("left", "v", "town"), ("entered", "v", "port")]
    assert events(rule.current()) == [("entered", "v", "port"), ("entered", "w", "town")]
    assert "in the zone 'port', its condition has held" in rule.describe(rule.last_key, 5 * SECOND)
    take(rule, 5, OUTSIDE)
    assert len(rule.rows) == 1


@pytest.mark.parametrize("lost", NO_FIXES)
def test_a_lost_fix_changes_nothing_and_is_counted(lost):
    rule = running(YARD, rest="and speed > 5 lasting 10 per van")
    take(rule, 1, IN_YARD | {"speed": 9})
    assert take(rule, 2, lost | {"speed": 0}) == []
    assert rule.skips.latest.reason == "no_value"
    (entered,) = rule.advance(20 * SECOND)
    assert decode_attributes(entered.arrival.payload).items() > IN_YARD.items()


@pytest.mark.parametrize("rest", ["", "lasting 3", "ended_for 4", "and speed > 2 lasting 2 ended_for 3", "at t late 2"])
@pytest.mark.parametrize("seed", range(3))
def test_the_results_are_those_of_one_rule_for_each_zone_also_after_every_restart(rest, seed):
    rng = random.Random(seed)
    zones = [square(f"z{number}", rng.uniform(1, 3), rng.uniform(1, 3), 2) for number in range(8)]
    rule, records, found = running(*zones, rest=f"{rest} per van"), {}, []
    texts = {zone.name: f'when within(lat, lon, "{wkt_of(zone.polygons)}") {rest} per van' for zone in zones}
    singles = {name: (RunningRule(parse_rule(text), 0), []) for name, text in texts.items()}
    recorder = RuleRecorder(rule)
    for time_s in range(1, 150):
        van, reading = rng.choice("ab"), {"lat": rng.uniform(1, 5), "lon": rng.uniform(1, 5)}
        reading |= {"speed": rng.randrange(9), "t": time_s}
        found += take(rule, time_s, reading, van)
        for single, expected in singles.values():
            expected += take(single, time_s, reading, van)
        removed, written = recorder.take()
        assert (ZONES in [key for key, _, _ in written]) == (time_s == 1)
        records = {at: data for at, data in records.items() if at[0] not in removed}
        records |= {(key, part): data for key, part, data in written}
        if rng.random() < 0.3:
            recorder = RuleRecorder(rule := RunningRule(rule.parsed, time_s * SECOND))
            recorder.read((*at, data) for at, data in sorted(records.items()))
    found += rule.advance(10**4 * SECOND)
    for name, (single, expected) in singles.items():
        expected += single.advance(10**4 * SECOND)
        own = [one for one in found if one.zone == name]
        assert sorted(map(_facts, own)) == sorted(map(_facts, expected))
    assert found


def _facts(result):
    return key_values(result.key)[0], result.at_us, result.what, result.since_us, result.arrival.sequence


def test_a_changed_file_keeps_the_state_of_the_zones_that_remain():
    former = running(YARD, TOWN, PORT, rest="ended_for 100 per van")
    take(former, 1, IN_YARD)
    take(former, 2, IN_PORT, "w")
    rule = running(square("town", 9, 9, 4), square("new", 10, 10), PORT, rest="ended_for 100 per van")
    assert can_carry(former.parsed, rule.parsed)
    assert not can_carry(former.parsed, parse_rule("when x > 1 per van"))
    state = CarriedState(former, rule.parsed, 9 * SECOND, None, keeps_history=True, zones=rule.zones.packed)
    ends, starts = state.load(rule, note="changed", restates="")
    assert events(ends + starts) == [("left", "v", "yard"), ("entered", "v", "new")]
    assert ends[0].values["zone.limit"] == 30
    assert {one.zone: one.since_us / SECOND for one in rule.current()} == {"town": 1, "new": 1, "port": 2}


def test_retiring_a_device_or_discarding_its_state_ends_the_alarm_of_each_zone():
    rule = running(YARD, TOWN, budget=(budget := RuleBudget(10, 10**6)))
    take(rule, 1, IN_YARD)
    assert events(rule.retire({"van": "v"}, SECOND)) == [("retired", "v", "town"), ("retired", "v", "yard")]
    take(rule, 2, IN_YARD)
    notices = take(rule, 3, IN_YARD | {"text": "x" * 10**6})
    assert events(notices) == [("full", "v", "town"), ("full", "v", "yard")]
    rule.close()
    assert budget.size == 0


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"when not {TEST} per van", "alone or joined by 'and'"),
        (f"when {TEST} or x > 1 per van", "alone or joined by 'and'"),
        (f"when {TEST} and {TEST} per van", "can stand once"),
        (f"only {TEST}", "can stand once in 'when'"),
        (f"when {TEST} == true per van", "is a condition"),
        (f"when {TEST} until x > 1 per van", "no 'until'"),
        (f"when {TEST} and last(x) > 1 per van", "earlier readings"),
        (f"when {TEST} per van, zone", "names only the device"),
        (f"when {TEST} and speed > zone.limit per van", "only in the results"),
        (f"when {TEST} and zone in ('a', 'b') per van", "only in the results"),
        (f"when {TEST} and exists zone.limit per van", "only in the results"),
        ("when in_zone(lat, lon, 'depots') per van", "needs a file of zones"),
    ],
)
def test_a_rule_that_cannot_watch_zones_is_refused(text, reason):
    with pytest.raises(FilterError, match=reason):
        parse_rule(text)


def test_the_text_is_canonical():
    assert parse_rule(f"when ({TEST}) and (a > 1 or b > 1) per all").text == f"when {TEST} and (a > 1 or b > 1) per all"


def test_a_reading_cannot_add_a_property_to_its_zone():
    (entered,) = take(running(YARD), 1, IN_YARD | {"zone.owner": "me"})
    assert "zone.owner" not in decode_attributes(entered.arrival.payload)


def test_a_position_at_a_pole_tests_only_the_zones_that_reach_it():
    rule = running(YARD, square("north", 89, 10), square("south", -90, 10))
    assert events(take(rule, 1, {"lat": 90, "lon": -50})) == [("entered", "v", "north")]
    assert list(rule.zones._areas) == ["north"]
