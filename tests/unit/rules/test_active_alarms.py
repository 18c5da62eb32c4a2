"""An alarm keeps its state through wills, long absences and short dips."""

import pytest

from cluster.rules.rows import RuleLimits
from cluster.rules.running import RunningRule
from cluster.rules.subscription import read_subscription
from cluster.wire.content import About, Content, content_attributes
from tests.support.rules.replay import SECOND, arrival_of, changes


def fold_of(text, **limits):
    filter, query = read_subscription(text)
    running_rule = RunningRule(query, 0, RuleLimits(**limits))
    running_rule.side_messages.set_filter(filter)
    return running_rule


def take(running_rule, second, kind=None, **attributes):
    mark = content_attributes(Content(about=About(kind) if kind else None, payload=b"x"), 1000)
    attributes = mark | {"k": "a"} | ({} if kind else {"t": second}) | attributes
    running_rule.restore(running_rule.encoded())
    before = running_rule.advance(second * SECOND)
    return changes(before + running_rule.take(arrival_of(second, second, attributes), attributes, second * SECOND))


@pytest.mark.parametrize("kind", ["will", "offline", "online", "command", "response", "discovery"])
@pytest.mark.parametrize(
    "rule", ["silent 30s", "silent 30s at t", "when x > 8 silent 30s", "when x > 8 silent 30s at t"]
)
def test_only_a_reading_counts_as_activity(rule, kind):
    running_rule = fold_of(f"exists k then {rule} per k")
    assert (
        take(running_rule, 1, x=1) + take(running_rule, 2, kind, k="new", x=1) + take(running_rule, 20, kind, x=1) == []
    )
    assert take(running_rule, 100, kind, x=1) == ["silent 31"]
    assert take(running_rule, 200, x=1) + take(running_rule, 201, k="new", x=1) == ["back 200"]
    assert changes(running_rule.advance(300 * SECOND)) == ["silent 230", "silent 231"]


@pytest.mark.parametrize(
    ("filter", "kind", "is_watched"),
    [
        ('topic == "zigbee2mqtt/bridge/health"', "bridge", True),
        ('topic matches "zigbee2mqtt/bridge/#"', "bridge", True),
        ('topic starts_with "stat/"', "response", True),
        ('topic matches "cmnd/#"', "command", True),
        ('topic matches "tele/+/LWT"', "online", True),
        ('topic matches "tele/+/LWT"', "will", False),
        ('topic matches "tele/#"', "online", False),
        ('topic matches "zigbee2mqtt/#"', "command", False),
        ('not topic ends_with "/LWT"', "online", False),
    ],
)
def test_a_filter_can_ask_for_a_side_topic(filter, kind, is_watched):
    running_rule = fold_of(f"{filter} then silent 30s per k")
    take(running_rule, 1, kind)
    assert changes(running_rule.advance(99 * SECOND)) == ["silent 31"] * is_watched
    assert ("no_reading" in running_rule.skips.counts) != is_watched


def test_when_uses_a_will_only_if_it_reads_its_value():
    running_rule = fold_of('true then when value == "Offline" silent 30s per k')
    assert take(running_rule, 1) + take(running_rule, 40, "will", value="Offline") == ["silent 31", "entered 40"]
    assert take(running_rule, 50, "online", value="Online") == ["left 50"]
    running_rule = fold_of("true then when x is number and x > 8 per k")
    assert take(running_rule, 1, x=9) + take(running_rule, 2, "will", value="Offline") == ["entered 1"]


@pytest.mark.parametrize("rule", ["silent 2d", "silent 2d at t", "when x > 8 silent 2d"])
def test_a_device_is_back_after_twelve_days(rule):
    running_rule = fold_of(f"true then {rule} per k")
    assert [one.split()[0] for one in take(running_rule, 1) + take(running_rule, 12 * 86_400)] == ["silent", "back"]


def test_a_dip_does_not_move_the_start_of_an_alarm():
    running_rule = fold_of("true then when x > 8 ended_for 20s per k")
    for second, x in ((1, 9), (10, 1), (12, 9), (50, 1)):
        take(running_rule, second, x=x)
        assert [one.since_us for one in running_rule.current()] == [SECOND]
    assert [(one.what, one.since_us) for one in running_rule.advance(99 * SECOND)] == [("left", 50 * SECOND)]


@pytest.mark.parametrize("rule", ["silent 1h", "silent 1h at t", "when x > 8 silent 1h"])
def test_keys_that_were_silent_for_long_give_way_to_a_burst_of_new_ones(rule):
    running_rule, later = fold_of(f"true then {rule} per k", keys=10), 9 * 86_400
    for key in range(4):
        take(running_rule, 1 + key, k=key)
    assert [one.what for one in running_rule.advance(later * SECOND)] == ["silent"] * 4
    results = []
    for key in (0, *range(10, 19)):
        attributes = {"k": key, "t": later}
        results += running_rule.take(arrival_of(key, later, attributes), attributes, later * SECOND)
    results += running_rule.advance((later + 60) * SECOND)
    ends = [(one.what, one.values["state"], one.values["k"]) for one in results if one.what != "back"]
    assert ends == [("retired", "silent", key) for key in (1, 2, 3)]
    assert len(running_rule.rows) == 10


@pytest.mark.parametrize("kind", ["online", "response"])
@pytest.mark.parametrize("rule", ["silent 30s", "when x > 8 silent 30s", "when count(30s) < 1"])
def test_a_heartbeat_that_the_rule_ignores_is_reported(rule, kind):
    running_rule = fold_of(f"true then {rule} per k")
    for second, one in ((1, kind), (2, kind), (3, None), (20, None), (40, kind)):
        take(running_rule, second, one, x=1)
    assert "unwatched" not in running_rule.skips.counts
    for second in (50, 70, 90):
        take(running_rule, second, kind, k="heartbeat", x=1)
    assert running_rule.skips.counts["unwatched"][0] == 1
