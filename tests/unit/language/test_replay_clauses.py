"""The `since` clause of a subscription, as text and as keywords."""

from datetime import UTC, datetime, timedelta

import pytest

from cluster.client.filters import filter_text, has_rule
from cluster.errors import FilterError
from cluster.language.replay_clauses import Past, split_past, time_us
from cluster.rules.subscription import read_subscription


@pytest.mark.parametrize(
    ("text", "past"),
    [
        ("a > 1 since 24h", Past("24h")),
        ("* SINCE 1h 30m before now partial", Past("5400s", "now", is_partial=True)),
        (
            "a > 1 since 2025-06-01 before '2025-06-01 12:00+02:00'",
            Past("2025-06-01T00:00:00Z", "2025-06-01T10:00:00Z"),
        ),
        ("a > 1 warm 7d then when a > 2 per b", Past("7d", is_warm=True)),
        ("a > 1 then when a > 2 lasting 5m per since warm 7d", Past("7d", is_warm=True)),
        ('since > 1 and warm == \'since 24h\' and `since 1h` == "a\\" since 2h"', None),
        ("condition == 'warm'", None),
    ],
)
def test_the_clause_is_found_outside_quotes_only(text, past):
    rest, found = split_past(text)
    assert found == past
    assert split_past(rest) == (rest, None)
    assert (read_subscription(text)[1] is not None) == has_rule(text) == ("then" in text)


@pytest.mark.parametrize(
    ("keywords", "text"),
    [
        ({"since": "24h"}, "a > 1 since 24h"),
        ({"since": 90, "before": timedelta(seconds=0.5)}, "a > 1 since 90s before 0.5s"),
        ({"since": 0}, "a > 1 since 0s"),
        ({"since": datetime(2025, 6, 1, 8, tzinfo=UTC), "partial": True}, "a > 1 since 2025-06-01T08:00:00Z partial"),
        ({"warm": "1d", "silent": "1m", "per": "b"}, "a > 1 then silent 1m per b warm 1d"),
        ({"since": None, "partial": False}, "a > 1"),
    ],
)
def test_keywords_become_the_clause(keywords, text):
    assert filter_text("a > 1", keywords) == text


@pytest.mark.parametrize(
    ("filter", "keywords", "reason"),
    [
        ("a > 1", {"since": "yesterday"}, "is not 'now', a duration"),
        ("a > 1", {"since": ""}, "is not 'now', a duration"),
        ("a > 1", {"since": 1_750_000_000_000}, "write a point in time"),
        ("a > 1", {"since": -1}, "a duration is from 0"),
        ("a > 1", {"before": "now"}, "needs 'since' or 'warm'"),
        ("a > 1", {"since": "1h", "warm": "1h"}, "not both"),
        ("a > 1 since 2h", {"since": "1h"}, "has 'since 2h' already"),
        ("a > 1 since 2025-13-01", {"lifetime": "1h"}, "is not 'now', a duration"),
        ("a > 1 since 2h since 3h", {"lifetime": "1h"}, "not several"),
    ],
)
def test_mistakes_are_named(filter, keywords, reason):
    with pytest.raises(FilterError, match=reason):
        filter_text(filter, keywords)


def test_a_duration_counts_back_from_now():
    assert time_us("1m", 100_000_000) == 40_000_000
    assert time_us("1970-01-01T00:00:01Z", 100_000_000) == 1_000_000
