"""Tests of the hints for rule expressions that can never be true."""

from __future__ import annotations

import pytest

from cluster.folding.hints import never_true
from cluster.folding.query_parser import parse_query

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
    assert hint in never_true(parse_query(f"when {condition} per k"))
    assert hint in never_true(parse_query(f"when x > 1 until {condition} per k"))


@pytest.mark.parametrize(
    "condition",
    [
        "temp - previous(temp) > 5",
        "temp - told(temp) > 5",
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
    assert never_true(parse_query(f"when {condition} per k")) == ""
