"""Tests of the hints for rule expressions that can never be true."""

import pytest

from cluster.errors import FilterError
from cluster.language.zones import zones_literal
from cluster.rules.hints import never_true, subscription_hints
from cluster.rules.parser import parse_rule
from tests.support.rules.zones import YARD

PREVIOUS = "includes the current reading; previous(temp) is the value before it"


@pytest.mark.parametrize(
    ("condition", "hint"),
    [
        ("temp - last(temp) > 5", f"temp - last(temp) > 5 is never true: last(temp) {PREVIOUS}"),
        ("abs(last(temp) - temp) >= 0.5", PREVIOUS),
        ("temp > last(temp) + 2", PREVIOUS),
        ("temp != last(temp)", PREVIOUS),
        ("temp / last(temp) > 1.1", PREVIOUS),
        ("100 * (temp - last(temp)) / last(temp) > 10", PREVIOUS),
        ("temp > max(temp, 1h)", PREVIOUS),
        ("min(temp) - temp > 1", PREVIOUS),
        ("door == 'open' and (temp < last(temp) or temp > 90)", PREVIOUS),
        ("count(10m) < 0", "count(10m) < 0 is never true"),
        ("temp > 8 and 2 > temp", "contradict each other"),
        ("mean(temp, 5m) >= 8 and mean(temp, 5m) < 8", "contradict each other"),
    ],
)
def test_an_expression_that_is_never_true_gets_a_hint(condition, hint) -> None:
    assert hint in never_true(parse_rule(f"when {condition} per k"))
    assert hint in never_true(parse_rule(f"when x > 1 until {condition} per k"))


@pytest.mark.parametrize(
    "condition",
    [
        "temp - previous(temp) > 5",
        "temp - told(temp) > 5 or temp > 30",
        "temp > last(limit)",
        "temp >= max(temp, 1h)",
        "temp - min(temp, 5m) > 5",
        "temp > 1.1 * last(temp)",
        "max(temp, 5m) < -3",
        "temp - last(temp where k == 'return') > 10",
        "last(temp) - mean(temp, 5m) > 1",
        "door != 'open'",
        "temp >= 8 and temp <= 8",
        "temp > 8 or temp < 2",
        "not temp > last(temp)",
    ],
)
def test_an_expression_that_can_be_true_gets_no_hint(condition) -> None:
    assert never_true(parse_rule(f"when {condition} per k")) == ""


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ('topic == "sensors/#"', 'write: topic matches "sensors/#"'),
        ('t > 1 and topic in ("a", "a/+/b")', 'write: topic matches "a/+/b"'),
        ('topic starts_with "a/+/" since 1h', 'write: topic matches "a/+/"'),
        ('{"op": "!=", "attribute": "topic", "value": "#"}', 'write: topic matches "#"'),
        ("condition == 'wram'", "no condition 'wram' is defined (did you mean 'warm'?)"),
        ("temp > 8 then when temp > 8 per truck", "can never end"),
        ("temp > 9 and k == $k then when 8 < temp lasting 1m per truck", "can never end"),
        ("temp > 8 then when temp > 8 or mean(x) > 1 per truck", "can never end"),
        ("temp > 5 then when temp > 8 until temp < 4 per truck", "for which temp < 4 is true"),
        ("door in ('open', 'ajar') then when door not in ('shut') per truck", "can never end"),
        ("temp < 5 then when temp > 8 per truck", "can never start"),
        ("* then when abs(temp - told(temp)) > 1 and x > 1 per truck", "told() has no value"),
        ("* then when temp > last(temp) per truck", "is never true"),
        ("near(lon, lat, 60, 24, 500)", "the latitude comes first: write lat, lon"),
        ("* then when within(gps.lng, gps.lat, 60, 24, 61, 25) per van", "write gps.lat, gps.lng"),
        ("* then only distance(lon, lat, previous(lon), previous(lat)) > 9 per van", "write lat, lon"),
        (f"* then when in_zone(Longitude, Latitude, {zones_literal([YARD])}) per van", "write Latitude, Longitude"),
    ],
)
def test_what_can_never_work_gets_one_hint(text, hint) -> None:
    (found,) = subscription_hints(text, ["warm"])
    assert hint in found


@pytest.mark.parametrize(
    "text",
    [
        'topic matches "a/#" or topic == "c#/a+b" or name == "#"',
        "condition in ('warm', '$clients') or condition starts_with 'w'",
        "temp is number then when temp > 8 per truck",
        "temp > 5 then when temp > 8 per truck",
        "temp > $low then when temp > $high per truck",
        "temp > 8 or x > 1 then when temp > 8 per truck",
        "temp > 8 then when temp > 8 and mean(x) > 1 per truck",
        "temp > 8 then when temp > 8 until count(1m) == 0 per truck",
        "* then when temp > 8 or temp > told(temp) until temp < told(temp) - 2 per truck",
        "* then when (temp <= told(temp)) is not true per truck",
        "* then only temp != told(temp) per truck",
        "* then when true per truck",
        "true then lifetime 1h",
        "near(lat, lon, 60, 24, 500) or near(salon, flat, 60, 24, 500)",
    ],
)
def test_what_can_work_gets_no_hint(text) -> None:
    assert subscription_hints(text, ["warm"]) == []


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ('any(p.*.name) == "boiler" and x > 1 and any(p.*.value) > 90', 1),
        ('exists k then when any(p.*.name) == "boiler" and any(p.*.value) > 90 per k', 1),
        ('any(p.*.name) == "boiler" or any(p.*.value) > 90', 0),
        ('any(p.*.name) == "boiler" and all(p.*.value) > 90', 0),
        ('any(p.*.name) == "boiler" and any(q.*.value) > 90', 0),
        ('any(tags) == "a" and any(tags) == "b"', 0),
    ],
)
def test_two_fields_of_a_list_may_match_in_different_elements(text, count) -> None:
    hint = "any(p.*.name) and any(p.*.value) can be true for different elements of the list"
    assert subscription_hints(text) == [hint] * count


@pytest.mark.parametrize(("text", "remedy"), [("distance(a, b, 1, 2) < 5", "near"), ("in_zone(a, b, 'z')", "within")])
def test_a_geographic_function_of_rules_in_a_filter_names_the_remedy(text, remedy) -> None:
    with pytest.raises(FilterError, match=f"after 'then'; in a filter, use {remedy}"):
        subscription_hints(text)
