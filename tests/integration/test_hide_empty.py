"""The setting `hide_empty` keeps `kittiwake.empty` from every subscriber and sink, but not from rules and uplinks."""

import json

import pytest

from cluster.client import connect
from cluster.mqtt.packets import PublishPacket, TopicRequest
from tests.support.brokers.edge import edge_broker
from tests.support.cluster.uplink import Site
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.sinks import Receiver, running
from tests.support.waiting import take, until

EMPTY = "kittiwake.empty"
READING = {"topic": "t", "truck": "a", "options": {}}


@pytest.mark.parametrize("hides", [False, True])
@pytest.mark.parametrize(("qos", "is_persistent"), [(0, False), (1, True)])
@conversation
async def test_mqtt_subscribers(tmp_path, hides, qos, is_persistent):
    async with edge_broker(tmp_path, hide_empty=hides) as broker, connect(broker.url) as client:
        await client.publish(READING, valid_for=60)
        device = await Device(4).connect(broker.mqtt_port, clean_start=not is_persistent)
        await device.subscribe(TopicRequest("t", qos))
        await client.publish(READING)
        await client.publish({"topic": "t", "n": 1})
        payloads = []
        while (payload := json.loads((await device.message())[1])) != {"n": 1}:
            payloads.append(payload)
        assert payloads
        assert all(one == {"truck": "a"} | ({} if hides else {EMPTY: "options{}"}) for one in payloads)
        await Device.close_all()


@pytest.mark.parametrize("hides", [False, True])
@conversation
async def test_the_sdk_and_a_webhook_get_the_readings_of_a_split_message(tmp_path, hides):
    async with Receiver() as hook:
        sinks = {"hook": {"filter": "exists truck", "webhook": {"url": hook.url}}}
        mqtt = {"payloads": [{"topic": "t", "split": True}]}
        async with (
            edge_broker(tmp_path, hide_empty=hides, sinks=sinks, mqtt=mqtt) as broker,
            running(broker, "hook"),
            connect(broker.url) as client,
        ):
            stream = await client.subscribe(f"exists `{EMPTY}`")
            device = await Device().connect(broker.mqtt_port)
            await device.subscribe(TopicRequest("t", 0))
            payload = b'[{"truck":"a","options":{}},{"truck":"b","note":"kittiwake.empty"}]'
            device.send(PublishPacket("t", payload))
            assert await device.message() == ("t", payload)
            (first,) = await take(stream, 1)
            await until(lambda: len(hook.accepted) == 2)
            assert (EMPTY in first.attributes, EMPTY in json.loads(first.content)) == (not hides, not hides)
            assert (EMPTY.encode() in hook.accepted[0].body) == (not hides)
            assert hook.accepted[1].attributes["note"] == EMPTY
            await Device.close_all()


@conversation
async def test_an_empty_list_still_ends_an_alarm(tmp_path):
    conditions = {"hot": 'exists van then when any(faults) == "hot" per van'}
    async with (
        edge_broker(tmp_path, hide_empty=True, conditions=conditions) as broker,
        connect(broker.url, flatten_lists=True) as client,
    ):
        stream = await client.subscribe("exists condition")
        await client.publish_many([{"van": 1, "faults": ["hot"]}, {"van": 1, "faults": []}])
        results = [one.attributes for one in await take(stream, 2)]
        assert [(one["what"], EMPTY in one) for one in results] == [("entered", False), ("left", False)]


def test_an_uplink_passes_it_on():
    site = Site(f"exists `{EMPTY}`", home={"hide_empty": True})
    site.publish([1], **{EMPTY: "faults[]"})
    site.run()
    assert site.numbers == [1]
