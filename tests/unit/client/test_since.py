"""The values that the keyword `since` accepts."""

from datetime import date, datetime, timedelta

import pytest

from cluster.client.filters import filter_text
from cluster.errors import FilterError


@pytest.mark.parametrize(
    ("value", "same"),
    [
        (1748779200.000123, "2025-06-01T12:00:00.000123Z"),
        ("1748779200", "2025-06-01T12:00Z"),
        (date(2025, 6, 1), datetime(2025, 6, 1).astimezone()),
        (315_360_000, "315360000s"),
    ],
)
def test_a_time_has_several_forms(value, same):
    assert filter_text("true", {"since": value}) == filter_text("true", {"since": same})


@pytest.mark.parametrize("value", [[1], 1748779200000, timedelta(days=20_000), -1])
def test_other_values_are_refused(value):
    with pytest.raises(FilterError, match=r"^since: "):
        filter_text("true", {"since": value})


def test_the_known_keywords_include_it():
    with pytest.raises(FilterError, match=r"known are .*since"):
        filter_text("true", {"sinse": "1h"})
