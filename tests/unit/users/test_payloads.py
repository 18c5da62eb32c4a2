"""Tests that a publisher's role constrains the payload, user properties and retained topic that subscribers get."""

import json
from contextlib import asynccontextmanager
from math import inf

import msgspec
import pytest

from cluster.config import Config, MqttSettings
from cluster.config.listeners import MqttPayload
from cluster.errors import NotPermittedError, RejectedError
from cluster.mqtt.packets import Properties, PubackPacket, PublishPacket, Will
from cluster.mqtt.payloads import PayloadReader, PayloadRule
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from cluster.wire.content import Content, content_attributes, take_content
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.unit.users.support import permission

RULES = (PayloadRule("up/#", "a.b"), PayloadRule("of/{station}"), PayloadRule("one/{name}", value="{name}"))
STATION = {"set": {"station": "{user}"}, "publish": "all"}
AIR = {"publish": 'missing kind or kind in ("air", "wind")'}


def sent(role, payload, topic="t", properties=()):
    """Return the attributes and content that subscribers receive when user `pza` publishes this message."""
    reader = PayloadReader(RULES)
    carried = content_attributes(Content(payload=payload, qos=1, retain=True, user_property=properties), 65_536)
    packed = msgspec.msgpack.encode(carried | reader.attributes(topic, payload, len(carried)))
    attributes = msgspec.msgpack.decode(permission(**role).published(packed, reader, is_mqtt=True))
    assert len(attributes) <= 256
    content = take_content(attributes)
    assert (content.qos, content.retain) == (1, True)
    return attributes, content


@pytest.mark.parametrize(
    ("topic", "payload", "expected"),
    [
        ("t", b'{ "station":  "pza" }', b'{ "station":  "pza" }'),
        ("t", b"{ }\n", b'{ "station":"pza"}'),
        ("t", b'{"n": 1.50, "n": 1e2}', b'{"n": 1.50, "n": 1e2,"station":"pza"}'),
        ("t", b'{"station":"x","w":{"station": 1.0},"l":[1]}', b'{"station":"pza","w":{"station": 1.0},"l":[1]}'),
        ("t", b'{"station":["x"]}', b'{"station":"pza"}'),
        ("t", b'{"station":{"name":"x"}}', b'{"station":"pza"}'),
        ("t", b'{"station":"x","station":"pza"}', b'{"station":"pza"}'),
        ("t", b'{"st\\u0061tion":"x","station":"pza"}', b'{"station":"pza"}'),
        ("up/1", b'{"station":"x","a":{"b":{"n":1}}}', b'{"station":"pza","a":{"b":{"n":1,"station":"pza"}}}'),
        ("up/1", b'{"a":{"station":"x","b":1}}', b'{"a":{"station":"pza","b":1},"station":"pza"}'),
        ("up/1", b'{"a":{"b":{"station":"x"}},"a":2}', b'{"a":2,"station":"pza"}'),
    ],
)
def test_set_is_written_into_an_object_that_keeps_its_shape(topic, payload, expected):
    attributes, content = sent(STATION, payload, topic, (("station", "x"), ("unit", "ppm")))
    assert (content.payload, content.user_property) == (expected, (("unit", "ppm"),))
    assert attributes == PayloadReader(RULES).attributes(topic, expected) | {"station": "pza"}


def test_a_name_with_dots_is_replaced_in_each_spelling():
    role = {"set": {"site.id": 1}, "publish": "all"}
    assert sent(role, b'{"site":{"id":true,"n":2},"site.id":3}')[1].payload == b'{"site":{"id":1,"n":2},"site.id":1}'
    assert sent(role, b'{"site":{"id":1}}')[1].payload == b'{"site":{"id":1}}'
    assert sent(role, b'{"site":5}')[1].payload == b'{"site":5,"site.id":1}'


def test_the_root_of_the_topic_that_the_role_sets_counts_too():
    role = {"set": {"station": "{user}", "topic": "up/{user}"}, "publish": "all"}
    attributes, content = sent(role, b'{"a":{"b":{"station":"x"}}}')
    assert (attributes["topic"], content.payload) == ("up/pza", b'{"a":{"b":{"station":"pza"}},"station":"pza"}')


@pytest.mark.parametrize(
    "payload", [b"", b"21.7", b"ON", b"[1, 2]", b"{\xff\x00", b'{"t": NaN}', b'{"station":"pza"}\0', b"[INFO] station"]
)
def test_other_payloads_stay_and_carry_set_as_user_properties(payload):
    role = {"set": {"station": "{user}", "floor": 3, "note": "a\nb", "topic": "air/{user}"}, "publish": "all"}
    _, content = sent(role, payload, properties=(("unit", "ppm"), ("station", "x"), ("floor", "4")))
    assert content.payload == payload
    assert content.user_property == (("station", "pza"), ("floor", "3"), ("note", "a\\nb"), ("unit", "ppm"))


@pytest.mark.parametrize(
    ("topic", "payload"),
    [
        ("t", b'{"station":"x","t":NaN}'),
        ("t", b'\xef\xbb\xbf{"station":"x"}'),
        ("t", '{"station":"x"}'.encode("utf-16")),
        ("t", b'{"station":"x",}'),
        ("t", b'{"st\\u0061tion":"x",}'),
        ("t", b'{"n":1}\n{"station":"x"}'),
        ("t", b'{"station":"x","n":' + b"[" * 200_000),
        ("t", b'[{"station":"pza"},{"station":"x"}]'),
        ("of/x", b"{}"),
        ("one/station", b"x"),
    ],
    ids=range(10),
)
def test_what_names_another_station_and_cannot_be_rewritten_is_refused(topic, payload):
    with pytest.raises(NotPermittedError, match=r"^permission: .*station"):
        sent(STATION, payload, topic)


@pytest.mark.parametrize(
    ("topic", "payload", "properties"),
    [
        ("t", b'{"kind":"noise","kind":"air"}', ()),
        ("t", b'{"kind":["noise"]}', ()),
        ("t", b'{"kind":"noise","kind":"air","t":NaN}', ()),
        ("t", json.dumps({f"a{n}": n for n in range(300)} | {"kind": "noise"}).encode(), ()),
        ("t", b'{"kind":"air"}', (("kind", "noise"),)),
        ("up/1", b'{"kind":"noise","a":{"b":{"kind":"air"}}}', ()),
    ],
    ids=range(6),
)
def test_the_filter_holds_for_each_way_to_read_a_message(topic, payload, properties):
    with pytest.raises(NotPermittedError, match="has other values for kind"):
        sent(AIR, payload, topic, properties)
    allowed = payload.replace(b'["noise"]', b'"air"').replace(b"noise", b"wind")
    _, content = sent(AIR, allowed, topic, (("kind", "wind"),))
    assert (content.payload, content.user_property) == (allowed, (("kind", "wind"),)), "without set nothing changes"


def users(role):
    secrets = [str(stored_secret("made"))]
    named = {name: {"role": role, "secrets": secrets} for name, role in (("a", "r"), ("b", "r"), ("boss", "all"))}
    return {"roles": {"r": role, "all": {"publish": "all", "receive": "all"}}, "users": named}


@asynccontextmanager
async def cluster(role):
    """Yield a cluster whose users `a` and `b` have this role, and a function that connects an MQTT client."""
    config = Config(mqtt=MqttSettings(payloads=[MqttPayload("up/#", "a")]))
    async with LocalCluster(users=users(role), config=config) as local:
        port = await local.listen_mqtt()

        async def device(user, **login):
            return await Device().connect(port, f"{len(Device.opened)}", username=user, password=b"made", **login)

        try:
            yield local, device
        finally:
            await Device.close_all()


async def retain(device, topic, payload):
    device.send(PublishPacket(topic, payload, 1, True, packet_id=1))
    return (await device.get(PubackPacket)).reason


async def retained(local):
    """Return the topic and `value` attribute of every retained publication."""
    async with local.connect("boss/look", user="boss") as boss:
        found, subscription = [], await boss.subscribe("exists topic", initial="valid")
        await boss.publish({"topic": "end"})
        while (one := await anext(subscription)).initial:
            found.append((one.attributes["topic"], one.attributes["value"]))
        return sorted(found)


@conversation
async def test_subscribers_get_the_bound_payload_of_messages_and_wills():
    async with cluster(STATION) as (_, device):
        forged = Properties(user_property=(("station", "b"),))
        boss, sensor = await device("boss"), await device("a", will=Will("w", b"off", properties=forged))
        await boss.subscribe("#")
        many = {f"a{n}": n for n in range(300)}
        sensor.send(PublishPacket("up/1", b'{"a":{"station":["b"]}}'), PublishPacket("t", json.dumps(many).encode()))
        assert await boss.message() == ("up/1", b'{"a":{"station":"a"},"station":"a"}')
        assert json.loads((await boss.message())[1]) == many | {"station": "a"}
        sensor.drop()
        will = await boss.get(PublishPacket)
        assert (will.payload, will.properties.user_property) == (b"off", (("station", "a"),))


@pytest.mark.parametrize("role", [STATION, AIR])
@conversation
async def test_a_restricted_program_cannot_bring_a_payload_of_its_own(role):
    async with cluster(role) as (local, _), local.connect("a", user="a") as client:
        with pytest.raises(RejectedError, match="null character"):
            await client.publish({"\0content": '1@{"kind":"noise","station":"b"}', "kind": "air"})


@conversation
async def test_a_restricted_programs_payload_decides_its_attributes():
    async with cluster(AIR) as (local, _), local.connect("a", user="a") as client:
        await client.publish({"\0content": '1@{"kind":"air"}', "topic": "t"})
        with pytest.raises(RejectedError, match="publishes only"):
            await client.publish({"\0content": '1@{"kind":"noise"}', "kind": "air", "topic": "t"})


@conversation
async def test_a_publisher_cannot_forge_the_facts_of_a_rule():
    async with cluster(AIR) as (_, device):
        boss, sensor = await device("boss"), await device("a")
        await boss.subscribe("t?* then only value != told(value) per topic")
        sensor.send(PublishPacket("t", b"1", properties=Properties(user_property=(("$per", "x"), ("$rank", "1")))))
        facts = dict((await boss.get(PublishPacket)).properties.user_property)
        assert (facts["$per"], "$rank" in facts) == ("t", False)


@conversation
async def test_a_key_does_not_take_a_topic_that_its_user_may_not_publish():
    role = {"publish": 'topic starts_with "dev/{user}/"'}
    async with cluster(role) as (local, device), local.connect("a", user="a") as client:
        for value, key in enumerate(("dev/b/state", "second", "second", "dev/a/x")):
            await client.publish({"topic": "dev/a/x", "value": value}, valid_for=inf, key=key)
        assert await retain(await device("b"), "dev/b/state", b"7") == 0
        assert await retain(await device("a"), "dev/a/x", b"4") == 0
        assert await retained(local) == [("dev/a/x", 0), ("dev/a/x", 2), ("dev/a/x", 4), ("dev/b/state", 7)]
        await client.unpublish(key="dev/b/state")
        await client.unpublish(key="second")
        assert await retained(local) == [("dev/a/x", 4), ("dev/b/state", 7)]


@conversation
async def test_the_key_is_the_topic_that_the_role_sets():
    async with cluster({"publish": "all", "set": {"topic": "dev/{user}"}}) as (local, device):
        a, b = await device("a"), await device("b")
        assert [await retain(*one) for one in ((a, "state", b"1"), (b, "state", b"2"), (a, "other", b"3"))] == [0] * 3
        assert await retained(local) == [("dev/a", 3), ("dev/b", 2)]
        assert await retain(await device("boss"), "dev/a", b"") == 0
        assert await retained(local) == [("dev/b", 2)]
        assert await retain(b, "state", b"") == 0
        assert await retained(local) == []


@conversation
async def test_a_device_replaces_its_own_retained_message_after_its_role_has_changed():
    async with cluster(AIR) as (local, device):
        a, b = await device("a"), await device("b")
        assert [await retain(a, "one", b"1"), await retain(a, "two", b"2")] == [0, 0]
        await local.change_users(users(STATION))
        assert await retain(b, "one", b"3") == Reason.QUOTA_EXCEEDED
        assert [await retain(a, "one", b"4"), await retain(a, "two", b"")] == [0, 0]
        assert await retained(local) == [("one", 4)]


@pytest.mark.parametrize(
    ("rule", "payload"),
    [
        ({"attributes": {"lat": "p", "lon": "p"}}, b'{"p": "%d.5,24.5"}'),
        ({"attributes": {"lat": "p", "lon": "p"}}, b'{"p": {"type": "Point", "coordinates": [24.5, %d.5]}}'),
        ({"attributes": {"lat": "lat", "lon": "lon"}, "units_per_degree": 100}, b'{"lat": %d50, "lon": 2450}'),
    ],
)
def test_a_role_tests_a_position_as_its_payload_rule_reads_it(rule, payload):
    reader, role = PayloadReader((PayloadRule("t", **rule),)), permission(publish="within(lat, lon, 60, 24, 61, 25)")

    def publish(body):
        carried = content_attributes(Content(payload=body), 65_536)
        role.published(msgspec.msgpack.encode(carried | reader.attributes("t", body)), reader, is_mqtt=True)

    publish(payload % 60)
    for refused in (payload % 50, (payload % 50)[:-1] + b"," + (payload % 60)[1:]):  # the second has its keys twice
        with pytest.raises(NotPermittedError):
            publish(refused)
