"""Which sinks receive an alarm, and which mutes cover it."""

import pytest

from cluster.conditions.recipients import expected_conditions, parse_sink_filter, sinks_of
from cluster.messages import Definition


@pytest.mark.parametrize(
    ("filter", "is_certain"),
    [
        ("exists condition since 1d", True),
        ("condition == 'warm' and what == 'entered'", True),
        ("condition == 'warm' and truck == 7", False),
        ("exists condition then every 1m", False),
        ("exists condition and what == 'silent'", None),
        ("exists condition and condition_severity == 'critical'", None),
        ("condition == 'cold' or temp > 1", None),
        ("*", None),
    ],
)
def test_sinks_of_a_condition(filter, is_certain):
    assert sinks_of(Definition("warm", "true", "when temp > 8 per truck"), {"a": filter}).get("a") is is_certain


def test_excluded_and_built_in_conditions_need_not_be_defined():
    tree, _ = parse_sink_filter("condition in ('a', '$clients') or (x > 1 and not condition in ('b', 'c'))")
    assert expected_conditions(tree) == {"a"}
