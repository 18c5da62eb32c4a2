"""Tests that each message reaches one authorised member of a shared subscription, across connection points."""

import json

import pytest

from cluster.mqtt.packets import DisconnectPacket, Properties, PubackPacket, PublishPacket, TopicRequest
from cluster.mqtt.reasons import Reason
from cluster.users.secrets import stored_secret
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.support.rules.conditions import HIGH
from tests.unit.mqtt.kept_sessions_support import HOUR


async def member(port, name, *topics, version=5, where="", **login):
    device = await Device(version).connect(port, name, **login)
    properties = Properties(user_property=(("$where", where),) if where else ())
    assert set(await device.subscribe(*(TopicRequest(one, 0) for one in topics), properties=properties)) == {0}
    await device.subscribe(TopicRequest("end", 0))
    return device


async def shares(port, devices, count=100, **login):
    """Publish `count` numbered messages and return the numbers that each device received."""
    sensor = await Device().connect(port, "sensor", **login)
    sensor.send(*(PublishPacket(f"air/u{n % 2}", b"%d" % n) for n in range(count)), PublishPacket("end", b""))
    found = [[] for _ in devices]
    for device, own in zip(devices, found, strict=True):
        while (message := await device.message())[0] != "end":
            own.append(int(message[1]))
    return found


@pytest.mark.full
def test_each_group_gets_each_message_once():
    async def body(cluster, one, other):
        devices = [
            await member(one, "a", "$share/work/air/#"),
            await member(other, "b", "$share/work/air/#", version=4),
            await member(other, "c", "$share/work/where/value > 97/air/#"),
            await member(one, "d", "$share/archive/air/#", "air/+"),
        ]
        for sizes in ({"matchers": 3}, {"exit_points": 2, "matchers": 1}):
            await cluster.admin.scale(**sizes)
            a, b, filtered, twice = await shares(one, devices)
            assert sorted(a + b) == list(range(100))
            assert min(len(a), len(b)) > 15  # seven standard deviations
            assert a == sorted(a)
            assert filtered == [98, 99]
            assert twice == sorted([*range(100)] * 2)

    in_cluster(body)


@pytest.mark.parametrize("group", ["work per value", "work per topic, value"])
def test_a_group_with_a_key_gives_each_key_to_one_member(group):
    async def body(_, one, other):
        ports = {"a": one, "b": other, "c": other}
        devices = [await member(port, name, f"$share/{group}/air/#") for name, port in ports.items()]
        first = await shares(one, devices)
        assert sorted(number for own in first for number in own) == list(range(100))
        assert min(map(len, first)) > 15
        assert await shares(other, devices) == first, "whoever publishes the key"
        leaver = devices.pop()
        leaver.send(DisconnectPacket())
        await leaver.ended()
        assert all(set(now) > set(own) for now, own in zip(await shares(one, devices), first, strict=False))

    in_cluster(body)


@pytest.mark.parametrize("group", ["work per absent", "one per (("])
def test_messages_without_the_key_are_shared_as_usual(group):
    async def body(_, one, other):
        a, b = await shares(one, [await member(one, name, f"$share/{group}/air/#") for name in "ab"])
        assert sorted(a + b) == list(range(100))
        assert min(len(a), len(b)) > 15

    in_cluster(body)


def test_a_member_is_chosen_among_those_whose_filter_matches():
    async def body(_, one, other):
        low = await member(one, "low", "$share/g/air/#", where="value < 50")
        high = await member(other, "high", "$share/g/air/#", where="value >= 50")
        assert await shares(one, [low, high]) == [list(range(50)), list(range(50, 100))]

    in_cluster(body)


def test_permissions_hold_and_another_role_takes_nothing_away():
    roles = {
        "own": {"receive": 'topic == "air/{user}" or topic == "end"'},
        "all": {"publish": "all", "receive": "all"},
    }
    secrets = [str(stored_secret("geheim-4711"))]
    users = {name: {"role": "all" if name == "boss" else "own", "secrets": secrets} for name in ("u0", "u1", "boss")}

    async def body(_, one, other):
        devices = [await member(one, "x", "$share/g/air/#", username=name, password=b"geheim-4711") for name in users]
        found = await shares(other, devices, 20, username="boss", password=b"geheim-4711")
        assert found == [list(range(0, 20, 2)), list(range(1, 20, 2)), list(range(20))]

    in_cluster(body, users={"roles": roles, "users": users})


def test_a_member_that_is_away_gets_only_what_no_other_can_take():
    async def body(_, one, other):
        away = await member(one, "away", "$share/g/air/#", properties=HOUR)
        away.send(DisconnectPacket())
        await away.ended()
        present = await member(other, "present", "$share/g/air/#", where="value > 0")
        assert await shares(one, [present]) == [list(range(1, 100))]
        back = await Device().connect(other, "away", clean_start=False, properties=HOUR)
        assert [await back.message(), await back.message()] == [("air/u0", b"0"), ("end", b"")]
        assert all(len(share) > 15 for share in await shares(one, [present, back]))

    in_cluster(body)


def test_nothing_retained_and_no_rule():
    async def body(_, one, other):
        device = await Device().connect(one)
        assert device.answer.properties.shared_subscription_available is None
        device.send(PublishPacket("air/1", b"7", 1, retain=True, packet_id=1))
        await device.get(PubackPacket)
        assert await shares(one, [await member(other, "late", "$share/g/air/#")], 1) == [[0]]
        refused = await device.subscribe("$share/g/air/1?* then every 1m", "$share/g/$SYS/#")
        assert refused == (Reason.TOPIC_FILTER_INVALID,) * 2

    in_cluster(body)


@pytest.mark.parametrize("where", ["", "condition == 'other' or x > 0"])
def test_the_result_of_a_condition_goes_to_a_member_that_asks_for_it(where):
    async def body(cluster, one, other):
        await cluster.admin.define("high", HIGH)
        await member(one, "readings", "$share/g/#", where=where)
        alarms = await member(other, "alarms", "$share/g/#", where="condition == 'high'", properties=HOUR)
        sensor = await Device().connect(one, "sensor")
        sensor.send(*(PublishPacket("air/1", b'{"station": %d, "x": 9}' % number) for number in range(30)))
        for number in range(30):
            assert json.loads((await alarms.message())[1])["key"] == number

    in_cluster(body)


@pytest.mark.parametrize("granted", ["by name", "as its definer"])
def test_the_result_of_a_condition_goes_to_a_member_that_may_receive_it(granted):
    own = "condition starts_with '{user}/'" if granted == "by name" else "owner == '{user}'"
    roles = {
        "own": {"receive": f"exists topic or {own}", "define": "own"},
        "all": {"publish": "all", "receive": "all", "define": "all"},
    }
    secrets = [str(stored_secret("made"))]
    users = {name: {"role": "all" if name == "boss" else "own", "secrets": secrets} for name in ("ana", "bo", "boss")}

    async def body(cluster, one, other):
        definer = "boss" if granted == "by name" else "ana"
        async with cluster.connect(definer, user=definer) as client:
            await client.define("ana/high", HIGH)
        await member(one, "m", "$share/g/#?exists condition", username="bo", password=b"made")
        last = "where/exists condition and key == 30/#"
        ana = await member(other, "m", "$share/g/#?exists condition", last, username="ana", password=b"made")
        sensor = await Device().connect(one, "sensor", username="boss", password=b"made")
        sensor.send(*(PublishPacket("air/1", b'{"station": %d, "x": 9}' % number) for number in range(31)))
        keys = []
        while 30 not in keys:
            keys.append(json.loads((await ana.message())[1])["key"])
        assert keys == list(range(31))

    in_cluster(body, users={"roles": roles, "users": users})


@pytest.mark.full(after=1)
@pytest.mark.parametrize("receive", ["all", "topic != 'secret'"])
@pytest.mark.parametrize("session", ["clean", "kept", "stored without a name"])
def test_a_member_follows_its_user_to_another_role(session, receive, monkeypatch):
    secrets = [str(stored_secret("made"))]

    def users(role):
        return {
            "roles": {"a": {"publish": "all", "receive": "all"}, "b": {"receive": receive}},
            "users": {name: {"role": own, "secrets": secrets} for name, own in (("x", "a"), ("y", role), ("z", "b"))},
        }

    async def body(cluster, one, other):
        devices = [await member(one, "m", "$share/g/air/#", username=name, password=b"made") for name in "xz"]
        if session == "stored without a name":
            monkeypatch.setattr("cluster.connection_point.stored_policy.NAME_LENGTH", 0)
        kept = Properties() if session == "clean" else HOUR
        devices.append(await member(other, "m", "$share/g/air/#", username="y", password=b"made", properties=kept))
        x, z, y = await shares(one, devices, username="x", password=b"made")
        assert sorted(x + y) == z == list(range(100))
        await cluster.change_users(users("b"))
        x, z, y = await shares(one, devices, username="x", password=b"made")
        assert x == sorted(y + z) == list(range(100))
        assert y

    in_cluster(body, users=users("a"))
