"""Tests of message exchange between MQTT clients and SDK clients on a complete cluster."""

import asyncio
import json

import pytest

from cluster.config import ClientLimits, Config, Flow, Layers
from cluster.mqtt.packets import (
    DisconnectPacket,
    PingreqPacket,
    PingrespPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    TopicRequest,
    UnsubackPacket,
    UnsubscribePacket,
    Will,
)
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from cluster.wire.content import Content, content_attributes, take_content
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster


@pytest.mark.parametrize("version", [3, 4, 5])
def test_every_quality_of_service(version: int) -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        subscriber = await Device(version).connect(other, "subscriber")
        assert await subscriber.subscribe("air/+") == (Reason.GRANTED_QOS_2,)
        sensor = await Device(version).connect(one, "sensor")
        sensor.send(PublishPacket("air/28", b"zero"), PublishPacket("air/28", b"\xff\0", 1, packet_id=7))
        assert (await sensor.get(PubackPacket)).packet_id == 7
        sensor.send(PublishPacket("air/28", b"two", 2, packet_id=8))
        assert (await sensor.get(PubrecPacket)).packet_id == 8
        sensor.send(PublishPacket("air/28", b"two", 2, duplicate=True, packet_id=8))  # as if the PUBREC was lost
        assert (await sensor.get(PubrecPacket)).packet_id == 8
        sensor.send(PubrelPacket(8))
        assert await sensor.get(PubcompPacket) == PubcompPacket(8)

        assert await subscriber.message() == ("air/28", b"zero")
        second, third = await subscriber.get(PublishPacket), await subscriber.get(PublishPacket)
        assert (second.payload, second.qos, third.payload, third.qos) == (b"\xff\0", 1, b"two", 2)
        subscriber.send(PubackPacket(second.packet_id), PubrecPacket(third.packet_id))
        assert await subscriber.get(PubrelPacket) == PubrelPacket(third.packet_id)
        subscriber.send(PubcompPacket(third.packet_id), PingreqPacket())
        await subscriber.get(PingrespPacket)

    in_cluster(body)


def test_what_is_retained() -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        sensor = await Device().connect(one, "sensor")
        for payload in (b"old", b"new"):
            sensor.send(PublishPacket("lamp/1", payload, 1, retain=True, packet_id=1))
            await sensor.get(PubackPacket)
        late = await Device().connect(other, "late")
        for _ in range(2):  # resubscribing delivers the retained message again
            await late.subscribe("lamp/#")
            got = await late.get(PublishPacket)
            assert (got.payload, got.retain) == (b"new", True)
        await late.subscribe(TopicRequest("lamp/#", 2, retain_handling=1))
        sensor.send(PublishPacket("lamp/1", b"", 1, retain=True, packet_id=1))
        await sensor.get(PubackPacket)
        got = await late.get(PublishPacket)
        assert (got.payload, got.retain) == (b"", False)
        later = await Device().connect(one, "later")
        await later.subscribe("lamp/#")
        sensor.send(PublishPacket("lamp/2", b"on"))
        assert await later.message() == ("lamp/2", b"on")

    in_cluster(body)


def test_a_will_is_published_if_the_client_is_silent() -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        watcher = await Device().connect(other, "watcher")
        await watcher.subscribe("state/#")
        will = Will("state/a", b"offline", 1, retain=True)
        polite = await Device().connect(one, "a", will=will)
        polite.send(DisconnectPacket())
        await polite.ended()
        sudden = await Device().connect(one, "b", will=Will("state/b", b"offline"))
        sudden.drop()
        assert await watcher.message() == ("state/b", b"offline")
        wrong = await Device().connect(one, "c", will=Will("state/c", b"offline"))
        wrong.send(PublishPacket("a", b"", properties=Properties(topic_alias=11)))
        assert (await wrong.get(DisconnectPacket)).reason == Reason.TOPIC_ALIAS_INVALID
        assert await watcher.message() == ("state/c", b"offline")
        replaced = await Device().connect(one, "d", will=will)
        await Device().connect(one, "d")
        assert (await replaced.get(DisconnectPacket)).reason == Reason.SESSION_TAKEN_OVER
        assert await watcher.message() == ("state/a", b"offline")
        late = await Device().connect(one, "late")
        await late.subscribe("state/#")
        assert (await late.get(PublishPacket)).retain

    in_cluster(body)


def test_filters_on_the_content() -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        subscriber = await Device().connect(other, "subscriber")
        await subscriber.subscribe("where/no2 > 40/air/#", "air/28?no2 > 50")
        chosen = await Device().connect(one, "chosen")
        await chosen.subscribe("air/#", properties=Properties(user_property=(("$where", "no2 > 40"),)))
        assert await chosen.subscribe("where/no2 >/air/#") == (Reason.TOPIC_FILTER_INVALID,)
        sensor = await Device().connect(one, "sensor")
        for no2 in (30, 45, 60):
            sensor.send(PublishPacket("air/28", b'{"no2": %d}' % no2))
        assert await chosen.message() == ("air/28", b'{"no2": 45}')
        assert await chosen.message() == ("air/28", b'{"no2": 60}')
        assert await subscriber.message() == ("where/no2 > 40/air/28", b'{"no2": 45}')
        assert sorted([await subscriber.message(), await subscriber.message()]) == [
            ("air/28", b'{"no2": 60}'),
            ("where/no2 > 40/air/28", b'{"no2": 60}'),
        ]

    in_cluster(body)


def test_one_copy_with_all_identifiers() -> None:
    async def body(_: LocalCluster, one: int, __: int) -> None:
        subscriber = await Device().connect(one, "subscriber")
        await subscriber.subscribe(TopicRequest("air/#", 0), properties=Properties(subscription_identifier=(7,)))
        await subscriber.subscribe(TopicRequest("air/28", 1), properties=Properties(subscription_identifier=(9,)))
        await subscriber.subscribe(TopicRequest("+/28", 2, no_local=True, retain_as_published=True))
        sensor = await Device().connect(one, "sensor")
        given = Properties(
            payload_format_indicator=1, message_expiry_interval=100, content_type="text/plain", response_topic="r",
            correlation_data=b"\0\xff", user_property=(("a", "1"), ("a", "2")),
        )  # fmt: skip
        sensor.send(PublishPacket("air/28", b"x", 2, retain=True, packet_id=1, properties=given))
        got = await subscriber.get(PublishPacket)
        assert (got.qos, got.retain, got.properties.subscription_identifier) == (2, True, (7, 9))
        for name in ("payload_format_indicator", "content_type", "response_topic", "correlation_data", "user_property"):
            assert getattr(got.properties, name) == getattr(given, name)
        assert 90 < (got.properties.message_expiry_interval or 0) <= 100
        subscriber.send(PublishPacket("air/28", b"own"))
        got = await subscriber.get(PublishPacket)
        assert (got.qos, got.properties.subscription_identifier) == (0, (7, 9))
        subscriber.send(UnsubscribePacket(3, ("air/#", "air/28", "air/29")))
        assert (await subscriber.get(UnsubackPacket)).reasons == (0, 0, Reason.NO_SUBSCRIPTION_EXISTED)
        subscriber.send(PublishPacket("air/28", b"own"), PingreqPacket())
        sensor.send(PublishPacket("air/28", b"last"))
        await subscriber.get(PingrespPacket)
        assert await subscriber.message() == ("air/28", b"last")
        assert not subscriber.came

    in_cluster(body)


def test_the_sdk_and_mqtt_hear_each_other() -> None:
    async def body(cluster: LocalCluster, one: int, __: int) -> None:
        device = await Device(4).connect(one, "device")
        await device.subscribe("#")
        async with cluster.connect("lab") as lab:
            stream = await lab.subscribe("temperature > 20")
            await lab.publish({"no2": 45, "topic": "air/28"})
            await lab.publish({"no2": 46})
            assert await device.message() == ("air/28", b'{"no2":45}')
            assert await device.message() == ("kittiwake/lab", b'{"no2":46}')
            payload = b'{ "temperature": 21.5, "wind": {"speed": 3} }'
            device.send(PublishPacket("home/kitchen", payload))
            got = await anext(stream)
            expected = {"temperature": 21.5, "wind.speed": 3, "topic": "home/kitchen"}
            assert (got.publisher, got.attributes, got.content) == ("device", expected, payload)
            assert b"content" not in got.payload
            newer = await Device().connect(one, "newer")
            properties = Properties(content_type="application/json", user_property=(("unit", "C"),))
            newer.send(PublishPacket("t", b'{"temperature":22}', properties=properties))
            got = await anext(stream)
            assert (got.content_type, got.properties) == ("application/json", (("unit", "C"),))
            await lab.publish({"temperature": 23})
            got = await anext(stream)
            assert (got.content, got.content_type, got.properties) == (None, None, ())

    in_cluster(body)


def test_flow_control_both_ways() -> None:
    async def body(_: LocalCluster, one: int, __: int) -> None:
        slow = await Device().connect(one, "slow", properties=Properties(receive_maximum=2, maximum_packet_size=100))
        await slow.subscribe("a")
        sensor = await Device(4).connect(one, "sensor")
        sensor.send(*(PublishPacket("a", b"%d" % number, 1, packet_id=number) for number in range(1, 201)))
        for number in range(1, 201):
            assert (await sensor.get(PubackPacket)).packet_id == number
        sensor.send(PublishPacket("a", b"x" * 100), PublishPacket("a", b"last", 1, packet_id=1))
        first, second = await slow.get(PublishPacket), await slow.get(PublishPacket)
        slow.send(PingreqPacket())
        await slow.get(PingrespPacket)
        assert not slow.came
        slow.send(PubackPacket(first.packet_id), PubackPacket(second.packet_id))
        for number in range(3, 201):
            got = await slow.get(PublishPacket)
            assert got.payload == b"%d" % number
            slow.send(PubackPacket(got.packet_id))
        assert await slow.message() == ("a", b"last")

    in_cluster(body, config=Config(flow=Flow(publish_window=16)))


def test_a_client_that_publishes_and_goes_loses_nothing() -> None:
    async def body(_: LocalCluster, one: int, __: int) -> None:
        subscriber = await Device().connect(one, "subscriber")
        await subscriber.subscribe("a")
        sensor = await Device(4).connect(one, "sensor")
        sensor.send(*(PublishPacket("a", b"%d" % number) for number in range(500)), DisconnectPacket())
        for number in range(500):
            assert await subscriber.message() == ("a", b"%d" % number)

    in_cluster(body, config=Config(flow=Flow(publish_window=16)))


@pytest.mark.full
def test_users_and_their_permissions() -> None:
    users = {
        "roles": {"station": {"publish": 'topic starts_with "air/"', "receive": 'topic == "air/28"'}},
        "users": {"anna": {"role": "station", "secrets": [str(stored_secret("geheim-4711"))]}},
    }

    async def body(_: LocalCluster, one: int, __: int) -> None:
        stranger = await Device().connect(one, username="anna", password=b"wrong")
        assert stranger.answer.reason == Reason.BAD_USER_NAME_OR_PASSWORD
        anna = await Device().connect(one, username="anna", password=b"geheim-4711")
        assert anna.answer.reason == Reason.SUCCESS
        assert await anna.subscribe("air/#", "water") == (Reason.GRANTED_QOS_2, Reason.NOT_AUTHORIZED)
        anna.send(*(PublishPacket(topic, b"x", 1, packet_id=1) for topic in ("water", "air/1", "air/28")))
        assert [(await anna.get(PubackPacket)).reason for _ in range(3)] == [Reason.NOT_AUTHORIZED, 0, 0]
        assert await anna.message() == ("air/28", b"x")

    in_cluster(body, users=users)


def test_packets_in_pieces_and_of_any_size() -> None:
    async def body(_: LocalCluster, one: int, __: int) -> None:
        device = await Device().connect(one)
        await device.subscribe("a")
        for payload in (b"x" * 300_000, bytes(range(256)) * 1000, "é".encode() * 70_000):
            device.send(PublishPacket("a", payload))
            assert await device.message() == ("a", payload)
        limit = device.answer.properties.maximum_packet_size or 0
        device.send(PublishPacket("a", bytes(limit)))
        last = (await device.ended())[-1]
        assert isinstance(last, DisconnectPacket)
        assert last.reason == Reason.PACKET_TOO_LARGE

    in_cluster(body, config=Config(layers=Layers(), client_limits=ClientLimits()))


def test_requests_that_come_with_the_login() -> None:
    async def body(_: LocalCluster, one: int, __: int) -> None:
        device = Device(4)
        await device.connect(one, "")
        device.send(SubscribePacket(1, (TopicRequest("a"),)), PublishPacket("a", b"1"), PublishPacket("a", b"2"))
        assert await device.subscribe("b") == (Reason.SUCCESS,)

    in_cluster(body)


@pytest.mark.parametrize("string_bytes", [1, 7, 65_536])
def test_content_comes_back_whole(string_bytes: int) -> None:
    for payload in (b"", b"text", "é\n😀".encode(), bytes(range(256))):
        for properties in ({}, {"content_type": "é\\", "user_property": (("a", "\\"),), "correlation_data": b"\xff"}):
            content = Content(payload=payload, qos=2, retain=True, **properties)
            attributes = content_attributes(content, string_bytes)
            assert all(len(value) <= string_bytes for value in attributes.values())
            assert take_content(attributes) == content
            assert not attributes
    for wrong in ("", "x", "9", 7, None, "0D", "0B*"):
        assert take_content({"\0content": wrong}) is None or wrong == "0B*"


@pytest.mark.full
def test_mqtt_and_sdk_get_equal_sets_while_matchers_scale() -> None:
    async def body(cluster: LocalCluster, one: int, other: int) -> None:
        device = await Device().connect(one, "device")
        await device.subscribe(TopicRequest("air/+?no2 > 40"))
        sensor = await Device(4).connect(other, "sensor")
        async with cluster.connect("lab") as lab:
            stream = await lab.subscribe('no2 > 40 and topic starts_with "air/"')
            scaling = asyncio.create_task(cluster.admin.scale(matchers=3))
            for number in range(300):
                no2 = 30 + number % 20
                if number % 2:
                    await lab.publish({"n": number, "no2": no2, "topic": f"air/{number}"})
                else:
                    payload = b'{"n":%d,"no2":%d}' % (number, no2)
                    sensor.send(PublishPacket(f"air/{number}", payload, 1, packet_id=1))
                    await sensor.get(PubackPacket)
            await scaling
            expected = {number for number in range(300) if 30 + number % 20 > 40}
            assert {(await anext(stream)).attributes["n"] for _ in expected} == expected
            found = [json.loads((await device.message())[1])["n"] for _ in expected]
            assert (set(found), len(found)) == (expected, len(expected))

    in_cluster(body)


@pytest.mark.parametrize(
    "properties",
    [
        '{"expires_s": 4294967296}',
        '{"expires_s": -1}',
        '{"content_type": "\\u0000"}',
        '{"content_type": "a\\n"}',
        '{"user_property": [["a", "\\uffff"]]}',
        '{"user_property": [["a"]]}',
        pytest.param('{"x":' + "[" * 30_000, id="nested"),
        "x",
    ],
)
def test_what_looks_like_a_device_s_content_and_is_none_harms_nobody(properties: str) -> None:
    async def body(cluster: LocalCluster, one: int, _: int) -> None:
        device = await Device().connect(one)
        await device.subscribe("a")
        async with cluster.connect("lab") as lab:
            await lab.publish({"\0content": f"1D{properties}\npayload", "topic": "a", "x": 1})
            assert await device.message() == ("a", b'{"x":1}')

    in_cluster(body, config=Config())
