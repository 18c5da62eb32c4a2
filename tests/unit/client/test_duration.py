"""Parsing of human-readable durations."""

import math
from datetime import timedelta
from pathlib import Path

import pytest

from cluster.client import connect
from cluster.errors import ConfigError
from cluster.helpers.duration import Duration, seconds_of
from cluster.helpers.units import SECONDS
from cluster.language.replay_clauses import time_us
from cluster.rules.parser import parse_rule
from cluster.users.document import users_from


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
        ("1:30", 90),
        ("2:00:01.5", 7201.5),
        (" 2d ", 172_800),
        ("inf", math.inf),
        (timedelta(minutes=2), 120),
    ],
)
def test_seconds(duration: Duration, seconds: float) -> None:
    assert seconds_of(duration, "expires") == seconds


@pytest.mark.parametrize("text", ["", "soon", "1x", "1h x", "h", "nan", "5 m m", "1,5h", "1:60", "1:30m"])
def test_what_is_no_duration_is_named(text: str) -> None:
    with pytest.raises(ValueError, match=r"expires: .* is not a duration, such as"):
        seconds_of(text, "expires")


@pytest.mark.parametrize("text", ["5400s", "90m", "90min", "1.5h", "1h30m", "1h 30m", "1:30:00"])
def test_settings_roles_and_clauses_take_the_same_forms(text: str) -> None:
    assert SECONDS.read(text) == 5400
    users = f"roles: {{r: {{past: {text}}}}}\nusers: {{a: {{role: r, certificate: a}}}}"
    assert seconds_of(users_from(users.encode(), "users.yaml", Path()).roles["r"].past, "past") == 5400
    if ":" in text:
        with pytest.raises(ValueError, match="is not 'now', a duration such as 24h, or a time"):
            time_us(text, 0)
    else:
        assert time_us(text, 0) == -5400 * 10**6
        assert parse_rule(f"silent {text} per k") == parse_rule("silent 5400 per k")


def test_a_session_takes_them() -> None:
    connect("localhost:1", client_id="a", durable=True, expires="1h", connect_timeout_s="2s")
    with pytest.raises(ConfigError, match="expires: 'soon' is not a duration"):
        connect(client_id="a", durable=True, expires="soon")
    with pytest.raises(ConfigError, match="expires is 0, it must be from 1"):
        connect(client_id="a", durable=True, expires="0s")
