"""Silence alarms and the console's trials on the stored past of a real broker."""

import asyncio
import time

import aiomqtt
import pytest

from actors.services.web.console.alarms import trial
from cluster import connect
from cluster.messages import Definition
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation

STORED = {"path": "output", "all": True}


async def past_results(client, text):
    return [(one.what, one.per) async for one in await client.subscribe(text, since="1h", before="now")]


@pytest.mark.slow
@conversation
async def test_a_stored_offline_message_does_not_count_as_activity(tmp_path):
    started = edge_broker(tmp_path, output=STORED, mqtt={"payloads": [{"preset": "tasmota"}]})
    async with started as broker, connect(broker.url) as client, aiomqtt.Client("127.0.0.1", broker.mqtt_port) as plug:
        for topic, payload in (("a/SENSOR", '{"x": 1}'), ("a/LWT", "Offline"), ("b/LWT", "Online")):
            await plug.publish(f"tele/{topic}", payload, qos=1)
            await asyncio.sleep(0.05)
        assert await past_results(client, "exists station then silent 10ms per station") == [("silent", "a")]
        assert await past_results(client, "topic matches 'tele/+/LWT' then silent 10ms per station") == [
            ("silent", "b")
        ]


@pytest.mark.slow
@conversation
async def test_a_stop_of_the_cluster_is_no_silence(tmp_path):
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url) as client:
        await client.publish({"k": "dead"})
        await asyncio.sleep(2.5)
        await client.publish({"k": "alive"})
    await asyncio.sleep(4)
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url) as client:
        await client.publish({"k": "alive"})
        assert ("back", "alive") not in await past_results(client, "k == 'alive' then silent 3s per k")
        assert await past_results(client, "k == 'dead' then silent 1s per k") == [("silent", "dead")]


@pytest.mark.slow
@conversation
async def test_a_trial_that_reaches_a_limit_covers_the_newest_data(tmp_path, monkeypatch):
    monkeypatch.setattr(trial, "FIRST_PERIOD_S", 4)
    monkeypatch.setattr(trial, "WORK_S", 120)  # only the limit on alarms may apply, also on a busy machine
    definition = Definition(name="x", filter="exists x", rule="when x > 8 per k")
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url) as client:
        await client.publish_many({"k": k, "x": 9} for k in range(20))
        old_s = time.time()
        await asyncio.sleep(4.1)
        whole = trial.Trial(definition, 86_400, broker.config.folding)
        found = await whole.run(connect(broker.url))
        assert (found["complete"], found["alarms"], whole.progress()) == (True, 20, {"share": 1})
        assert found["until_s"] - 86_400 < found["covered"]["from_s"] <= old_s

        monkeypatch.setattr(trial, "ALARMS_MAX", 10)
        await client.publish({"k": "new", "x": 9})
        found = await trial.Trial(definition, 86_400, broker.config.folding).run(connect(broker.url))
        assert (found["complete"], [row["key"] for row in found["rows"]]) == (False, ["new"])
        assert old_s < found["covered"]["from_s"] < found["covered"]["to_s"] == found["until_s"]
