"""What rules make of a lost fix, and `distance`."""

import pytest

from cluster.errors import FilterError
from cluster.language import parse, polygon
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.rows import decode_attributes
from cluster.rules.running import RunningRule
from tests.support.rules.replay import arrival_of, changes, numbers, play
from tests.support.rules.zones import IN_YARD, NO_FIXES, OUTSIDE

AREA = "POLYGON ((10 10, 11 10, 11 11, 10 11, 10 10))"
NEAR_BY = {"lat": 10.5005, "lon": 10.5}  # 56 m from IN_YARD


def results(rule, *readings):
    return numbers(play(f"{rule} per all", enumerate(readings)))


@pytest.mark.parametrize("lost", NO_FIXES)
@pytest.mark.parametrize(
    "test",
    [
        "near(lat, lon, 10.5, 10.5, 300)",
        "within(lat, lon, 10, 10, 11, 11)",
        f'within(lat, lon, "{AREA}")',
        "distance(lat, lon, 10.5, 10.5) < 300",
    ],
)
def test_a_lost_fix_is_skipped_and_counted(test, lost):
    assert results(f"when not {test}", IN_YARD, lost, IN_YARD) == []
    assert results(f"when {test}", IN_YARD, lost, IN_YARD, OUTSIDE) == ["entered #0", "left #3"]
    rule = RunningRule(parse_rule(f"when {test} per all"), 0)
    rule.take(arrival_of(0, 0, lost), lost, 0)
    assert rule.skips.latest.reason == "no_value"
    assert rule.skips.latest.detail.endswith("which is no position")


@pytest.mark.parametrize("lost", [*NO_FIXES, {}])
def test_has_position_raises_an_alarm_for_a_lost_fix(lost):
    assert results("when not has_position(lat, lon)", IN_YARD, lost, OUTSIDE) == ["entered #1", "left #2"]


def test_a_fixed_point_may_be_where_a_lost_fix_is():
    assert results("only distance(lat, lon, -90, -180) > distance(lat, lon, 0.0001, 0)", IN_YARD) == ["reading #0"]


def test_a_plain_filter_and_a_plain_comparison_still_see_the_numbers():
    assert parse("near(lat, lon, 0, 0, 10)").matches({"lat": 0, "lon": 0})
    assert parse("not near(lat, lon, 10, 10, 10)").matches({"lat": 91, "lon": 181})
    assert results("when lat == 91 or near(lat, lon, 1, 1, 1)", {"lat": 91, "lon": 181}) == ["entered #0"]


@pytest.mark.parametrize("lost", NO_FIXES)
def test_a_delayed_alarm_has_the_last_position(lost):
    (entered,) = play("when not near(lat, lon, 10.5, 10.5, 300) lasting 10 per all", enumerate([OUTSIDE, lost]))
    assert decode_attributes(entered.arrival.payload) == OUTSIDE


@pytest.mark.parametrize("lost", NO_FIXES)
def test_a_lost_fix_is_neither_a_jump_nor_the_start_of_one(lost):
    jump = "only distance(lat, lon, previous(lat), previous(lon)) > 100"
    assert results(jump, lost, IN_YARD, lost, NEAR_BY, lost, OUTSIDE) == ["reading #5"]
    moved = "only distance(told(lat), told(lon), lat, lon) >= 100"
    further = {"lat": 10.501, "lon": 10.5}
    assert results(moved, lost, IN_YARD, NEAR_BY, lost, further) == ["reading #1", "reading #4"]


def test_a_lost_fix_has_no_cell():
    reports = play("show count() per cell(lat, lon, 1000)", enumerate([*NO_FIXES, IN_YARD]))
    assert [one.values for one in reports] == [{"count": 1}]


def test_distance_takes_any_operands_and_a_given_point_may_be_zero():
    assert results("only distance(a / 1e7, b / 1e7, c, d) < 60", {"a": 105005000, "b": 105000000, "c": 10.5, "d": 10.5})
    assert results("only distance(lat, lon, 0, 0) < 200000", {"lat": 1, "lon": 1}) == ["reading #0"]
    text = "only distance(lat, lon, $y, -3.7) > distance(1, 2, last(a), b + 1) per all"
    assert parse_rule(text).text == text


@pytest.mark.parametrize(
    ("operands", "reason"),
    [("a, b, 91, 0", "latitude"), ("0, 181, a, b", "longitude"), ("a, b, 'x', 1", "numbers"), ("a, b, c", "','")],
)
def test_an_invalid_distance_is_refused(operands, reason):
    with pytest.raises(FilterError, match=reason):
        parse_rule(f"only distance({operands}) > 1")


@pytest.mark.parametrize("is_variable", [False, True])
def test_a_rule_parses_its_area_once_however_many_rules_there_are(monkeypatch, is_variable):
    rules = []
    for number in range(1100):
        area = AREA.replace("11 11", f"11 11.{number}1")
        parsed = parse_rule(f"when within(lat, lon, {'$area' if is_variable else repr(area)}) per all")
        rules.append(RunningRule(parsed, 0, context={"area": area}))
        rules[-1].take(arrival_of(0, 0, OUTSIDE), OUTSIDE, 0)
    monkeypatch.delattr(polygon, "IndexedRing")
    monkeypatch.delattr("cluster.language.variables._CONSTRUCTORS")
    assert all(rule.take(arrival_of(1, 0, IN_YARD), IN_YARD, 0) for rule in rules)


def test_a_rule_holds_its_pattern_too(monkeypatch):
    rule = RunningRule(parse_rule("when van like 'v_n%' per all"), 0)
    monkeypatch.delattr("cluster.language.predicates.string_test")
    assert rule.take(arrival_of(0, 0, {"van": "van"}), {"van": "van"}, 0)


def test_a_commit_does_not_write_a_long_area():
    def rule_with(west):
        edge = ", ".join(f"{10 + number / 1000} 10" for number in range(1, 1000))
        area = f"POLYGON (({west} 10, {edge}, 11 11, 10 11, {west} 10))"
        return RunningRule(parse_rule(f'when within(lat, lon, "{area}") per all'), 0)

    rule, restored = rule_with(10), rule_with(10)
    rule.take(arrival_of(0, 0, IN_YARD), IN_YARD, 0)
    _, records = RuleRecorder(rule).take()
    assert sum(len(data) for _, _, data in records) < 500
    RuleRecorder(restored).read(records)
    assert [one.what for one in restored.current()] == ["entered"]
    with pytest.raises(ValueError, match="another query"):
        RuleRecorder(rule_with(9)).read(records)


@pytest.mark.parametrize("lost", [*NO_FIXES, {"battery": 80}])
def test_a_lost_fix_does_not_make_the_backlog_behind_it_late(lost):
    timed = [(0, OUTSIDE), (3600, lost), (600, IN_YARD), (900, IN_YARD), (1200, OUTSIDE), (3660, OUTSIDE)]
    readings = [(4000, {"t": time_s, **reading}) for time_s, reading in timed]
    rule = "when near(lat, lon, 10.5, 10.5, 300) lasting 1m ended_for 5m per all at t"
    assert changes(play(rule, readings)) == ["entered 660", "left 1500"]


def test_a_delayed_alarm_has_the_newest_position_also_if_another_value_is_missing():
    readings = [IN_YARD | {"speed": 9}, NEAR_BY]
    (entered,) = play("when near(lat, lon, 10.5, 10.5, 300) and speed > 5 lasting 10 per all", enumerate(readings))
    assert decode_attributes(entered.arrival.payload) == NEAR_BY


def test_a_status_does_not_make_the_backlog_late_whichever_value_the_rule_reads_first():
    timed = [(0, OUTSIDE), (4000, {"battery": 80}), (600, IN_YARD | {"speed": 9}), (1200, OUTSIDE), (4000, OUTSIDE)]
    readings = [(4000, {"t": time_s, **reading}) for time_s, reading in timed]
    rule = "when speed > 5 and near(lat, lon, 10.5, 10.5, 300) lasting 1m per all at t"
    assert changes(play(rule, readings)) == ["entered 660", "left 1200"]
