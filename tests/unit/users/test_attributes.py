"""User attributes: the placeholder `{user.NAME}` in roles."""

from pathlib import Path

import pytest
from msgspec.msgpack import decode, encode

from cluster.errors import ConfigError, NotPermittedError
from cluster.testing import LocalCluster
from cluster.testing.users import local_users
from cluster.users.document import Role, users_from
from cluster.users.permission import Permission, attribute_warnings
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest


def document(attributes: str, role: str = "{}"):
    text = f"roles: {{r: {role}}}\nusers:\n  ana: {{role: r, certificate: c, attributes: {attributes}}}\n"
    return users_from(text.encode(), "u.yaml", Path())


@pytest.mark.parametrize(
    ("receive", "attributes", "admitted", "refused"),
    [
        ('x == "{user.a}"', {"a": 3}, 3, "3"),
        ('x < "{user.a}"', {"a": 2.5}, 2, 3),
        ('x in ("all", "{user.a}")', {"a": 3}, 3, 4),
        ('x starts_with "{user.a}/{user}"', {"a": 3}, "3/ana/1", "33/ana"),
        ('x like "{user.a}%"', {"a": "a%"}, "a%b", "ab"),
        ('x == "{user.a}"', {"a": '" or true or x == "{user}'}, '" or true or x == "{user}', "ana"),
        ('x == "{{}user.a}"', {"a": "b"}, "{user.a}", "b"),
        ('x == 1 or x == "{user.a}"', {}, 1, "{user.a}"),
        ('x == "own" or x != "{user.a}"', {}, "own", "other"),
        ('x == "own" or not (x == "{user.a}")', {}, "own", "other"),
    ],
)
def test_an_attribute_is_a_plain_value_and_a_missing_one_grants_nothing(receive, attributes, admitted, refused):
    permission = Permission("ana", "r", Role(receive=receive), attributes=attributes)
    assert permission.admits(encode({"x": admitted}))
    assert not permission.admits(encode({"x": refused}))


def test_a_user_without_the_attribute_that_the_role_sets_publishes_nothing():
    role, reading = Role(publish="all", set={"depot": "{user.depot}"}), encode({"depot": 9})
    assert decode(Permission("t", "r", role, attributes={"depot": 3}).published(reading)) == {"depot": 3}
    with pytest.raises(NotPermittedError):
        Permission("t", "r", role).published(reading)
    (warning,) = attribute_warnings(document("{a: 1}", '{set: {depot: "{user.depot}"}}'))
    assert "{user.depot}, which grants nothing to the users without that attribute: ana" in warning


def test_values_are_read_as_they_are_written():
    found = document('{a: no, b: 007, c: 12:30, d: 3, e: "3", f: -1.5, g: 1.10, h: 2026-01-01}').users["ana"].attributes
    assert list(found.values()) == ["no", "007", "12:30", 3, "3", -1.5, "1.10", "2026-01-01"]
    for wrong in ('{a: ""}', "{a: }", "{a: [1]}", '{"a b": 1}'):
        with pytest.raises(ConfigError, match=r"u.yaml:3: users.ana.attributes.a"):
            document(wrong)


def test_a_role_that_gets_the_alarms_of_all_customers_is_refused():
    own = 'customer == "{user.customer}"'

    def load(receive):
        return local_users({"roles": {"r": {"receive": receive}}, "users": {"ana": {"role": "r"}}})

    with pytest.raises(ConfigError, match='receive: it would grant all results of "warm"'):
        load(f'{own} or condition == "warm"')
    assert load(f'{own} or condition starts_with "{{user.customer}}/"').roles


@simulated
async def test_a_changed_attribute_applies_to_open_subscriptions_and_to_conditions():
    def users(customer):
        roles = {"boss": {"publish": "all"}, "own": {"receive": 'customer == "{user.customer}"', "define": "own"}}
        ana = {"role": "own", "attributes": {"customer": customer}}
        return {"roles": roles, "users": {"boss": {"role": "boss"}, "ana": ana}}

    async with (
        LocalCluster(users=users("acme")) as cluster,
        cluster.connect("boss", user="boss") as boss,
        cluster.connect("ana", user="ana") as ana,
    ):
        await ana.define("ana/warm", "t is number then when t > 8 per truck")
        readings = await ana.subscribe("t is number and missing condition")
        alarms = await ana.subscribe("condition == 'ana/warm' and what == 'entered'")
        for number, customer in enumerate(("acme", "globex")):
            await cluster.change_users(users(customer))
            await boss.publish_many(
                [{"customer": one, "truck": f"{one}{number}", "t": 9} for one in ("acme", "globex")]
            )
            for stream in (readings, alarms):
                assert [one.attributes["truck"] for one in await rest(stream)] == [f"{customer}{number}"]
