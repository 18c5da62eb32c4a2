"""An edge with an upstream and privacy rules, through real brokers, sockets, files and commands."""

import asyncio
import json
import urllib.request

import aiomqtt
import msgspec
import pytest

from actors.broker.edge import privacy_file
from actors.broker.edge.settings import load_edge_settings
from actors.broker.edge.site import LocalUplink
from actors.tools.commands.status import uplink_line
from cluster import connect
from cluster.config import load_config
from cluster.errors import ConfigError
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.edge_commands import ask, edge, invoke, status_when, write
from tests.support.conversation import conversation
from tests.support.manual import ROOT


@pytest.fixture(autouse=True)
def quick_reloads(monkeypatch):
    monkeypatch.setattr(privacy_file, "POLL_S", 0.01)


@pytest.mark.full
@conversation
async def test_a_site_with_users_sends_what_its_rules_allow_and_receives_commands(tmp_path):
    (tmp_path / "data").mkdir()
    write_users(tmp_path / "data", device={"publish": "all", "receive": "all"})
    rules = {"never": 'kind == "door"', "without": ["name"]}
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        readings = await app.subscribe("exists kind")
        path = write(tmp_path, upstream=city.url, prefix="h7", down="exists on", privacy=rules, outbox={"send": "all"})
        async with edge(path) as home:
            async with aiomqtt.Client("127.0.0.1", home.mqtt_port, username="device", password="device") as device:
                await device.subscribe("lamp", qos=1)
                await device.publish("door", '{"kind": "door"}', qos=1)
                await device.publish("door", '{"open": true}', qos=1)
                await device.publish("air/Ana", '{"kind": "air", "name": "Ana"}', qos=1)
                got = await anext(readings)
                assert (got.attributes["topic"], got.content) == ("h7/air/_", b'{"kind":"air"}')
                found = await status_when(path, lambda one: one["up"]["sent"] and one["down"]["source_connected"])
                await app.publish({"topic": "h7/lamp", "on": True})
                assert json.loads((await anext(device.messages)).payload)["on"] is True
            assert found["up"]["withheld"] == {"never": 1, "unknown": 1}
            shown = await ask(path, "status")
            assert (shown.exit_code, shown.output.splitlines()[0]) == (0, f"house -> {city.url}")
            assert "unknown: `never` is unknown for it" in shown.output
            assert (await asyncio.to_thread(uplink_line, home.config))[0].startswith(
                f"the uplink to {city.url} is connected"
            )
            assert json.loads((await ask(path, "sent")).output)["payload"] == '{"kind":"air"}'
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with await asyncio.to_thread(opener.open, f"http://{home.coordinator.metrics_address}/metrics") as page:
                assert b'kittiwake_outbox_withheld_total{direction="up",rule="never"} 1' in page.read()
    assert "no uplink runs" in (await ask(path, "status")).output


@conversation
async def test_an_outage_is_healthy_until_max_cut(tmp_path, unreachable):
    path = write(tmp_path, upstream=unreachable, down="exists on")
    async with edge(path):
        await status_when(path, lambda one: one["up"]["cut_s"] > 0)
        assert [(await ask(path, "status", "--max-cut", limit)).exit_code for limit in ("1h", "0")] == [0, 1]


@pytest.mark.full
@conversation
async def test_nothing_leaves_before_valid_rules_and_a_broken_edit_keeps_them(tmp_path):
    lines = []
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        readings, keys = await app.subscribe("exists n"), {"upstream": city.url, "outbox": {"send": "all"}}
        path = write(tmp_path, **keys, privacy={"withuot": ["name"]})
        async with edge(path, lines) as home, connect(home.url) as sensor:
            await sensor.publish({"n": 1, "name": "Ana"})
            await status_when(path, lambda one: one["up"]["waiting"] == 1 and one["up"]["connected"])
            shown = await ask(path, "status")
            assert shown.exit_code == 1
            assert "nothing leaves until it is fixed" in shown.output
            assert "privacy.withuot: no such key (did you mean without?)" in lines[-1]

            write(tmp_path, **keys, privacy={"without": ["name"]})
            assert "name" not in (await anext(readings)).attributes

            write(tmp_path, **keys)  # as if an editor had written only half of the file
            found = await status_when(path, lambda one: one["problems"])
            assert "the previous rules stay in force" in found["problems"][0]
            await sensor.publish({"n": 2, "name": "Ana"})
            assert "name" not in (await anext(readings)).attributes

            write(tmp_path, **keys, privacy={})
            await status_when(path, lambda one: not one["problems"])
            await sensor.publish({"n": 3, "name": "Ana"})
            assert (await anext(readings)).attributes["name"] == "Ana"
    async with edge(write(tmp_path), lines):
        assert "there is no upstream" in lines[-1]


@conversation
async def test_a_condition_sends_only_its_results_and_skips_private_readings(tmp_path):
    conditions = {"hot": "exists t then when t > 30 per room", "other": "exists t then when t > 0 per room"}
    rules = {"readings": "none", "results": ["hot"], "never": "exists patient"}
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        everything = await app.subscribe()
        path = write(tmp_path, upstream=city.url, conditions=conditions, privacy=rules, outbox={"send": "all"})
        async with edge(path) as home, connect(home.url) as sensor:
            while any(one.state != "running" for one in await sensor.conditions()):
                await asyncio.sleep(0.01)
            await sensor.publish_many([{"t": 39, "room": 1, "patient": 7}, {"t": 20, "room": 1}, {"t": 31, "room": 1}])
            got = (await anext(everything)).attributes
            assert (got["condition"], got["what"], got["t"]) == ("hot", "entered", 31)
            assert "condition_scope" not in got
            await sensor.publish({"t": 21, "room": 1})
            assert (await anext(everything)).attributes["what"] == "left"
            late = await app.subscribe('condition == "hot"', initial="valid")
            assert [one.attributes["what"] for one in await late.caught_up()] == ["left"]


@conversation
async def test_a_report_lacks_the_readings_with_a_nested_or_skipped_private_value(tmp_path):
    conditions = {"peak": "exists t then show max(t) as peak within 10 readings"}
    rules = {"readings": "none", "results": ["peak"], "never": "exists patient"}
    private = ['"ward": {"patient": 7}', '"patient": {"id": 7}', '"patient": nan', f'"patient": "{"x" * 70_000}"']
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        reports = await app.subscribe("exists peak")
        path = write(tmp_path, upstream=city.url, conditions=conditions, privacy=rules, outbox={"send": "all"})
        async with edge(path) as home, connect(home.url) as sensor:
            while any(one.state != "running" for one in await sensor.conditions()):
                await asyncio.sleep(0.01)
            await sensor.publish({"t": 39, "ward.patient": 7})
            async with aiomqtt.Client("127.0.0.1", home.mqtt_port) as device:
                for member in private:
                    await device.publish("ward", f'{{"t": 39, {member}}}', qos=1)
                await device.publish("ward", '{"t": 21}', qos=1)
            assert (await anext(reports)).attributes["peak"] == 21


@pytest.mark.full
@conversation
async def test_a_queued_result_stays_if_never_has_become_stricter(tmp_path, unreachable):
    conditions = {"hot": "exists t then when t > 30 per room"}
    keys, lines = {"conditions": conditions, "outbox": {"send": "all"}}, []
    rules = {"readings": "none", "results": ["hot"]}

    async def alarm(home, **reading):
        async with connect(home.url) as sensor:
            while any(one.state != "running" for one in await sensor.conditions()):
                await asyncio.sleep(0.01)
            await sensor.publish(reading)

    path = write(tmp_path, upstream=unreachable, privacy=rules, **keys)
    async with edge(path) as home:
        await alarm(home, t=39, room=1, patient=7)
        await status_when(path, lambda one: one["up"]["waiting"])
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        results = await app.subscribe("exists room")
        write(tmp_path, upstream=city.url, privacy=rules | {"never": "exists patient"}, **keys)
        async with edge(path, lines) as home:
            await alarm(home, t=31, room=2)
            assert (await anext(results)).attributes["room"] == 2
            assert set((await status_when(path, lambda one: one["up"]["sent"]))["up"]["withheld"]) == {"redefined"}
    assert "also for local subscribers" in lines[-1]


@pytest.mark.full
@pytest.mark.parametrize("send", ["wanted", "all"])
@conversation
async def test_an_edge_is_listed_upstream_while_it_is_connected(tmp_path, send):
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        changes = aiter(app.sources("exists edge"))
        async with edge(write(tmp_path, upstream=city.url, outbox={"send": send})):
            what, card = await anext(changes)
            assert (what, card.details["edge"], card.details.keys()) == ("added", "house", {"edge", "cut_s"})
            assert (await asyncio.to_thread(invoke, "status")).output.startswith("house -> ")  # of the two that run
        assert await anext(changes) == ("removed", card)


@conversation
async def test_refused_readings_are_listed_and_retried(tmp_path):
    (tmp_path / "city").mkdir()
    write_users(tmp_path / "city", house={"publish": "n > 1", "carry": True})
    (tmp_path / "secret").write_text("house\n")
    async with edge_broker(tmp_path / "city") as city:
        upstream = {"url": city.url, "user": "house", "password_file": "secret"}
        path = write(tmp_path, upstream=upstream, outbox={"send": "all"})
        async with edge(path) as home, connect(home.url) as sensor:
            await sensor.publish({"n": 1})
            await status_when(path, lambda one: one["up"]["refused"])
            assert "publishes only n > 1" in json.loads((await ask(path, "refused")).output)["reason"]
            assert (await ask(path, "status")).exit_code == 1
            assert (await ask(path, "refused", "--retry")).stdout == "1 reading queued again\n"


def test_check_shows_what_would_leave():
    example = str(ROOT / "configs" / "edge.yaml")
    assert invoke("check", example).output == f"{example} is valid\n"
    lines = '{"kind": "meter", "power": 2349, "name": "Ana"}\n\n{"no2": 12}\n'
    meter, unknown = map(json.loads, invoke("check", example, "-", "--topic", "meter", input=lines).output.splitlines())
    assert (meter["payload"], meter["removed"]) == ('{"kind":"meter","power":2300,"house":7}', ["name"])
    assert meter["attributes"]["topic"] == "houses/7/meter"
    assert (unknown["leaves"], unknown["rule"]) == (False, "unknown")
    assert "not a flat JSON object" in invoke("check", example, "[").output


def test_check_shows_each_reading_of_a_split_message(tmp_path):
    path = tmp_path / "edge.yaml"
    path.write_text("mqtt: {}\n")
    lines = invoke("check", str(path), '[{"n": 1}, {"n": 2}]', "--topic", "t").stdout.splitlines()
    assert [json.loads(line)["attributes"]["n"] for line in lines] == [1, 2]


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"privacy": {"never": "a = = 1"}}, "edge.yaml:9: privacy: never: "),
        ({"privacy": None}, "privacy is missing or empty"),
        ({"privacy": {"results": ["hot"]}}, "'hot' was not in `conditions`"),
        ({"privcy": {}}, "privcy: no such key"),
        ({"outbox": {"bytes": "much"}}, "is not a size"),
        ({"down": ["a >"]}, "down: "),
        ({"prefix": "a/#"}, "prefix: "),
        ({"upstream": {"url": "localhost", "ca": "ca.pem"}}, "must begin with kittiwakes://"),
    ],
)
def test_check_reports_a_mistake(tmp_path, keys, error):
    result = invoke("check", write(tmp_path, **keys))
    assert result.exit_code == 1
    assert error in result.output


def test_a_detached_cluster_refuses_an_upstream(tmp_path):
    path = write(tmp_path, upstream="localhost")
    config = load_config(path)
    store, ray = msgspec.structs.replace(config.store, url="x"), msgspec.structs.replace(config.ray, address="x")
    with pytest.raises(ConfigError, match="kittiwake link"):
        LocalUplink(msgspec.structs.replace(config, store=store, ray=ray), load_edge_settings(path), path)
