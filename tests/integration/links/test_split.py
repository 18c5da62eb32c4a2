"""Split messages across links: each reading crosses once, as a publication of its own."""

import json

import pytest

from actors.services.links.running import LinkSettings, running_link
from cluster import connect
from cluster.links.directions import LinkOptions
from cluster.payloads.reader import PayloadReader
from cluster.uplink.settings import BrokerSettings
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.links import linked, publish, replayed, retained_at
from tests.support.brokers.ways_in import _gateway as running_uplink
from tests.support.conversation import conversation
from tests.support.inputs.sparkplug import BIRTH, DATA
from tests.support.mqtt.device import Device
from tests.support.waiting import take, until

LINES = b"air,truck=a temp=1,driver=7\nair,truck=b temp=2,driver=8\nair,truck=c temp=3,driver=9"
RULE = {"topic": "log/#", "format": "influx"}


@pytest.mark.full
@pytest.mark.parametrize("city_splits", [True, False])
@conversation
async def test_roles_and_privacy_rules_apply_to_each_reading_and_a_replay_repeats_none(tmp_path, city_splits):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
        (tmp_path / f"{name}.secret").write_text(name)
    write_users(tmp_path / "home", home={"receive": "temp < 3"}, truck={"publish": "all"})
    write_users(tmp_path / "city", city={"publish": "all", "set": {"site": 1}, "carry": True}, ana={"receive": "all"})
    (tmp_path / "rules.yaml").write_text("privacy: {without: [driver]}")
    async with (
        edge_broker(tmp_path / "home", mqtt={"payloads": [RULE]}) as home,
        edge_broker(tmp_path / "city", mqtt={"payloads": [RULE | {"split": city_splits}]}) as city,
        connect(city.url, user="ana", password="ana") as ana,
    ):
        brokers = {"home": home, "city": city}
        ends = [BrokerSettings(one.url, name, str(tmp_path / f"{name}.secret")) for name, one in brokers.items()]
        truck = await Device().connect(home.mqtt_port, "truck", username="truck", password=b"truck")
        arrivals = await ana.subscribe("exists temp")
        async with linked(tmp_path / "link", *ends, tmp_path / "rules.yaml", sends_all=True) as link:
            await publish(truck, "log/a", LINES, retain=True)
            got = await take(arrivals, 2)
            assert [(one.attributes["truck"], one.attributes["temp"]) for one in got] == [("a", 1), ("b", 2)]
            assert [json.loads(one.content)["temp"] for one in got] == [1, 2]
            assert not any(b"driver" in one.content + one.payload for one in got)
            await replayed(link, 2)
            await publish(truck, "log/end", b"air temp=0")
            assert (await take(arrivals, 1))[0].attributes["topic"] == "log/end"
            assert retained_at(city) == 1
            await publish(truck, "log/a", b"", retain=True)
            await until(lambda: retained_at(city) == 0)
        await Device.close_all()


@pytest.mark.full
@conversation
async def test_a_link_from_an_mqtt_broker_splits_its_messages(tmp_path):
    async with (
        edge_broker(tmp_path / "other") as other,
        edge_broker(tmp_path / "city") as city,
        connect(city.url) as ana,
    ):
        ends = BrokerSettings(f"mqtt://127.0.0.1:{other.mqtt_port}"), BrokerSettings(city.url)
        options, payloads = LinkOptions(topics=["log/#"], mqtt_version=4), PayloadReader()
        truck, arrivals = await Device().connect(other.mqtt_port), await ana.subscribe("exists temp")
        await publish(truck, "log/a", LINES, retain=True)
        settings = LinkSettings(*ends, options, payloads=payloads, directory=tmp_path / "link")
        async with running_link(settings, print) as link:
            assert [one.attributes["truck"] for one in await take(arrivals, 3)] == ["a", "b", "c"]
            await replayed(link, 1)
            await publish(truck, "log/end", b"air temp=0")
            assert (await take(arrivals, 1))[0].attributes["topic"] == "log/end"
        await Device.close_all()


@pytest.mark.full
@conversation
async def test_sparkplug_aliases_survive_the_restart_of_a_link(tmp_path):
    async with (
        edge_broker(tmp_path / "other") as other,
        edge_broker(tmp_path / "city") as city,
        connect(city.url) as ana,
    ):
        ends = BrokerSettings(f"mqtt://127.0.0.1:{other.mqtt_port}"), BrokerSettings(city.url)
        node, arrivals = await Device().connect(other.mqtt_port), await ana.subscribe("exists topic")
        for kind, payload, value in (("NBIRTH", BIRTH, 7), ("NDATA", DATA, -5)):
            async with linked(tmp_path / "link", *ends, topics=["spBv1.0/#"], sends_all=True):
                await publish(node, f"spBv1.0/g/{kind}/n", payload)
                found = await anext(one async for one in arrivals if kind in one.attributes["topic"])
                assert found.attributes.get("Inputs/Temp") == value
        await Device.close_all()


@pytest.mark.full
@pytest.mark.parametrize("carries", [True, False])
@pytest.mark.parametrize("rules", [[], [{"topic": "log/#", "split": False}]], ids=["default", "whole"])
@conversation
async def test_a_customer_at_the_other_end_gets_no_reading_of_another(tmp_path, rules, carries):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    (tmp_path / "secret").write_text("home")
    write_users(tmp_path / "city", home={"publish": "temp > 0", "carry": carries}, c={"receive": 'truck == "c"'})
    async with (
        edge_broker(tmp_path / "home", mqtt={"payloads": rules}) as home,
        edge_broker(tmp_path / "city") as city,
        connect(city.url, user="c", password="c") as customer,
    ):
        truck, arrivals = await Device().connect(home.mqtt_port), await customer.subscribe("exists temp")
        upstream = BrokerSettings(city.url, "home", str(tmp_path / "secret"))
        async with running_uplink(tmp_path / "outbox", home.url, upstream):
            for payload in (LINES, b"air,truck=c temp=9"):
                await publish(truck, "log/a", payload)
            expected = [9] if rules else [3, 9]
            assert [one.attributes["temp"] for one in await take(arrivals, len(expected))] == expected
        await Device.close_all()
