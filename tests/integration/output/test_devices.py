"""The matched output knows each message's kind and device, and a replay shows nothing of that."""

import math

import pytest

from bench.fleet.mixed import MixedFleet
from cluster import connect
from cluster.mqtt.packets import Properties, Will
from cluster.output.reader import open_log
from cluster.payloads.device_messages import device_name, message_kind
from cluster.payloads.presets import PRESETS
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.gateway import gateway
from tests.support.conversation import conversation
from tests.support.inputs.device_messages import KEYS, truth
from tests.support.mqtt.device import Device

pytestmark = pytest.mark.full
OUTPUT = {"path": "output", "all": True, "segment_age_s": 0.05}


def answers(folder):
    log = open_log(str(folder / "output"))
    batches = (batch for slot, there in log.slots().items() for batch in log.rows(slot, *there))
    rows = [dict(row) for batch in batches for row in batch["strings"].to_pylist()]
    return {(row["topic"], message_kind(row), device_name(row, KEYS)) for row in rows}


@conversation
async def test_the_mixed_fleet(tmp_path):
    async with (
        edge_broker(tmp_path, output=OUTPUT, mqtt={"payloads": [{"preset": one} for one in PRESETS]}) as broker,
        MixedFleet(int(broker.mqtt_addresses[0].rpartition(":")[2]), 18, rate=math.inf) as fleet,
    ):
        await fleet.run(rounds=2)
        for act in (fleet.command, fleet.power_off):
            for name in fleet.names:
                act(name)
            assert not (verdict := await fleet.settle()).faults, str(verdict)
        sent = [one.message for one in fleet.ledger.entries]
        sent += [one.profile.will for one in fleet.ledger.accounts.values() if one.cuts]
    assert answers(tmp_path) == {(one.topic, *truth(one)) for one in sent}


@pytest.mark.slow
@conversation
async def test_a_delayed_will_without_a_preset_under_a_role(tmp_path):
    write_users(tmp_path, ana={"publish": "all", "receive": "all", "past": "all", "set": {"customer": "acme"}})
    login = {"username": "ana", "password": b"ana"}
    async with (
        edge_broker(tmp_path, output=OUTPUT) as broker,
        connect(broker.url, user="ana", password="ana") as client,
    ):
        port, live = int(broker.mqtt_addresses[0].rpartition(":")[2]), await client.subscribe("t == 0")
        will = Will("v/oven", b'{"t":0}', 1, False, Properties(will_delay_interval=1))
        (await Device().connect(port, will=will, properties=Properties(session_expiry_interval=60), **login)).drop()
        received = [await anext(live), await anext(await client.subscribe("t == 0", since="1h"))]
        for one in received:
            assert (one.attributes, one.properties) == ({"t": 0, "customer": "acme", "topic": "v/oven"}, ())
        await (reader := await Device().connect(port, "reader", **login)).subscribe("where/true since 1h/#")
        assert await reader.message() == ("where/true since 1h/v/oven", b'{"t":0,"customer":"acme"}')
        await Device.close_all()
    assert answers(tmp_path) == {("v/oven", "will", "acme, v/oven")}


@conversation
async def test_a_will_through_a_gateway(tmp_path):
    async with (
        edge_broker(tmp_path / "home", mqtt={"payloads": [{"preset": "shelly"}]}) as home,
        edge_broker(tmp_path / "city", output=OUTPUT) as city,
        connect(city.url) as client,
        gateway(tmp_path, home, city.url) as link,
    ):
        live, port = await client.subscribe("true"), int(home.mqtt_addresses[0].rpartition(":")[2])
        await link.up.subscribed()
        (await Device().connect(port, will=Will("plus/online", b"false", 1, True))).drop()
        assert (await anext(live)).content == b"false"
        await Device.close_all()
    assert answers(tmp_path / "city") == {("house-7/plus/online", "will", "plus")}
