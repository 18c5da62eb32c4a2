"""Withdrawals cross links and uplinks whatever a role or filter tests, and their notices reach nobody else."""

import pytest

from cluster import connect
from cluster.config import Config, Layers
from cluster.language import parse
from cluster.testing import LocalCluster
from cluster.uplink.settings import BrokerSettings
from cluster.wire.results import SHARED_ATTRIBUTE
from cluster.wire.retention import REMOVALS, REMOVALS_FILTER, WITHDRAWALS, WITHDRAWALS_FILTER
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.gateway import gateway
from tests.support.brokers.links import linked, publish, retained_at, subscribed
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.mqtt.mosquitto import NEEDED, mosquitto
from tests.support.waiting import take, until

STATION = {"publish": "all", "receive": "all"}


@pytest.mark.full
@pytest.mark.parametrize("forwarded", [None, False, True])
@conversation
async def test_withdrawals_cross_although_the_role_tests_attributes(tmp_path, forwarded):
    (tmp_path / "home").mkdir()
    (tmp_path / "secret").write_text("air")
    role = {"receive": 'kind == "air" and (missing condition or condition == "good")'}
    write_users(tmp_path / "home", air=role, station=STATION)
    async with (
        edge_broker(tmp_path / "home", valid={} if forwarded is None else {"forwarded": forwarded}) as home,
        edge_broker(tmp_path / "city") as city,
        connect(home.url, user="station", password="station") as station,
    ):
        source = BrokerSettings(home.url, "air", str(tmp_path / "secret"))
        device = await Device().connect(home.mqtt_port, "device", username="station", password=b"station")
        payloads = {"plain": "", "own": ', "condition": "good"', "full": f', "wave": {list(range(300))}'}
        async with linked(tmp_path / "link", source, city.url, sends_all=True) as link:
            for topic, more in payloads.items():
                await publish(device, topic, f'{{"kind": "air"{more}}}'.encode(), retain=True)
            await station.publish({"kind": "air"}, valid_for=600, key="by key")
            sequence = await station.publish({"kind": "air"}, valid_for=600, key="by sequence")
            await until(lambda: link.forward.status().sent == 5)
            assert retained_at(city) == (3 if forwarded is False else 5)
            await station.unpublish(key="by key")
            await station.unpublish(sequence)
            for topic in payloads:
                await publish(device, topic, b"", retain=True)
            await until(lambda: retained_at(city) == 0)
            status = link.forward.status()
            assert (status.taken, status.problems, status.last_loss) == (5, [], "")
        await Device.close_all()


@conversation
async def test_a_notice_reaches_only_a_filter_that_asks_for_it_and_a_role_that_admits_the_reading(tmp_path):
    roles = {
        "station": STATION,
        "air": {"receive": 'kind == "air"'},
        "water": {"receive": 'kind == "water"'},
        "alarms": {"receive": 'condition == "$removed" or kind == "water"'},
    }
    write_users(tmp_path, **roles)
    async with (
        edge_broker(tmp_path) as home,
        connect(home.url, user="station", password="station") as station,
        connect(home.url, user="air", password="air") as air,
        connect(home.url, user="water", password="water") as water,
        connect(home.url, user="alarms", password="alarms") as alarms,
    ):
        reading = {"kind": "air", "secret": 7, "condition": "good"}
        await station.publish(reading, valid_for=600, key="k")
        asking = [await one.subscribe(f"{REMOVALS_FILTER} or exists last") for one in (air, water, alarms)]
        others = [await station.subscribe(text) for text in ("exists kind", "exists kind and exists condition")]
        await station.unpublish(key="k")
        for kind in ("air", "water"):
            await station.publish({"kind": kind, "last": True, "condition": "good"})
        [notice] = await take(asking[0], 1)
        assert notice.publisher == REMOVALS
        assert {name: one for name, one in notice.attributes.items() if name != SHARED_ATTRIBUTE} == reading
        for subscription in (*asking[1:], *others):
            assert "last" in (await take(subscription, 1))[0].attributes


@pytest.mark.parametrize("by_key", [True, False])
@conversation
async def test_notices_start_when_an_uplink_asks_for_them_at_any_connection_point(by_key):
    async with (
        LocalCluster(config=Config(layers=Layers(connection_points=3))) as cluster,
        cluster.connect("holder", connection_point=0) as holder,
        cluster.connect("remover", connection_point=1) as remover,
        cluster.connect("link", connection_point=2) as link,
    ):
        hidden = await link.subscribe(f"exists `{SHARED_ATTRIBUTE}` and exists n")
        for n in (1, 2):
            sequence = await holder.publish({"n": n}, valid_for=60, key="k")
            await (remover.unpublish(key="k") if by_key else holder.unpublish(sequence))
            await link.subscribe(REMOVALS_FILTER)
        assert (await take(hidden, 1))[0].attributes["n"] == 2


@pytest.mark.full
@conversation
async def test_the_sdk_s_withdrawals_travel_down_and_do_not_return(tmp_path):
    async with (
        edge_broker(tmp_path / "home", valid={"forwarded": True}) as home,
        edge_broker(tmp_path / "city") as city,
        connect(city.url) as operator,
        connect(home.url) as device,
        gateway(tmp_path, home, city.url, down=["exists setpoint"], outbox={"send": "all"}) as both,
    ):
        await both.up.subscribed()
        await both.down.subscribed()
        await operator.publish({"setpoint": 21}, valid_for=600, key="house-7/heating")
        await until(lambda: retained_at(home) == 1)
        await operator.unpublish(key="house-7/heating")
        await until(lambda: retained_at(home) == 0)
        await operator.publish({"setpoint": 22}, valid_for=600, key="house-7/heating")
        await until(lambda: both.down.status().sent == 2)
        await device.publish({"n": 1})
        await until(lambda: both.up.status().sent == 1)
        assert (retained_at(home), retained_at(city), both.up.status().taken) == (1, 1, 1)


@NEEDED
@conversation
async def test_an_mqtt_broker_gets_one_empty_message_for_a_withdrawal(tmp_path):
    with mosquitto() as port:
        async with edge_broker(tmp_path / "home") as home, linked(tmp_path / "l", home.url, f"mqtt://127.0.0.1:{port}"):
            sender, watcher = await Device().connect(home.mqtt_port, "sender"), await subscribed(port, "watcher", "#")
            for payload in (b"1", b"", b"2"):
                await publish(sender, "a", payload, retain=True)
                assert (await watcher.message())[1] == payload
            await Device.close_all()


@pytest.mark.full
@conversation
async def test_a_reading_that_imitates_a_notice_does_not_pass_the_filter(tmp_path):
    async with (
        edge_broker(tmp_path / "home") as home,
        edge_broker(tmp_path / "city") as city,
        connect(home.url) as station,
        connect(city.url) as app,
        linked(tmp_path / "link", home.url, city.url, filter=parse("exists public"), sends_all=True),
    ):
        readings = await app.subscribe("exists n")
        await station.publish({"n": 1, SHARED_ATTRIBUTE: "$withdrawn"})
        await station.publish({"n": 2, "public": True})
        assert (await take(readings, 1))[0].attributes["n"] == 2


@pytest.mark.parametrize("valid", [{}, {"forwarded": True}], ids=["default", "edge"])
@conversation
async def test_earlier_values_stay_retained_and_a_sink_for_all_alarms_gets_no_notice(tmp_path, valid):
    async with (
        edge_broker(tmp_path / "home", valid=valid) as home,
        edge_broker(tmp_path / "city") as city,
        connect(home.url) as station,
    ):
        pager = await station.subscribe("exists condition or exists end")
        await station.publish({"n": 1}, valid_for=600, key="a")
        async with linked(tmp_path / "link", home.url, city.url, sends_all=True) as link:
            await until(lambda: link.forward.status().sent == 1)
            assert retained_at(city) == 1
            await station.unpublish(key="a")
            await until(lambda: retained_at(city) == 0)
        await station.publish({"end": 1})
        assert (await anext(pager)).attributes == {"end": 1}


@conversation
async def test_a_repeated_withdrawal_is_reported_but_its_key_is_hidden_from_a_restricted_role(tmp_path):
    write_users(tmp_path, station=STATION, public={"receive": "missing patient"})
    async with (
        edge_broker(tmp_path) as home,
        connect(home.url, user="station", password="station") as station,
        connect(home.url, user="public", password="public") as public,
    ):
        await station.subscribe(REMOVALS_FILTER)
        full, restricted = [await one.subscribe(f"{WITHDRAWALS_FILTER} or exists end") for one in (station, public)]
        await station.unpublish(key="ward-3/ana")  # nothing is left to remove, as when a crash interrupted the first
        await station.publish({"end": 1})
        assert (await anext(full)).publisher == WITHDRAWALS
        assert (await anext(restricted)).attributes == {"end": 1}
