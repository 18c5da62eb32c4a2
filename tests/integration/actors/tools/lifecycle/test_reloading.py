"""`kittiwake reload`, SIGHUP and `kittiwake config check`, against real brokers."""

import asyncio
import contextlib
import json
import os
import signal
import ssl
import subprocess
import sys
import urllib.request
from types import SimpleNamespace

import pytest
import yaml
from click.testing import CliRunner

from actors import launch
from actors.broker.edge.broker import single_process_broker
from actors.broker.edge.settings import load_edge_settings
from actors.broker.edge.site import LocalUplink
from actors.broker.startup.local_ray import UnsuitableRay
from actors.broker.startup.run_files import read_run_file
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.cli import main
from actors.services.sinks.supervisor import running_sinks
from actors.tools.commands.broker import started_file
from actors.tools.lifecycle import reloading as module
from cluster import connect
from cluster.config import load_config
from cluster.config.changes import differing
from cluster.coordinator.machine import Coordinator
from cluster.errors import ConfigError, KittiwakeError
from tests.support.clients.cli import without_name
from tests.support.conversation import conversation
from tests.support.rules.zone_files import collection, feature
from tests.support.selection import slow
from tests.support.waiting import until

BASE = {
    "data_directory": "data",
    "client_port": {"port": 0},
    "mqtt": {"port": 0},
    "metrics": {"enabled": False},
    "web": {"enabled": False},
}
WARM = "exists t then when t > 8 per truck"
HOT = "exists t then when t > 20 per truck"


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("actors.tools.commands.running.SIGNALS", ())  # the commands run in a thread
    monkeypatch.setattr(module, "FOLLOW_S", 0.01)
    return tmp_path / "c.yaml"


def write(path, **sections):
    merged = {key: value | sections.pop(key, {}) for key, value in BASE.items() if isinstance(value, dict)}
    path.write_text(yaml.safe_dump(BASE | merged | sections))


async def kittiwake(*words, code=0):
    result = await asyncio.to_thread(CliRunner().invoke, main, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return without_name(result.output)


@contextlib.asynccontextmanager
async def serving(path, **sections):
    """Run a broker as `kittiwake edge` does, but without its uplink."""
    write(path, **sections)
    site = LocalUplink(load_config(path), load_edge_settings(str(path)), str(path))
    with module.ignoring_hangups():
        async with (
            single_process_broker(site.config) as broker,
            running_sinks(broker.config, print),
            module.reloading(site.config, started_file(site, str(path)), print),
        ):
            yield broker


@conversation
async def test_settings_are_neither_compared_with_nor_sent_to_another_release(path):
    async with serving(path) as broker:
        broker.coordinator.process["release"] = "0.26.0"
        write(path, conditions={"new": HOT})
        assert "the cluster runs 0.26.0, and this command is" in await kittiwake("reload", code=1)
        assert await broker.admin.conditions() == []
        status = await kittiwake("status")
        assert "could not be compared with the running cluster: the cluster runs 0.26.0" in status
        assert "differs" not in status


@pytest.mark.full
@conversation
async def test_conditions_change_live_and_unchanged_ones_keep_their_state(path):
    async with serving(path, conditions={"kept": WARM, "old": WARM}) as broker, connect(broker.url) as client:
        assert "no changes" in await kittiwake("reload")
        results = await client.subscribe("exists condition")
        await client.publish({"truck": "a", "t": 10})
        assert {(await anext(results)).attributes["condition"] for _ in range(2)} == {"kept", "old"}

        write(path, conditions={"kept": WARM, "new": HOT}, layers={"matchers": 2})
        status = await kittiwake("status")
        assert "in conditions.old, conditions.new; `kittiwake reload` applies that" in status
        assert "in layers.matchers; that needs a restart" in status
        assert "needs a restart: layers.matchers" in await kittiwake("reload")
        assert [one.name for one in await client.conditions()] == ["kept", "new"]
        assert "applies that" not in await kittiwake("status")
        ended = await anext(results)
        assert (ended.what, ended.attributes["condition"]) == ("left", "old")

        await client.publish({"truck": "a", "t": 30})
        while "truck" not in (result := (await anext(results)).attributes):
            pass
        assert result["condition"] == "new"  # the alarm of `kept` is still on


@pytest.mark.full
@conversation
async def test_an_invalid_file_changes_nothing(path):
    async with serving(path, conditions={"warm": WARM}) as broker:
        for sections, message in [
            ({"conditions": {"warm": "t >> 1"}}, "conditions.warm: "),
            ({"mqtt": {"payloads": [{"topic": "a/#/b"}]}}, "mqtt.payloads"),
            ({"mqtt": {"devices": "missing.csv"}}, "missing.csv"),
            ({"web": {"enabled": True, "limits": "missing.yaml"}}, "missing.yaml"),
            ({"sinks": {"a": {"filter": "*", "webhook": {"url_file": "missing.url"}}}}, "sinks.a: "),
            ({"client_port": {"tls": {"certificate": "a.pem", "key": "a.key"}}}, "a.pem"),
        ]:
            write(path, durable={"sessions": 7}, **sections)
            assert message in await kittiwake("config", "check", path, code=1)
            assert message in await kittiwake("reload", code=1)
        path.write_text("")
        assert "is empty" in await kittiwake("reload", code=1)
        assert "cannot be reloaded" in await kittiwake("status")
        for changes in ({"layers.matchers": 2}, {"durable.sessions": -1}, {"client_port.tls.key": "a"}):
            with pytest.raises(KittiwakeError):
                await broker.admin.configuration(changes)
        assert (await broker.admin.configuration())["version"] == 0


def write_zones(path, **wests):
    features = [
        {"type": "Feature", "properties": {"name": name}, "geometry": {"type": "Polygon", "coordinates": [ring]}}
        for name, west in wests.items()
        for ring in [[[west, 60], [west + 1, 60], [west + 1, 61], [west, 61], [west, 60]]]
    ]
    path.write_text(json.dumps({"type": "FeatureCollection", "features": features}))


@conversation
async def test_a_zone_file_is_reloaded_and_a_broken_one_stops_no_other_command(path, tmp_path):
    write_zones(zones := tmp_path / "zones.geojson", port=24, yard=26)
    conditions = {
        "zones": {"filter": "exists lat then when in_zone(lat, lon, @zones.geojson) per van"},
        "yard": "exists n then when within(lat, lon, @zones.geojson#yard) per van",
    }
    async with serving(path, conditions=conditions) as broker, connect(broker.url) as client:
        assert "2 zones, named by the property 'name'" in await kittiwake("config", "check", path)
        assert "no changes" in await kittiwake("reload")
        results = await client.subscribe("condition == 'zones' and exists zone")
        await client.publish({"van": "a", "lat": 60.5, "lon": 24.5})
        assert (await anext(results)).attributes["zone"] == "port"

        write_zones(zones, port=24, yard=26, quay=24.2)
        assert "in conditions.zones; `kittiwake reload` applies that" in await kittiwake("status")
        assert "applied conditions.zones\n" in await kittiwake("reload")
        await client.publish({"van": "a", "lat": 60.5, "lon": 24.5})
        assert (await anext(results)).attributes["zone"] == "quay"  # the van is still in the port

        assert "applies that" not in await kittiwake("status")
        reloaded = (await broker.admin.zones("zones")).packed
        await until(lambda: read_run_file(broker.config).file.version)
        for content, message in (("{", "not valid JSON"), (None, "cannot read")):
            zones.unlink() if content is None else zones.write_text(content)
            for command in (("config", "check", path), ("reload", "--config", path)):
                assert message in await kittiwake(*command, code=1)
            assert message in await kittiwake("status", "--config", path)
            assert "in_zone" in await kittiwake("condition", "list", "--config", path)
        assert "running cluster's settings" in await kittiwake("backup", tmp_path / "b.zip", "--config", path)
    await kittiwake("restore", tmp_path / "b.zip", "--directory", tmp_path / "new")
    assert "in_zone(lat, lon, @" in (restored := tmp_path / "new/broker.yaml").read_text()
    assert load_config(restored).definition("zones").zones == reloaded


@pytest.mark.parametrize(("choice", "names"), [("", ["North", "South"]), ("#contact_name", ["Desk A", "Desk B"])])
@conversation
async def test_zones_keep_their_names_when_one_gets_a_second_part(path, tmp_path, choice, names):
    def write_depots(*depots):
        features = [
            feature({"name": name, "contact_name": desk}, east=2 * at) for at, (name, desk) in enumerate(depots)
        ]
        (tmp_path / "depots.geojson").write_text(collection(*features))

    rule = "exists van then when in_zone(lat, lon, @depots.geojson{}) per van"
    write_depots(("North", "Desk A"), ("South", "Desk B"))
    async with serving(path, conditions={"depots": rule.format(choice)}) as broker, connect(broker.url) as client:
        results = await client.subscribe("condition == 'depots' and exists zone")
        await client.publish({"van": "a", "lat": 60.1, "lon": 24.5})
        assert (await anext(results)).attributes["zone"] == names[0]

        write_depots(("North", "Desk A"), ("South", "Desk B"), ("South", "Desk C"))
        write(path, conditions={"depots": rule.format("")})
        assert "applied conditions.depots" in await kittiwake("reload")
        await client.publish({"van": "b", "lat": 60.1, "lon": 26.5})
        result = (await anext(results)).attributes
        assert (result["van"], result["zone"]) == ("b", names[1])


@conversation
async def test_a_changed_limits_file_is_reported_once(path, tmp_path):
    def write_limit(value):
        limit = {"set": "s", "name": "warm", "quantity": "t", "unit": "°C", "averaging": "reading", "value": value}
        (tmp_path / "limits.yaml").write_text(json.dumps({"limits": [limit]}))

    write_limit(8)
    async with serving(path, web={"enabled": True, "limits": "limits.yaml"}):
        write_limit(8)
        assert "no changes" in await kittiwake("reload")
        write_limit(6)
        assert "in web.limits; `kittiwake reload` applies that" in await kittiwake("status")
        assert "applied web.limits\n" in await kittiwake("reload")
        assert "no changes" in await kittiwake("reload")


@conversation
async def test_limits_reach_running_and_new_processes_until_the_next_start(path):
    async def is_refused(url, name):
        try:
            async with connect(url, client_id=name, durable=True):
                return False
        except KittiwakeError as error:
            return "durable.sessions" in str(error)

    async with serving(path, durable={"sessions": 0}) as broker:
        assert await is_refused(broker.url, "a")
        write(path, durable={"sessions": 1}, flow={"queue_messages": 9000}, folding={"keys": 1})
        async with connect(broker.url) as client:
            alarms = await client.subscribe(WARM)
            assert len(json.loads(await kittiwake("reload", "--json"))["applied"]) == 3
            await client.publish({"truck": "a", "t": 10})
            await client.publish({"truck": "b", "t": 10})
            assert [(await anext(alarms)).what for _ in range(2)][1] == "full"
        assert not await is_refused(broker.url, "a")
        await broker.admin.scale(connection_points=2)
        points = [shell.handler.machine for shell in broker.supervisor.connection_points]
        assert [one.parts.sessions.outbox(1).message_limit for one in points] == [9000, 9000]
    with contextlib.closing(CoordinatorStore(store_path(broker.config.directory))) as store:
        assert Coordinator(broker.config, *store.read(), now_ms=0).reloads.config.durable.sessions == 1
        assert Coordinator(broker.config, *store.read(), cold=True, now_ms=0).reloads.config.durable.sessions == 0


@conversation
async def test_lowered_queue_limits_keep_a_durable_backlog_flowing(path):
    async with (
        serving(path) as broker,
        connect(broker.url) as truck,
        connect(broker.url, client_id="office", durable=True, receive_window=16) as office,
    ):
        stream = await office.subscribe("exists n")
        await truck.publish_many([{"n": n} for n in range(500)])
        write(path, flow={"queue_messages": 8}, durable={"queue_messages": 2000})
        assert "flow.queue_messages" in await kittiwake("reload")
        publishing = asyncio.ensure_future(truck.publish_many([{"n": n} for n in range(500, 700)]))
        assert [(await anext(stream)).attributes["n"] for _ in range(700)] == list(range(700))
        await publishing


def test_an_edit_inside_the_scaling_policy_needs_a_restart(path):
    write(path, autoscaler="policy.yaml")
    path.with_name("policy.yaml").write_text("metrics_interval_s: 1\n")
    started = module.describe_file(str(path))
    path.with_name("policy.yaml").write_text("metrics_interval_s: 2\n")
    assert differing(started.fingerprints, module.describe_file(str(path)).fingerprints) == ["the scaling policy"]


@conversation
async def test_payload_rules_and_devices_change_for_a_connected_mqtt_client(path):
    async with serving(path) as broker, connect(broker.url) as client:
        readings = await client.subscribe("exists topic")
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.mqtt_port)
        writer.write(b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01a")
        await reader.readexactly(4)

        async def published():
            writer.write(b"\x30\x07\x00\x03t/a21")
            return (await anext(readings)).attributes

        assert (await published())["value"] == 21
        write(path, mqtt={"payloads": [{"topic": "t/{device}", "value": "temp"}], "devices": "devices.csv"})
        for room in ("hall", "attic"):
            path.with_name("devices.csv").write_text(f"device,room\na,{room}\n")
            assert "mqtt.devices" in await kittiwake("reload")
            assert (await published()).items() >= {"temp": 21, "room": room}.items()
        writer.close()


@pytest.mark.full
@conversation
async def test_another_certificate_is_served_and_a_new_sink_trusts_it(path):
    def tls(name):
        return {"tls": {"certificate": f"{name}/server.pem", "key": f"{name}/server.key"}}

    for name in "ab":
        await kittiwake("tls", "new", "localhost", "--directory", path.with_name(name))
    async with serving(path, client_port=tls("a")) as broker:
        sinks = {"chat": {"filter": "exists n", "webhook": {"url": broker.url.replace("kittiwakes", "http")}}}
        write(path, client_port=tls("b"), sinks=sinks)
        assert "client_port.tls.certificate, client_port.tls.key, sinks.chat" in await kittiwake("reload")
        assert (await broker.admin.sinks())["sinks"]["chat"]["state"] == "running"
        assert "differs" not in await kittiwake("status")
        context = ssl.create_default_context(cafile=path.with_name("b") / "ca.pem")
        _, writer = await asyncio.open_connection(
            "127.0.0.1", broker.mqtt_port, ssl=context, server_hostname="localhost"
        )
        writer.close()
        write(path, sinks=sinks)
        assert "needs a restart: client_port.tls" in await kittiwake("reload")


@conversation
async def test_what_the_privacy_rules_depend_on_needs_a_restart(path):
    site = {"upstream": "kittiwake://127.0.0.1:1"}  # never dialled, because the uplink does not run
    async with serving(path, conditions={"warm": WARM}, **site):
        write(path, conditions={"warm": HOT, "new": HOT}, mqtt={"payloads": [{"topic": "a"}]}, prefix="b/", **site)
        outcome = json.loads(await kittiwake("reload", "--json"))
        assert outcome["applied"] == ["conditions.new"]
        assert set(outcome["needs_restart"]) == {"conditions.warm", "mqtt.payloads", "prefix"}


@pytest.mark.full
@pytest.mark.parametrize("command", ["edge", slow("up")])
def test_sighup_reloads_the_file_of_a_process(path, command):
    web = {"enabled": command == "up", "port": 0}
    write(path, web=web)
    line = [sys.executable, "-m", "actors.cli", command, "--config", path, "--directory", path.with_name("other")]
    with subprocess.Popen(line, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as process:

        def logged(text):
            return next(line for line in process.stderr if print(line) or text in line)

        try:
            logged("ready on")
            page = logged("http://").partition("http://")[2].partition("/")[0] if web["enabled"] else None
            path.write_text("conditions: [")
            process.send_signal(signal.SIGHUP)
            assert "c.yaml:1" in logged("NOT RELOADED")
            write(path, web=web | {"title": "Fleet"}, conditions={"warm": WARM})
            process.send_signal(signal.SIGHUP)
            assert "applied web.title, conditions.warm" in logged("reloaded")
            assert "no changes" in asyncio.run(kittiwake("reload", "--config", path))
            if page is not None:
                with urllib.request.urlopen(f"http://{page}/about") as response:
                    assert b"Fleet" in response.read()
                os.kill(json.loads(asyncio.run(kittiwake("status", "--json")))["coordinator"]["pid"], signal.SIGKILL)
                logged("the coordinator died")
                assert "no changes" in asyncio.run(kittiwake("reload"))
        finally:
            process.terminate()
            process.communicate()


@conversation
async def test_a_closed_terminal_ends_the_launcher(path, monkeypatch):
    raised, terminal = [], [True]
    monkeypatch.setattr(module, "has_terminal", lambda: terminal[0])
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    async with serving(path):
        terminal[0] = False
        os.kill(os.getpid(), signal.SIGHUP)
        await until(lambda: raised == [signal.SIGTERM])


@conversation
async def test_config_check_writes_nothing(path):
    write(path, conditions={"warm": WARM})
    assert await kittiwake("config", "check", path) == f"{path} is valid\n"
    assert list(path.parent.iterdir()) == [path]
    write(path, users="missing.yaml")
    assert "missing.yaml" in await kittiwake("config", "check", path, code=1)


@conversation
async def test_the_unit_has_the_file_of_the_environment(path, monkeypatch):
    write(path)
    monkeypatch.setenv("KITTIWAKE_CONFIG", str(path))
    unit = await kittiwake("config", "show", "service")
    assert all(line in unit for line in (f" up --config {path}\n", f" reload --config {path}\n", "OOMPolicy=continue"))


@pytest.mark.parametrize(
    "text",
    [
        'client_port: {port: "22500"}\nweb:\nconditions:\n',
        "client_port:\n\xa0\xa0port:\xa022500\xa0\r\nmqtt:\n  payloads:\n",
        "```yaml\nclient_port: {port: 22500}\n```\n",
    ],
)
def test_files_as_people_save_them(path, text):
    path.write_bytes(text.encode())
    assert load_config(path).client_port.port == 22500


def test_a_quoted_value_keeps_its_no_break_space_and_a_misspelt_section_is_refused(path):
    path.write_bytes('web:\n  title: "8\xa0°C"\n'.encode())
    assert load_config(path).web.title == "8\xa0°C"
    path.write_text("webb:\n")
    with pytest.raises(ConfigError, match="did you mean web"):
        load_config(path)


@pytest.mark.parametrize(("error", "attempts"), [(TimeoutError("agent"), 2), (UnsuitableRay("exposed"), 1)])
def test_ray_gets_a_second_attempt_unless_it_is_unsuitable(error, attempts):
    started = []

    def start():
        started.append(True)
        raise error

    with pytest.raises(type(error)):
        launch._start_local_ray(lambda: SimpleNamespace(start=start), {})
    assert len(started) == attempts
