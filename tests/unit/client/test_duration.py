"""Parsing of human-readable durations."""

import math
from datetime import timedelta

import pytest

from cluster.client import connect
from cluster.errors import ConfigError
from cluster.helpers.duration import Duration, seconds_of


@pytest.mark.parametrize(
    ("duration", "seconds"),
    [
        (90, 90),
        (0.5, 0.5),
        ("90", 90),
        ("1h", 3600),
        ("1h 30m", 5400),
        ("1.5min", 90),
        ("250ms", 0.25),
        (" 2d ", 172_800),
        ("inf", math.inf),
        (timedelta(minutes=2), 120),
    ],
)
def test_seconds(duration: Duration, seconds: float) -> None:
    assert seconds_of(duration, "expires") == seconds


@pytest.mark.parametrize("text", ["", "soon", "1x", "1h x", "h", "nan", "5 m m", "1,5h"])
def test_what_is_no_duration_is_named(text: str) -> None:
    with pytest.raises(ValueError, match=r"expires: .* is not a duration, such as"):
        seconds_of(text, "expires")


def test_a_session_takes_them() -> None:
    connect("localhost:1", client_id="a", durable=True, expires="1h", connect_timeout_s="2s")
    with pytest.raises(ConfigError, match="expires: 'soon' is not a duration"):
        connect(client_id="a", durable=True, expires="soon")
    with pytest.raises(ConfigError, match="expires is 0, it must be from 1"):
        connect(client_id="a", durable=True, expires="0s")
