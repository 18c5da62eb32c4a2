"""The prefix and the stamp, and the outbox's settings."""

import itertools

import pytest

from cluster.config import settings_from
from cluster.errors import ConfigError
from cluster.language import normal_matches, parse
from cluster.uplink.forms import Route, gateway_stamp
from cluster.uplink.reading import NoPrivacyRules, Reading
from cluster.uplink.settings import OutboxSettings

ROUTE = Route("house/", stamp=gateway_stamp)


@pytest.mark.parametrize(
    ("interest", "local"),
    [
        ('topic == "house/a" and t > 1', 'topic == "a" and t > 1'),
        ('topic in ("house/a", "barn/a", 5)', 'topic in ("a", 5)'),
        ('topic starts_with "house/a"', 'topic starts_with "a"'),
        ('topic starts_with "hou" and t > 1', "t > 1"),
        ('topic starts_with "barn" or topic == "a"', None),
        ('topic != "a" and topic like "h%a"', "true"),
        ('edge.publisher == "p" and edge.time > 0 and t > 1', "t > 1"),
    ],
)
def test_the_local_filter_matches_whatever_will_be_wanted_upstream(interest, local):
    before = ROUTE.before_route(parse(interest).normal_form)
    for topic, t in itertools.product(("a", "ab", "b", "house/a", 5), (1, 2)):
        raw = {"topic": topic, "t": t}
        sent = ROUTE.outgoing(Reading(dict(raw), publisher="p", time_us=10**6), NoPrivacyRules(), 10**6).reading
        is_local = before is not None and normal_matches(before, raw)
        assert is_local == (local is not None and parse(local).matches(raw))
        assert is_local or not parse(interest).matches(sent.attributes)


@pytest.mark.parametrize(("size", "expected"), [("1GB", 10**9), ("1.5 MiB", 3 << 19), ("2k", 2000), (4096, 4096)])
def test_sizes_have_units(size, expected):
    assert OutboxSettings(bytes=size).limit_bytes == expected


@pytest.mark.parametrize(
    ("section", "message"),
    [({"bytes": "big"}, "is not a size"), ({"bytes": 500}, "add a unit"), ({"age": "soon"}, "is not a duration")],
)
def test_an_unusable_limit_is_explained(section, message):
    with pytest.raises(ConfigError, match=message):
        settings_from(section, OutboxSettings, "edge.yaml")
