"""The console's devices: the list, the topic tree, charts and gateways, for operators and for customers."""

import contextlib
import csv
import itertools
import sqlite3
import time

import aiohttp
import msgspec
import pytest

from actors.services.web.console.devices import charts, directory, gateways, index, record, scanning, screen
from actors.services.web.console.key import new_key
from actors.services.web.site import Site
from cluster.client import connect
from cluster.config import config_from
from cluster.mqtt.packets import PubackPacket, PublishPacket
from cluster.output.rows import Row, table_of
from cluster.payloads.device_messages import listed_name, message_kind
from cluster.readings.reading import ReadingColumns
from cluster.testing import LocalCluster
from cluster.users.permission import EVERYTHING_ALLOWED
from cluster.wire.content import About, Content, content_attributes
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.gateway import gateway
from tests.support.mqtt.device import Device
from tests.support.web.browser import served
from tests.web.console_site import ServedConsole, console_for, console_of
from tests.web.fleet_site import set_users
from tests.web.support import STORED, message, store


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in ((screen, "KEPT_S", 0), (directory, "FRESH_S", 0), (gateways, "POLL_S", 0.02)):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setattr(directory, "WAIT_LIMIT_S", 60)  # each request waits for its update


def names(answer):
    return [one["name"] for one in answer["devices"]]


def values(device):
    return {one["name"]: one["text"] for one in device["values"]}


async def chart_of(console, device, *names, **body):
    answer = await console.ask_until("device-chart", lambda one: one["complete"], device=device, names=names, **body)
    return {line["name"]: line for line in answer["lines"]} | {"step_s": answer["step_s"]}


@pytest.mark.slow
async def test_devices_are_named_searched_and_evaluated_by_their_own_interval(tmp_path, monkeypatch):
    monkeypatch.setattr(scanning, "STEP_ROWS", 7)
    monkeypatch.setattr(index, "BATCH_ROWS", 2)

    def every(step_s, until_s, **attributes):
        return [(until_s + n * step_s, {"temp": n, **attributes}) for n in range(5)]

    store(tmp_path, every(60, 600, station="Stopped", topic="a/x/1") + every(3600, 600, station=28, topic="a/x/2"))
    bursts = [(age_s + n, {"device": "bursts", "topic": "a0"}) for age_s in (900, 4500, 8100) for n in range(30)]
    store(tmp_path, [*bursts, (9000, {"topic": "a/y"}), (30, {"n": 1}), (40 * 86_400, {"station": "gone"})], slot=1)
    store(tmp_path, [(30, {"station": 28.0, "hum": 40.5, "topic": "b"})], slot=1)
    store(tmp_path, [(5, {"station": "result", "condition": "warm"})], "condition/warm")
    async with console_of(tmp_path) as console:
        listed = await console.ask("devices")
        assert (listed["total"], listed["silent"], listed["note"]) == (5, 2, "")
        assert names(listed) == ["a/y", "Stopped", "28", "bridge", "bursts"]
        assert values(listed["devices"][2]) == {"hum": "40.5", "temp": "0"}
        unchosen = await console.ask("device-chart", device="28", names=None)
        assert [line["name"] for line in unchosen["lines"]] == ["hum", "temp"]
        assert [(one["name"], one["total"], one["silent"]) for one in listed["levels"]] == [
            *(("a", 3, 2), ("a0", 1, 0), ("b", 1, 0))
        ]
        below = await console.ask("devices", topic="a/x/", order="name")
        assert (names(below), [one["name"] for one in below["levels"]]) == (["28", "Stopped"], ["1", "2"])
        assert names(await console.ask("devices", topic="a/", state="silent", search=" sTOP")) == ["Stopped"]
        assert names(await console.ask("devices", search="%")) == []
        await console.ask("devices", 400, topic="a")
        await console.ask("device", 400, device="gone")

    # The list outlives the process and the output's rows.
    (tmp_path / "output").rename(tmp_path / "expired")
    async with console_of(tmp_path) as console:
        assert names(await console.ask("devices")) == names(listed)
        (tmp_path / "expired").rename(tmp_path / "output")
        (path,) = directory.folder_of(console.config).glob("*.sqlite")
        path.write_bytes(b"damaged" * 1000)
        assert "not up to date" in (await console.ask("devices"))["note"]
        assert names(await console.ask("devices")) == names(listed)


@pytest.mark.full
async def test_the_list_is_updated_while_an_operator_has_another_screen_open(tmp_path, monkeypatch):
    store(tmp_path, [(1, {"station": "a"})])
    async with console_of(tmp_path) as console:
        await console.ask("status")
        monkeypatch.setattr(directory.Directory, "start_update", lambda _: None)
        assert names(await console.ask_until("devices", lambda one: not one["note"])) == ["a"]


@pytest.mark.full
async def test_a_chart_has_any_number_in_reading_time_and_keeps_the_peaks(tmp_path, monkeypatch):
    for module, name, value in ((scanning, "STEP_ROWS", 40), (charts, "SCAN_S", 0), (charts, "POINTS_MAX", 20)):
        monkeypatch.setattr(module, name, value)
    store(tmp_path, [(90_000 + 600 * n, {"station": "a", "t": 99 if n == 50 else 1.0, "on": True}) for n in range(99)])
    store(tmp_path, [(60, {"station": "b", "t": 7, "rssi": -80, "time": 1_500_000_000})])
    async with console_of(tmp_path) as console:
        assert not (await console.ask("device-chart", device="a", names=["t"]))["complete"]
        day = await chart_of(console, "a", "t", "on")
        assert (max(day["t"]["highs"]), day["on"]["states"]) == (99, ["true"])
        assert 10 <= len(day["t"]["times"]) <= 20
        assert day["step_s"] > 600
        assert (await chart_of(console, "a", "t", hours=1))["t"]["values"] == [1] * 7
        assert (await chart_of(console, "b", "t"))["t"]["values"] == [7]
        store(tmp_path, [(1, {"station": "b", "t": 8, "time": 1_400_000_000})])
        misdated = await console.ask_until("device-chart", lambda one: one["complete"], device="b", names=["t"])
        assert (misdated["misdated"], misdated["lines"][0]["values"]) == (True, [7, 8])
        assert min(misdated["lines"][0]["times"]) > 1.6e9
        await console.ask("device-chart", 400, device="b", period=[2, 1])
        both = await chart_of(console, "b", "t", "rssi", period=[1.3e9, 1.6e9])
        assert (both["t"]["times"], both["t"]["values"], both["rssi"]["values"]) == ([1.4e9, 1.5e9], [8, 7], [-80])


def marked(kind, **names):
    return content_attributes(Content(about=About(kind, names), payload=b"a\nb"), 4096)


@pytest.mark.parametrize("keys", [["station"], ["customer", "station"]])
def test_the_vectorised_names_and_kinds_equal_the_definition(keys):
    choices = {
        "station": [None, "", "ñ", 2**63, 28.0, 1e15, 1e-7, True],
        "customer": [None, "acme", 7],
        "device": [None, "d"],
        "topic": [None, "t", "spBv1.0/g/DDATA/n/d"],
    }
    marks = {}, marked("will"), marked("reading", station="s"), message("t", b'{"about":{"kind":"will"}}\n')
    given = [mark | dict(zip(choices, one, strict=True)) for *one, mark in itertools.product(*choices.values(), marks)]
    (rows,) = table_of(0, [Row(n, 1, "p", 1, n, None, 0, 0, one, [], []) for n, one in enumerate(given)]).to_batches()
    for start in (0, 33):
        found = scanning.with_devices(rows[start:], keys)
        assert found["device"].to_pylist() == [listed_name(one, keys, "p") for one in given[start:]]
        assert found["kind"].to_pylist() == list(map(message_kind, given[start:]))


async def test_a_will_makes_a_device_offline_and_does_not_count_as_activity(tmp_path):
    store(tmp_path, [(20, marked("will", station=name) | {"t": 0}) for name in ("p-3", "p-29", "p-100", "unknown")])
    store(tmp_path, [(30, {"station": name, "t": 1, "iccid": 89}) for name in ("p-3", "p-29", "p-100")], slot=1)
    later = marked("command", station="p-3") | {"t": 2}, marked("online", station="p-29"), {"station": "p-100"}
    store(tmp_path, [(10, one) for one in later])
    async with console_of(tmp_path) as console:
        listed = await console.ask("devices", order="name")
        assert (names(listed), listed["silent"]) == (["p-3", "p-29", "p-100"], 1)
        dead, online, _ = listed["devices"]
        assert dead["offline_s"] > dead["seen_s"] == online["seen_s"]
        assert list(values(dead).items()) == [("t", "1"), ("iccid", "89")]
        assert (await chart_of(console, "p-3", "t"))["t"]["values"] == [1]
        assert (await console.ask("device-attributes"))["names"] == ["iccid", "station", "t"]


BORN = [("NBIRTH/n", 1), ("DBIRTH/n/d", None), ("NBIRTH/n2", 1), ("DBIRTH/n2/d", None)]


@pytest.mark.parametrize(
    ("later", "offline"),
    [
        ([("NDEATH/n", 1)], {"g/n", "g/n/d"}),
        ([("NDEATH/n", None)], {"g/n", "g/n/d"}),
        ([("NDEATH/n", 0)], set()),
        ([("NDEATH/n", 1), ("NDEATH/n", 0)], {"g/n", "g/n/d"}),
        ([("DDEATH/n/d", None)], {"g/n/d"}),
        ([("NDEATH/n", 1), ("NBIRTH/n", 2)], {"g/n/d"}),
        ([("NBIRTH/n", 2), ("DBIRTH/n/d", None), ("NDEATH/n", 1)], set()),
    ],
)
def test_a_sparkplug_death_needs_its_births_number_and_covers_the_nodes_devices(tmp_path, later, offline):
    rows = []
    for customer, messages in (("a", BORN + later), ("b", BORN)):
        for at, (rest, number) in enumerate(messages, 1):
            one = {"customer": customer, "topic": f"spBv1.0/g/{rest}"} | ({} if number is None else {"bdSeq": number})
            one |= marked("will") if "DEATH" in rest else {}
            rows.append(Row(0, 1, "p", 1, at, None, at * 10**6, at * 10**6, one, [], []))
    singly = [[one] for one in rows]
    for number, steps in enumerate(([rows], singly, singly[::-1])):  # the logs of exit points are read in any order
        with index.transaction(tmp_path / "history" / f"{number}.sqlite", writes=True) as devices:
            for step in steps:
                (batch,) = table_of(0, step).to_batches()
                devices.add(
                    scanning.sightings_in([scanning.with_devices(batch, ["customer", "station"])], ReadingColumns())
                )
            silent = devices.names(index.Search(since=0, clock=10, silent=True))
            assert silent == {f"a, {name}" for name in offline}


async def test_a_brief_state_survives_merging_and_text_stays_text_in_the_csv(tmp_path, monkeypatch):
    monkeypatch.setattr(charts, "POINTS_MAX", 20)
    states = {50: "=1+1", 51: "ajar"}
    store(tmp_path, [(n, {"station": "@a", "door": states.get(n, "shut"), "n": -(2**60) - 1}) for n in range(200)])
    async with console_of(tmp_path) as console:
        assert (await chart_of(console, "@a", "door"))["step_s"]
        text = (await console.ask("device-csv", device="@a", names=["door", "n"]))["csv"]
    cells = {(row["device"], row["value"]) for row in csv.DictReader(text.splitlines())}
    assert cells == {("'@a", one) for one in ("'=1+1", "ajar", "shut", str(-(2**60) - 1))}


@pytest.mark.slow
async def test_retiring_clears_the_row_and_the_alarms_of_one_device_and_survives_a_restart(tmp_path):
    sections = {"device_key": ["customer", "station"], **STORED}
    fridges = [{"customer": one, "station": "fridge", "serial": n, "t": 9} for n, one in enumerate(["a", "b", "c"])]
    async with edge_broker(tmp_path, **sections) as broker, console_for(broker) as console:
        for name, per in (("named", "customer, station"), ("serial", "serial"), ("shared", "station")):
            await broker.admin.define(name, f"exists t then when t > 8 per {per}")
        async with connect(broker.url) as client:
            await client.publish_many(fridges)
        await console.ask_until("devices", lambda one: one["total"] == 3)
        alarms = (await console.ask_until("alarms", lambda one: one["active"] == 7))["alarms"]
        assert sorted(one["condition"] for one in alarms if one["device"] == "a, fridge") == ["named", "serial"]
        assert await console.ask("device-retire", device="a, fridge") == {"rules": 2}
        assert names(await console.ask("devices")) == ["b, fridge", "c, fridge"]
        await console.ask_until("alarms", lambda one: one["active"] == 5)
        assert [directory.is_listed(broker.config, {"serial": one}) for one in (0, 1)] == [False, True]
        async with connect(broker.url) as client:
            await client.retire(serial=1)
        assert await broker.admin.retire({"serial": "2"}) == 0
        await broker.admin.retire({"serial": 2}, condition="serial")
    directory.folder_of(broker.config).rename(tmp_path / "lost")
    async with edge_broker(tmp_path, **sections) as broker, console_for(broker) as console:
        assert names(await console.ask("devices")) == ["c, fridge"]
        async with connect(broker.url) as client:
            await client.publish(fridges[0])
        await console.ask_until("devices", lambda one: names(one) == ["a, fridge", "c, fridge"])


@pytest.mark.full
async def test_an_index_of_format_1_keeps_its_devices_and_loses_its_side_topics(tmp_path):
    at_s = time.time() - 20 * 86_400
    plug = {"station": ("plug", at_s + 9), "value": ("Offline", at_s + 9), "power": (5, at_s)}
    records = [
        ["plug", at_s + 9, "p", False, "tele/plug/LWT", ["station", "value"], None, 0, plug, False, []],
        *([one, at_s, "p", False, one, ["topic"], None, 0, {"topic": (one, at_s)}] for one in ("cmnd/plug/POWER", "x")),
    ]
    async with edge_broker(tmp_path, mqtt={"payloads": [{"preset": "tasmota"}]}, **STORED) as broker:
        path = directory._path_of(broker.config, 1, EVERYTHING_ALLOWED.receives, "station")
        path.parent.mkdir(parents=True)
        with contextlib.closing(sqlite3.connect(path)) as former, former:
            former.execute("create table device (name text primary key, seen real, due real, words text, record blob)")
            rows = [(*one[:2], msgspec.msgpack.encode(one)) for one in records]
            former.executemany("insert into device values (?, ?, 0, '', ?)", rows)
        async with console_for(broker) as console:
            listed = (await console.ask("devices"))["devices"]
    assert [(one["name"], one["seen_s"]) for one in listed] == [("plug", at_s), ("x", at_s)]


async def test_bounds_are_kept_and_shown(tmp_path, monkeypatch):
    monkeypatch.setitem(index.ROWS_MAX, "device", 60)
    monkeypatch.setattr(record, "VALUES_MAX", 3)
    store(tmp_path, [(100 - n, {"station": f"{n:02}"}) for n in range(70)])
    store(
        tmp_path, [(2, {"station": "69", "old": 1, "older": 2}), (1, message("t" * 999, b"\xff" * 9000, station="69"))]
    )
    async with console_of(tmp_path) as console:
        listed = await console.ask("devices", order="name", page=7)
        assert (listed["total"], listed["page"], names(listed)[0]) == (60, 1, "60")
        assert "limit of 60 devices" in listed["note"]
        device = await console.ask("device", device="69")
        assert (len(device["values"]), device["has_more_values"], len(values(device)["topic"])) == (3, True, 259)
        assert (device["message"]["payload"][:5], device["message"]["is_cut"]) == ("ff ff", True)
        assert device["message"]["bytes"] == 9000


@pytest.mark.full
async def test_a_customer_sees_only_the_readings_that_its_role_allows(tmp_path):
    own = {"receive": 'customer == "{user}"'}
    set_users(tmp_path, {"recent": own | {"past": "1h"}, "live": own}, bolt={"role": "recent"}, portal={"role": "live"})
    store(
        tmp_path,
        [
            (7200, {"station": "truck", "customer": "bolt", "temp": 1, "earlier": 1, "topic": "earlier/1"}),
            (7200, {"station": "earlier", "customer": "bolt"}),
            (60, message("bolt/1", b'{"temp": 2}', station="truck", customer="bolt", temp=2)),
            (30, message("acme/1", b"secret", station="truck", customer="acme", temp=3, secret=1)),
            (30, {"station": "secret", "customer": "acme", "edge.publisher": "sensor"}),
            (20, {"station": "truck", "customer": "bolt", "0.customer": "acme", "0.secret": 1, "1.customer": "bolt"}),
        ],
    )
    async with console_of(tmp_path) as console:
        acme, bolt = await console.log_in("acme"), await console.log_in("bolt")
        everything = await console.ask("devices")
        assert (everything["total"], [one["name"] for one in everything["gateways"]]) == (4, ["bridge"])
        assert names(await console.ask("devices", token=acme)) == ["secret", "truck"]
        listed, truck = (
            await console.ask("devices", token=bolt),
            await console.ask("device", token=bolt, device="truck"),
        )
        assert (listed["total"], names(listed), listed["gateways"]) == (1, ["truck"], [])
        assert (truck["message"]["payload"], truck["message"]["format"]) == ('{"temp": 2}', "json")
        assert not [word for word in ("secret", "acme", "earlier") if word in str([listed, truck])]
        for user, name, expected in ((None, "bolt, truck", [1, 2]), (acme, "truck", [3]), (bolt, "truck", [2])):
            assert (await chart_of(console, name, "temp", token=user))["temp"]["values"] == expected
        for name in ("device", "device-chart", "device-csv", "device-message"):
            for hidden in ("secret", "earlier"):
                assert "is listed" in (await console.ask(name, 400, token=bolt, device=hidden))["error"]
        await console.ask("device-retire", 403, token=bolt, device="truck")
        assert (await chart_of(console, "truck", "temp", token=bolt, period=[0, 1e10]))["temp"]["values"] == [2]
        assert not {"secret", "earlier"} & set((await console.ask("device-attributes", token=bolt))["names"])
        assert "'past'" in (await console.ask("devices", 403, token=await console.log_in("portal")))["error"]

        set_users(tmp_path, {"customer": {"receive": "temp == 1", "past": "all"}})
        assert (await chart_of(console, "truck", "temp", token=acme))["temp"]["values"] == [1]


async def test_without_an_output_the_list_names_the_setting(tmp_path):
    config = config_from({"data_directory": str(tmp_path)})
    async with (
        LocalCluster(config=config) as cluster,
        served(Site(config, cluster.connect, admin=cluster.admin)) as url,
        aiohttp.ClientSession(url) as http,
    ):
        listed = await ServedConsole(cluster, config, url, new_key(config), http).ask("devices")
    assert (listed["total"], "output.path" in listed["note"]) == (0, True)


@pytest.mark.slow
async def test_a_gateway_that_is_cut_off_stays_listed_and_a_payload_is_shown_without_being_stored(tmp_path):
    def states(answer):
        return [(one["name"], one["connected"]) for one in answer["gateways"]]

    output = {"path": "output", "all": True, "payloads": False, "segment_age_s": 0.05}
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city", output=output) as city:
        async with console_for(city) as console:
            async with gateway(tmp_path, home, city.url, outbox={"send": "all"}) as running:
                await running.up.subscribed()
                await console.ask_until("devices", lambda one: states(one) == [("house-7", True)])
                sensor = await Device().connect(home.mqtt_port)
                sensor.send(PublishPacket(topic="hall", payload=b"t|20.5", qos=1, packet_id=1, retain=True))
                await sensor.get(PubackPacket)
                await Device.close_all()
                listed = await console.ask_until("devices", lambda one: one["total"])
                assert (names(listed), listed["devices"][0]["gateway"]) == (["house-7/hall"], "house-7")
            await console.ask_until("devices", lambda one: states(one) == [("house-7", False)])
        async with console_for(city) as console:
            await console.ask_until("devices", lambda one: one["cut_off"] == ["house-7"])
            assert (await console.ask("device", device="house-7/hall"))["message"]["payload"] is None
            shown = (await console.ask("device-message", device="house-7/hall"))["message"]
            assert (shown["payload"], shown["format"]) == ("t|20.5", "ultralight")
            assert ["t", "20.5"] in shown["attributes"]
