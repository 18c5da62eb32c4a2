"""Split messages across links: each reading crosses once, and so does the original if all of them do."""

import json

import cbor2
import pytest

from actors.services.links.running import LinkSettings, running_link
from cluster import connect
from cluster.links.directions import LinkOptions
from cluster.payloads.decoded import READINGS_MAX
from cluster.payloads.reader import PayloadReader
from cluster.uplink import destination
from cluster.uplink.settings import BrokerSettings
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.links import linked, publish, replayed, retained_at, subscribed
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


PACKS = [
    LINES,
    cbor2.dumps([{"truck": "c", "temp": 1}, {"truck": "a", "temp": 2}]),
    b"air,truck=c temp=1\nbroken line\nair,truck=a temp=2",
    json.dumps([{"truck": "a", "temp": n} for n in range(999)] + [{"truck": "c", "temp": 0}]).encode(),
    b"end",
]


@pytest.mark.full
@pytest.mark.parametrize("is_backlog", [False, True], ids=["live", "backlog"])
@pytest.mark.parametrize("way", ["uplink", "restricted uplink", "link", "from mqtt", "to mqtt"])
@conversation
async def test_a_subscriber_at_the_other_end_gets_the_original_once_and_a_customer_its_readings(
    tmp_path, way, is_backlog
):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    (tmp_path / "secret").write_text("home")
    role = {"publish": "topic starts_with 'log/'", "carry": way != "restricted uplink"}
    write_users(tmp_path / "city", home=role, c={"receive": 'truck == "c"'}, ana={"receive": "all"})
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city") as city:

        async def subscriber(user, name):
            device = await Device().connect(city.mqtt_port, name, username=user, password=user.encode())
            await device.subscribe("log/#")
            return device

        async def received(device, count):
            return [(await device.message())[1] for _ in range(count)]

        def forwarder():
            url = f"mqtt://127.0.0.1:{city.mqtt_port}" if way == "to mqtt" else city.url
            upstream = BrokerSettings(url, "home", str(tmp_path / "secret"))
            if way.endswith("uplink"):
                return running_uplink(tmp_path / "outbox", home.url, upstream)
            source = f"mqtt://127.0.0.1:{home.mqtt_port}" if way == "from mqtt" else home.url
            return linked(tmp_path / "link", source, upstream, topics=["log/#"], sends_all=True)

        async def send():
            for payload in PACKS:
                await publish(truck, "log/a", payload)
            await publish(truck, "log/kept", LINES, retain=True)

        truck, ana, customer = (
            await Device().connect(home.mqtt_port),
            await subscriber("ana", "a"),
            await subscriber("c", "c"),
        )
        if is_backlog:
            async with forwarder():
                pass
            await send()
        async with forwarder():
            if not is_backlog:
                await send()
            got = await received(ana, len(PACKS) + 1)
            assert [one for one in got if one != LINES] == PACKS[1:]
            assert {json.loads(one)["truck"] for one in await received(customer, 5)} == {"c"}
            assert await received(await subscriber("ana", "late"), 1) == [LINES]
        await Device.close_all()


@pytest.mark.full
@pytest.mark.parametrize(
    ("privacy", "has_original"),
    [("{without: [name]}", True), ("{without: [driver]}", False)],
)
@conversation
async def test_the_original_crosses_only_if_no_privacy_rule_changes_a_reading(tmp_path, privacy, has_original):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    (tmp_path / "rules.yaml").write_text(f"privacy: {privacy}")
    payload = b'[{"temp": 1}, {"temp": 2, "driver": 7}]'
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city") as city:
        truck, ana = await Device().connect(home.mqtt_port), await subscribed(city.mqtt_port, "ana", "log/#")
        async with linked(tmp_path / "link", home.url, city.url, tmp_path / "rules.yaml", sends_all=True):
            await publish(truck, "log/a", payload)
            assert (await ana.message())[1] == (payload if has_original else b'{"temp":1}')
        await Device.close_all()


@pytest.mark.full
@pytest.mark.parametrize("never", ["exists patient", "exists patient and patient == 7"])
@conversation
async def test_a_reading_that_never_leaves_keeps_its_whole_message_on_the_site(tmp_path, never):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    (tmp_path / "rules.yaml").write_text(f"privacy: {{never: {never}}}")
    pulses = [{"n": "pulse", "v": 61}, {"n": "pulse", "v": 140, "t": 60}]
    private = [
        json.dumps([{"bn": "bed7/", "bt": 1790000000, "n": "patient", "v": 7}, *pulses]).encode(),
        b'[{"pulse": 140}, {"patient": 7}, {"pulse": 61}]',
        b"ward,patient=7 beds=1\nward patient=7\nvitals pulse=140",
        b'{"pulse": 140}\n{"patient": 7',
    ]
    public = b'[{"temp": 1}, {"temp": 2}]'
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city") as city:
        bed, ana = await Device().connect(home.mqtt_port), await subscribed(city.mqtt_port, "ana", "log/#")
        async with linked(tmp_path / "link", home.url, city.url, tmp_path / "rules.yaml", sends_all=True):
            for payload in (*private, public):
                await publish(bed, "log/a", payload)
            assert (await ana.message())[1] == public
        await Device.close_all()


@pytest.mark.full
@pytest.mark.parametrize("count", [1, 400], ids=["short", "cut"])
@conversation
async def test_a_whole_message_that_is_forwarded_without_its_mark_gets_it(tmp_path, monkeypatch, count):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    (tmp_path / "secret").write_text("home")
    write_users(tmp_path / "city", home={"publish": "all", "carry": True}, c={"receive": 'truck == "c"'})
    encoded = destination.encoded

    def without_mark(reading, *limits):  # as a gateway of 0.26 sends it
        reading.attributes.pop("payload.mixed", None)
        return encoded(reading, *limits)

    monkeypatch.setattr(destination, "encoded", without_mark)
    mixed, own = (
        json.dumps([{"truck": truck, "temp": n} for n, truck in enumerate(["c"] * count + [other, "c"])]).encode()
        for other in "ac"
    )
    rules = {"payloads": [{"topic": "#", "split": False}]}
    async with edge_broker(tmp_path / "home", mqtt=rules) as home, edge_broker(tmp_path / "city") as city:
        truck = await Device().connect(home.mqtt_port)
        customer = await Device().connect(city.mqtt_port, "c", username="c", password=b"c")
        await customer.subscribe("log/#")
        upstream = BrokerSettings(city.url, "home", str(tmp_path / "secret"))
        async with running_uplink(tmp_path / "outbox", home.url, upstream):
            for payload in (mixed, own):
                await publish(truck, "log/a", payload)
            assert (await customer.message())[1] == own
        await Device.close_all()


@pytest.mark.full
@conversation
async def test_every_reading_of_a_long_backlog_crosses_once(tmp_path):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    numbers = range(READINGS_MAX)
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city") as city, connect(city.url) as sdk:
        truck, arrivals = await Device().connect(home.mqtt_port), await sdk.subscribe("exists n")
        async with running_uplink(tmp_path / "outbox", home.url, BrokerSettings(city.url)):
            for _ in range(2):  # the second one finds a wider publish window
                await publish(truck, "log/a", json.dumps([{"n": n} for n in numbers]).encode())
                assert [one.attributes["n"] for one in await take(arrivals, len(numbers))] == list(numbers)
        await Device.close_all()


@pytest.mark.full
@conversation
async def test_a_message_beyond_the_first_window_is_not_refused_if_its_original_is(tmp_path):
    for name in ("home", "city"):
        (tmp_path / name).mkdir()
    write_users(tmp_path / "city", site={"publish": "all", "receive": "all", "carry": True, "interest": "filter"})
    (secret := tmp_path / "secret").write_text("site")
    numbers = range(300)
    padded = json.dumps([{"n": n} for n in numbers], indent=500).encode()  # over 8 times the size of its readings
    async with (
        edge_broker(tmp_path / "home") as home,
        edge_broker(tmp_path / "city") as city,
        connect(city.url, user="site", password="site") as sdk,
    ):
        truck, arrivals = await Device().connect(home.mqtt_port), await sdk.subscribe("exists n")
        upstream = BrokerSettings(city.url, user="site", password_file=str(secret))
        async with running_uplink(tmp_path / "outbox", home.url, upstream):
            await publish(truck, "log/a", padded)
            assert [one.attributes["n"] for one in await take(arrivals, len(numbers))] == list(numbers)
        await Device.close_all()
