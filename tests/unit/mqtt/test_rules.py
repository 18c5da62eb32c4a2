"""Tests of rules after `then` in MQTT subscriptions, and of the MQTT messages that carry their results."""

import json

import pytest

from cluster.mqtt.packets import (
    DisconnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.reasons import Reason
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.unit.connection_point.rules.rules_support import SOON
from tests.unit.mqtt.kept_sessions_support import HOUR, publish

ALARM = "where/* then when no2 > 40 per topic/"


@pytest.mark.parametrize("version", [4, 5])
def test_an_alarm_begins_and_ends(version):
    async def body(_, one, other):
        phone = await Device(version).connect(other, "phone")
        assert await phone.subscribe(TopicRequest(ALARM + "air/#", 1)) == (1,)
        sensor = await Device().connect(one, "sensor")
        sensor.send(*(PublishPacket("air/28", b'{"no2": %d}' % value) for value in (10, 50, 60, 20)))
        for number, what, value in ((1, "entered", 50), (2, "left", 20)):
            got = await phone.get(PublishPacket)
            told = json.loads(got.payload)
            assert (got.topic, got.qos) == (ALARM + "air/28", 1)
            assert (told["what"], told["per"], told["number"]) == (what, "air/28", number)
            assert told["attributes"] == {"no2": value, "topic": "air/28"}
            assert got.properties.user_property[:2] == ((("$what", what), ("$per", "air/28")) if version == 5 else ())

    in_cluster(body)


def test_readings_keep_their_payload_and_reports_get_a_topic():
    async def body(_, one, other):
        thinned, summed = await Device().connect(other, "thinned"), await Device().connect(one, "summed")
        await thinned.subscribe("air/28?* then only abs(x - told(x)) > 5 per who")
        await summed.subscribe("air/#", properties=Properties(user_property=(("$where", "* then show sum(x) as n"),)))
        payloads = [b'{ "x": %d, "who": "a\\u0000\\n" }' % value for value in (1, 2, 9)]
        await publish(one, *payloads)
        assert [await thinned.message(), await thinned.message()] == [("air/28", payloads[0]), ("air/28", payloads[2])]
        for total in (1, 3, 12):
            topic, payload = await summed.message()
            assert (topic, json.loads(payload)["attributes"]) == ("air/report", {"n": total})

    in_cluster(body)


def test_a_persistent_session_keeps_the_state_of_its_rule():
    async def body(_, one, other):
        asked = TopicRequest(ALARM + "air/#", 1)
        first = await Device(4).connect(one, "phone", clean_start=False, properties=HOUR)
        await first.subscribe(asked)
        first.send(DisconnectPacket())
        await first.ended()
        await publish(one, b'{"no2": 50}')
        again = await Device(4).connect(other, "phone", clean_start=False, properties=HOUR)
        assert await again.subscribe(asked) == (1,)
        await publish(one, b'{"no2": 60}', b'{"no2": 5}')
        for what in ("entered", "left"):
            got = await again.get(PublishPacket)
            assert json.loads(got.payload)["what"] == what
            again.send(PubackPacket(got.packet_id))

    in_cluster(body)


@pytest.mark.parametrize("topics", ["air/28", "air/#", "#"])
def test_a_persistent_session_shares_a_rule_with_a_clean_one(topics):
    async def body(_, one, other):
        text = f"{topics}?* then when no2 > 40 per topic shared"
        clean, kept = await Device().connect(one, "clean"), await Device().connect(other, "kept", properties=HOUR)
        await clean.subscribe(text)
        await publish(one, b'{"no2": 50}')
        alarm = await clean.message()
        await kept.subscribe(text)
        assert await kept.message() == alarm

    in_cluster(body)


def test_a_refusal_gives_its_reason():
    async def body(_, one, other):
        device = await Device().connect(one)
        for text, why in {
            "air/1?* then": "a rule is missing",
            "air/1?* then sometimes": "sometimes",
            ALARM + "air/1?* then every 1m": "one rule",
            ALARM + "air/+/no2/#": "would also see other topics",
            ALARM + "$SYS/#": "$SYS",
        }.items():
            device.send(SubscribePacket(1, (TopicRequest(text, 0),) * 2))
            answer = await device.get(SubackPacket)
            assert answer.reasons == (Reason.TOPIC_FILTER_INVALID,) * 2
            assert why in answer.properties.reason_string.removeprefix(text)

    in_cluster(body)


@pytest.mark.parametrize(
    ("text", "topic"),
    [
        ("#?* then show sum(x) as n", "report"),
        ("air/+?* then show sum(x) as n per topic", "air/report"),
        ("#?* then when x > 0 per topic", "air/28"),
    ],
)
def test_a_shared_rule_has_the_topics_of_an_unshared_one(text, topic):
    async def body(_, one, other):
        own, shared = await Device().connect(one, "own"), await Device().connect(other, "shared")
        await own.subscribe(text)
        await shared.subscribe(f"{text} shared")
        await publish(one, b'{"x": 1}')
        assert (await own.message())[0] == (await shared.message())[0] == topic

    in_cluster(body)


def test_a_reading_without_a_topic_passes_a_rule_only_on_its_own_topic():
    async def body(cluster, one, _):
        device = await Device().connect(one, "device")
        await device.subscribe("+/+/+?* then only x > 0")
        async with cluster.connect("lab") as lab, cluster.connect("roof/east") as roof:
            await lab.publish({"x": 2})
            await roof.publish({"x": 1})
        assert (await device.message())[0] == "kittiwake/roof/east"

    in_cluster(body)


def test_clearing_a_retained_message_does_not_count_as_activity():
    async def body(_, one, other):
        phone, sensor = await Device().connect(other, "phone"), await Device().connect(one, "sensor")
        await phone.subscribe("air/#?* then silent 10ms per topic")
        sensor.send(PublishPacket("air/28", b"1", retain=True))
        assert json.loads((await phone.message())[1])["what"] == "silent"
        sensor.send(PublishPacket("air/28", b"", retain=True), PublishPacket("air/28", b"2"))
        back = json.loads((await phone.message())[1])
        assert (back["what"], back["attributes"]["value"]) == ("back", 2)

    in_cluster(body, config=SOON)


@pytest.mark.full
@pytest.mark.parametrize("version", [4, 5])
def test_skipped_readings_are_reported_where_no_reading_is_expected(version):
    async def body(_, one, other):
        phone, sensor = await Device(version).connect(other, "phone"), await Device().connect(one, "sensor")
        await phone.subscribe("air/28?* then only x > 0 at time")
        await phone.subscribe("air/+?* then when x > 5 per topic at time")
        payloads = b'{"x": 0, "time": 5}', b'{"x": "unavailable", "time": 6}', b'{"x": 0, "time": "noon"}'
        sensor.send(*(PublishPacket("air/28", payload) for payload in payloads))
        topic, payload = await phone.message()
        notice = json.loads(payload)
        assert (topic, notice["what"], notice["reason"], notice["count"]) == ("air/skipped", "skipped", "no_time", 1)
        assert (notice["at"] > 0, notice["number"], notice["attributes"]) == (True, 0, {})
        sensor.send(PublishPacket("air/28", b'{"x": 1, "time": 7}'))
        assert await phone.message() == ("air/28", b'{"x": 1, "time": 7}')

    in_cluster(body)


def test_a_subscription_with_a_lifetime_gets_plain_messages_until_it_ends():
    async def body(_, one, other):
        phone = await Device().connect(other, "phone")
        prefix = "where/* then lifetime 1ms/"
        await phone.subscribe(prefix + "air/#")
        topic, payload = await phone.message()
        assert (topic, json.loads(payload)["attributes"]["code"]) == (prefix + "air/ended", "expired")
        await phone.subscribe("air/#?* then lifetime 1h")
        await publish(one, b"raw")
        assert await phone.message() == ("air/28", b"raw")

    in_cluster(body)


@pytest.mark.parametrize(
    ("name", "spelling"),
    [
        ("tst", "17723%s00"),
        ("last_seen", "17723%s00000"),
        ("at", '"2026-03-01T%s:00.000000123Z"'),
        ("Time", '"2026-03-01T%s:00"'),
    ],
)
def test_an_alarm_reads_the_timestamps_of_devices(name, spelling):
    async def body(_, one, other):
        phone, sensor = await Device().connect(other, "phone"), await Device().connect(one, "sensor")
        await phone.subscribe(f"air/#?* then when air.pm25 > 25 lasting 5m per topic at `{name}`")
        times = ("10:00", "10:10", "10:20") if "T" in spelling else ("592", "598", "604")
        for time, value in zip(times, (20.5, 30.5, 31.5), strict=True):
            sensor.send(
                PublishPacket("air/28", f'{{"{name}": {spelling % time}, "air": {{"pm25": {value}}}}}'.encode())
            )
        alarm = json.loads((await phone.message())[1])
        assert (alarm["what"], alarm["at"]) == ("entered", 1_772_360_100)

    in_cluster(body)
