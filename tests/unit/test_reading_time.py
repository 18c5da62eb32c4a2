"""The single definition of the time at which a reading was taken."""

from __future__ import annotations

import math

import pytest

from actors.sinks.messages import time_of
from cluster.readings.reading import ReadingColumns, readings_of
from tests.unit.actors.sinks.harness import notification

NOW = 1_700_000_000
LINKED = {"origin.cluster": "c", "origin.time": NOW - 20.0, "origin.sequence": 5}
CASES = [
    ({}, 0),
    ({"time": NOW - 90, "edge.time": NOW - 30.5}, 90),
    ({"time": "noon", "edge.time": NOW - 30.5, "edge.time_error": 2.0}, 30.5),
    ({"time": NOW + 86_400, "edge.time": NOW - 30}, 30),
    ({"time": 86_400_000, "edge.time": NOW - 30}, 30),
    ({"time": -1.0}, 0),
    ({"time_offset": -5, "edge.time": NOW - 30.5}, 35.5),
    ({"time_offset": -1e300}, 0),
    (LINKED, 20),
    (LINKED | {"edge.time": NOW - 30.5}, 30.5),
    ({"origin.time": NOW - 20.0}, 0),
    *(({"edge.time": wrong}, 0) for wrong in (NOW + 5, 12.0, "1699999000", True, math.nan, math.inf)),
]
"""Attributes, and how many seconds before its arrival the reading was taken."""


@pytest.mark.parametrize(("attributes", "age_s"), CASES)
def test_sinks_and_the_map_agree(attributes, age_s):
    (reading,) = readings_of(attributes | {"temp": 1}, ReadingColumns(), NOW)
    assert reading.time_s == time_of(notification(time_us=NOW * 10**6, **attributes)) == NOW - age_s
