"""Alarms and `only` rules on untidy readings, as plain, durable and shared rules."""

import pytest

from tests.support.rules.cases import MODES, Case, check, series

WARM = "temp is number and mean(temp, 5m) > 8"
EVERY_70_S = series("temp", dict.fromkeys(range(10, 1000, 70), 12), k="A")

CASES = (
    Case(
        "lasting and ended_for",
        "when temp > 8 lasting 10m ended_for 5m per k",
        series("temp", {0: 7, 180: 9, 480: 10, 1000: 7, 1100: 9, 1200: 6}, k="A"),
        "entered 780; left 1500",
        end_s=900_000,
    ),
    Case("a test beside a window, lasting", f"when {WARM} lasting 10m per k", EVERY_70_S, "entered 610"),
    Case("a test beside a window", f"when {WARM} per k", EVERY_70_S, "entered 10"),
    Case(
        "a window changes the outcome between readings",
        "when temp > mean(temp, 1m) + 1 per k",
        series("temp", {0: 0, 50: 10}, k="A"),
        "entered 50; left 60",
        end_s=200,
    ),
    Case(
        "lasting needs the start condition",
        "when temp > 8 until temp < 6 lasting 10m per k",
        series("temp", {10: 7, 60: 9, **dict.fromkeys(range(70, 800, 60), 7)}, k="A"),
        "",
    ),
    Case(
        "ended_for needs the end condition",
        "when temp > 8 until temp < 6 ended_for 1m per k",
        series("temp", {10: 9, 20: 5, 30: 7, 200: 5}, k="A"),
        "entered 10; left 260",
        end_s=300,
    ),
    Case(
        "text between numbers interrupts nothing",
        "when temp > 8 lasting 1m per k",
        series("temp", {10: 9, 20: "unavailable", 80: 9}, k="A"),
        "entered 70",
    ),
    Case(
        "text is no baseline for a difference",
        "only abs(temp - told(temp)) >= 1 per k",
        series("temp", {10: "unavailable", 20: 20, 30: 25, 35: "unknown", 40: 30, 50: 90}, k="A"),
        "20; 25; 30; 90",
        fields="temp",
    ),
    Case(
        "a number replaces a text baseline",
        "only temp != told(temp) per k",
        series("temp", {10: "unavailable", 20: 20, 30: 20, 40: 21}, k="A"),
        "unavailable; 20; 21",
        fields="temp",
    ),
)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_case(case, mode):
    check(case, mode)
