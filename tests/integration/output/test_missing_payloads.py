"""A stored message comes back with its own payload, or is a reported gap. The broker never makes one up."""

import json

import aiomqtt
import pytest

from cluster import connect
from cluster.config import config_from
from cluster.connection_point.past.payload_need import PayloadNeed, payload_need
from cluster.testing import LocalCluster
from cluster.wire.content import CONTENT
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, running
from tests.support.waiting import until

DEFAULTS = {"path": "output", "all": True}
WITHOUT = DEFAULTS | {"payloads": False}
PAYLOADS = [b"ON", b'{"wind":{"speed":3}}', b"\xff\x00\x01"]


def device(broker, **options):
    return aiomqtt.Client("127.0.0.1", int(broker.mqtt_addresses[0].rpartition(":")[2]), **options)


async def send(broker, payloads):
    async with device(broker) as sender:
        for payload in payloads:
            await sender.publish("cam/1", payload, qos=1)


async def received(reader, count):
    return [(await anext(reader.messages)).payload for _ in range(count)]


@conversation
async def test_by_default_a_persistent_session_that_falls_back_gets_its_payloads(tmp_path):
    payloads = [*PAYLOADS, *(b"\xff%d" % n for n in range(40))]
    limits = {"durable": {"queue_messages": 8}, "flow": {"queue_messages": 8}}
    session = {"identifier": "logger", "clean_session": False}
    async with edge_broker(tmp_path, output=DEFAULTS, **limits) as broker:
        async with device(broker, **session) as reader:
            await reader.subscribe("where/* since now/cam/#", qos=1)
        await send(broker, payloads)
        async with device(broker, **session) as reader:
            assert await received(reader, len(payloads)) == payloads


@pytest.mark.parametrize("text", ["true since 1h", "true then at_most 100 within 1h since 1h"])
@conversation
async def test_an_mqtt_subscriber_never_gets_a_row_whose_payload_is_missing(tmp_path, text):
    async with edge_broker(tmp_path, output=WITHOUT) as broker, connect(broker.url) as client:
        await send(broker, PAYLOADS)
        await client.publish({"topic": "cam/2", "n": 1})
    async with edge_broker(tmp_path, output=DEFAULTS) as broker, device(broker) as reader:
        await send(broker, [b"OFF"])
        (refusal,) = await reader.subscribe(f"where/{text}/cam/#", qos=1)
        assert refusal.is_failure
        await reader.subscribe(f"where/{text} partial/cam/#", qos=1)
        assert await received(reader, 2) == [b'{"n":1}', b"OFF"]


@conversation
async def test_the_sdk_is_told_of_missing_payloads_but_an_alarm_needs_none(tmp_path):
    async with edge_broker(tmp_path, output=WITHOUT) as broker, connect(broker.url) as client:
        await send(broker, [b'{"temp": 9}'])
        await client.publish_many([{"n": 1}, {"n": 2, "topic": "cam/2"}, {"n": 3, CONTENT: "-@"}])
        rows = await client.subscribe("exists temp", since="1h", before="now")
        assert [(one.attributes["temp"], one.content) async for one in rows] == [(9, None)]
        assert rows.dropped["incomplete"] == 1
        own = await client.subscribe("exists n", since="1h", before="now")
        assert [one.attributes async for one in own] == [{"n": 1}, {"n": 2, "topic": "cam/2"}, {"n": 3}]
        alarms = await client.subscribe("exists temp", when="temp > 8", per="topic", since="1h", before="now")
        assert [one.what async for one in alarms] == ["entered"]


@conversation
async def test_a_publisher_cannot_make_the_past_incomplete_with_a_forged_mark():
    async with LocalCluster(config=config_from({"output": DEFAULTS})) as cluster, cluster.connect() as client:
        await client.publish_many([{CONTENT: "-@", "topic": "t", "n": 1}, {CONTENT: 7, "topic": "t", "n": 2}])
        assert len(await (await client.subscribe(since="1h")).caught_up()) == 2


@conversation
async def test_rows_that_were_delivered_live_are_no_gap_after_a_restart(tmp_path):
    session = {"identifier": "logger", "clean_session": False}
    async with edge_broker(tmp_path, output=WITHOUT) as broker, device(broker, **session) as reader:
        await reader.subscribe("where/* since now/cam/#", qos=1)
        await send(broker, PAYLOADS)
        assert await received(reader, 3) == PAYLOADS
    async with edge_broker(tmp_path, output=DEFAULTS) as broker, device(broker, **session) as reader:
        await send(broker, [b"OFF"])
        while (payload := (await anext(reader.messages)).payload) != b"OFF":
            assert payload in PAYLOADS  # QoS 1 may repeat


@pytest.mark.parametrize("sends_payload", [False, True])
@conversation
async def test_a_sink_that_catches_up_reports_a_gap_only_if_it_sends_payloads(tmp_path, sends_payload):
    async with Receiver() as receiver:
        sinks = {"a": {"filter": "exists n since 1h", "webhook": {"url": receiver.url, "payload": sends_payload}}}
        async with edge_broker(tmp_path, output=WITHOUT, sinks=sinks) as broker:
            await send(broker, [b'{"n": 0}'])
            async with running(broker, "a") as sink:
                await send(broker, [b'{"n": 1}'])
                await until(lambda: receiver.numbers == [0, 1] and bool(sink.progress.gaps) == sends_payload)
    assert "payload" not in json.loads(receiver.accepted[0].body)


def test_each_kind_of_reader_needs_what_it_hands_out():
    kafka = {"servers": "127.0.0.1:1", "topic": "t", "payload": True}
    sinks = config_from({"sinks": {"k": {"filter": "*", "kafka": kafka}}}).sinks
    needs = {
        "kittiwake/_sink/k": PayloadNeed.REQUIRED,
        "ana/_sink/k": PayloadNeed.NONE,  # it is not the configured sink
        "ana/http-0a1b2c3d": PayloadNeed.NONE,
        "kittiwake/ngsi/queue-1": PayloadNeed.NONE,
        "condition/warm": PayloadNeed.NONE,
        "ana/program": PayloadNeed.WANTED,
    }
    assert {one: payload_need(one, None, sinks, is_mqtt=False) for one in needs} == needs
