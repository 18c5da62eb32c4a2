"""The state of an alarm after an edit of its rule."""

import msgspec
import pytest

from cluster.rules.carrying import CarriedState
from cluster.rules.parser import parse_rule
from cluster.rules.rows import RuleInput
from cluster.rules.running import RunningRule
from tests.support.rules.replay import SECOND

START_S = 1_800_000_000


def us(seconds):
    return (START_S + seconds) * SECOND


@pytest.mark.parametrize("time", ["", " at t", " ordered"])
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("silent 30s", "silent 40s", []),
        ("silent 30s", "silent 90s", [("retired", 60), ("silent", 100)]),
        ("silent 70s", "silent 90s", [("silent", 100)]),
        ("silent 70s", "silent 20s", [("silent", 30)]),
        ("silent 30s", "silent 30s expect (1, 2)", [("silent", 90)]),
        ("silent 30s expect (1, 2)", "silent 30s", [("retired", 60)]),
        ("silent 30s", "when x > 8", [("retired", 60), ("entered", 60)]),
        ("when x > 5", "when x > 8", []),
        ("when x > 5", "when x > 9", [("left", 60)]),
        ("when x > 5", "when y > 5", [("left", 60)]),
        ("when x > 5", "when x > 5 silent 80s", [("silent", 90)]),
        ("when x > 50 silent 1h", "when x > 8 silent 1h", [("entered", 60)]),
        ("when x > 5 lasting 70s", "when x > 8 lasting 80s", [("entered", 80)]),
        ("when x > 10 ended_for 70s", "when x > 10 ended_for 80s", [("left", 90)]),
        ("when x > 10 until x < 5", "when x > 11 until x < 5", []),
        ("when mean(x, 1h) > 20", "when max(x, 1h) > 0 and mean(x, 1h) > 14", [("entered", 60)]),
    ],
)
def test_results_after_readings_at_0_and_10_s_and_an_edit_at_60_s(old, new, expected, time):
    former, running_rule = (RunningRule(parse_rule(f"{rule} per k{time}"), us(0)) for rule in (old, new))
    for at_s, x in ((0, 20), (10, 9)):
        reading = {"k": 1, "x": x, "t": START_S + at_s}
        former.take(RuleInput("p", 1, at_s + 1, us(at_s), msgspec.msgpack.encode(reading)), reading, us(at_s))
    former.advance(us(60))
    ends, starts = CarriedState(former, running_rule.parsed, us(60), None, keeps_history=True).load(
        running_rule, note="changed", restates=""
    )
    running_rule.restore(running_rule.encoded())
    results = ends + starts + running_rule.advance(us(200))
    assert [(one.what, one.at_us) for one in results] == [(what, us(at_s)) for what, at_s in expected]
    assert [one.number - former.emitted for one in results] == list(range(1, len(results) + 1))


def test_an_expected_device_stays_retired():
    former, running_rule = (
        RunningRule(parse_rule(f"silent {time} expect (1, 2) per k"), us(0)) for time in ("30s", "40s")
    )
    former.retire({"k": 1}, us(5))
    CarriedState(former, running_rule.parsed, us(10), None, keeps_history=True).load(
        running_rule, note="changed", restates=""
    )
    assert [(one.what, one.at_us) for one in running_rule.advance(us(200))] == [("silent", us(40))]
