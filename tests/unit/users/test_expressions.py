"""Expressions in the filters of roles, and in the subscriptions of restricted users."""

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.msgpack import encode

from cluster.errors import ConfigError, FilterError, NotPermittedError
from cluster.interest.cards import is_covered
from cluster.language import DEFAULT_LIMITS, normal_matches, parse
from cluster.testing import LocalCluster
from cluster.users.document import Role, users_from
from cluster.users.permission import Permission
from cluster.users.template import form_of
from cluster.wire.content import Content, content_attributes
from cluster.wire.results import PER_ATTRIBUTE, per_text
from tests.support.conversation import simulated
from tests.unit.users.support import permission


@pytest.mark.parametrize("test", ['== "{user.x}"', 'in ("{user.x}", 1)', 'like "{user.x}"'])
@pytest.mark.parametrize("value", ["ana", 'a" or exists n or n == "%', "$x"])
def test_a_placeholder_inside_any_stays_text(test, value):
    form = form_of(Permission("u", "r", Role(receive=f"any(owners) {test}"), attributes={"x": value}).receives)
    assert [normal_matches(form, {"owners.1": one, "n": 1}) for one in (value, "{user.x}", "b")] == [True, False, False]


@pytest.mark.parametrize("text", ['not any(a) == "{user.y}"', 'all(a) != "{client}"', 'lower(a) != "{user.x}"'])
def test_a_placeholder_without_a_fitting_value_grants_nothing(text):
    assert Permission("u", "r", Role(receive=text), "a/b", {"x": 5}).receives == "none"


@pytest.mark.parametrize(
    ("role", "reason"),
    [
        ({"publish": "all(cells) > 3"}, r"publish.*cannot be enforced.*cells\.\*"),
        ({"receive": 'lower(a) != lower("{user}")'}, "cannot be used in lower"),
        ({"receive": 'any(a) between "a" and "{user}"'}, "cannot be used in between"),
    ],
)
def test_what_cannot_be_enforced_is_refused(role, reason):
    with pytest.raises(ConfigError, match=reason):
        users_from(json.dumps({"roles": {"r": role}}).encode(), "users.yaml", Path())


@pytest.mark.parametrize("text", ['lower(ngsi.change) contains "a"', "a < ngsi.user", "any(a) < ngsi.notify"])
def test_an_expression_cannot_read_an_internal_attribute(text):
    with pytest.raises(FilterError, match="internal to the NGSI server"):
        permission(receive="a > 1").joined(parse(text).tree, DEFAULT_LIMITS)


@pytest.mark.parametrize("other", [b"9", b"[9]", b'"9"'])
def test_a_publish_filter_applies_to_each_value_in_the_payload(other):
    def publish(payload):
        values = content_attributes(Content(payload=payload), 1000) | {"topic": "t", "a": 1, "b": 2}
        return permission(publish="a < b").published(encode(values), is_mqtt=True)

    assert publish(b'{"a": 1, "b": 2}')
    with pytest.raises(NotPermittedError, match="other values for a"):
        publish(b'{"a": %b, "a": 1, "b": 2}' % other)


def test_an_expression_on_the_topic_protects_the_retained_messages_of_others():
    own = permission(publish='lower(topic) starts_with "{user}/"')
    assert [own.replacing_key(key, is_mqtt=False) for key in ("PZA/1", "eva/1")] == ["PZA/1", "#pza/eva/1"]


def test_results_are_granted_only_by_a_key_that_determines_the_expression():
    def grants(text, *per):
        result = {"a": 2, "b": 1, "c.0": 1, PER_ATTRIBUTE: per_text(*per)}
        return normal_matches(permission(receive=text).results.form, result)

    assert [grants("a > b", "a", "b"), grants("a > b", "a"), grants("any(c) > 0", "c.*")] == [True, False, False]


def test_a_source_is_listed_only_if_the_expression_holds_for_all_its_readings():
    permitted = form_of('(lower(site) == "lab") is not true')
    announced = ('site == "Yard"', 'site == "Lab"', "site is string")
    assert [is_covered(form_of(one), permitted) for one in announced] == [True, False, False]


@simulated
async def test_retained_messages_are_searched_within_the_permission():
    roles = {"owner": {"receive": 'any(owners) == "{user}"'}, "all": {"publish": "all"}}
    users = {"roles": roles, "users": {"ana": {"role": "owner"}, "o": {"role": "all"}}}
    async with LocalCluster(users=users) as cluster, cluster.connect(user="o") as o, cluster.connect(user="ana") as ana:
        for n in range(100):
            await o.publish({"n": n, "limit": 95, "owners.0": "ana" if n % 2 else "eva"}, valid_for=600)
        for _ in range(3):  # the first search starts indexes, which the later ones use
            stream = await ana.subscribe("n > limit", initial="valid")
            assert [(await anext(stream)).attributes["n"] for _ in range(2)] == [97, 99]
            await asyncio.sleep(1)
