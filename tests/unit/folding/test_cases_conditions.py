"""Alarms and `only` rules on untidy readings, as plain, durable and shared rules."""

import pytest

from tests.unit.folding.cases import MODES, Case, check, series

CASES = (
    Case(
        "lasting and ended_for",
        "when temp > 8 lasting 10m ended_for 5m per k",
        series("temp", {0: 7, 180: 9, 480: 10, 1000: 7, 1100: 9, 1200: 6}, k="A"),
        "entered 780; left 1500",
        end_s=900_000,
    ),
)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_case(case, mode):
    check(case, mode)
