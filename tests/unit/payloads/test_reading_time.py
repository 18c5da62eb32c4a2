"""The single definition of the time at which a reading was taken."""

from __future__ import annotations

import pytest

from actors.sinks.messages import time_of
from cluster.readings.reading import ReadingColumns, readings_of
from tests.support.inputs.publications import CASES, NOW
from tests.support.sinks import notification


@pytest.mark.parametrize(("attributes", "age_s"), CASES)
def test_sinks_and_the_map_agree(attributes, age_s):
    (reading,) = readings_of(attributes | {"temp": 1}, ReadingColumns(), NOW)
    assert reading.time_s == time_of(notification(time_us=NOW * 10**6, **attributes)) == NOW - age_s
