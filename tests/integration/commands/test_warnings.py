"""The commands warn about what can never work without failing, and their errors advise the right remedy."""

import asyncio
import contextlib
import logging
import re
import subprocess
import sys

import pytest
from click.testing import CliRunner

from actors.broker.startup.starting import listed_as_starting, starting
from actors.cli import main
from actors.tools.commands.choosing import chosen_url
from cluster import connect
from cluster.errors import KittiwakeError
from cluster.uplink.status import _shortened
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.conversation import conversation
from tests.support.waiting import until

FILE = """
data_directory: data
client_port: {port: 0}
mqtt: {port: 0}
metrics: {enabled: false}
upstream: kittiwake://127.0.0.1:1
down: ['topic == "down/+"']
privacy: {never: 'topic == "door/#"'}
conditions:
  warm: temp > 8 then when temp > 8 per truck
sinks:
  chat: {filter: "condition == 'wram'", enabled: false, webhook: {url: "http://127.0.0.1:1/"}}
"""
WARNINGS = (
    "sinks.chat.filter: no condition 'wram'",
    "conditions.warm: the alarm can never end",
    "privacy.never: topic",
)


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def kittiwake(*words):
    return CliRunner().invoke(main, list(map(str, words)), catch_exceptions=False)


def checked(folder, text):
    (folder / "c.yaml").write_text(text)
    return kittiwake("config", "check", folder / "c.yaml")


def test_config_check_and_check_warn_and_succeed(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg", None)
    (tmp_path / "data").mkdir()
    write_users(tmp_path / "data", ana={"receive": 'topic == "{user}/#"'})
    done = checked(tmp_path, FILE + "  db: {filter: '*', postgres: {url: 'postgresql://127.0.0.1:1/x', table: t}}")
    assert (done.exit_code, done.stdout.endswith("is valid\n")) == (0, True)
    for warning in (*WARNINGS, "down: topic", "sinks.db: this needs the extra `postgres`", "roles.ana.receive: topic"):
        assert warning in done.output
    done = kittiwake("check", "condition == 'wram' and topic == 'a/#'", "--config", tmp_path / "c.yaml")
    assert (done.exit_code, done.stderr.count("warning: ")) == (0, 2)


@pytest.mark.parametrize(
    ("rule", "destination", "setting"),
    [
        ("when n > 3 per all", "webhook: {url: 'http://127.0.0.1:1/', text: 'key {key}'}", "webhook.text"),
        ("silent 1m per all", "apprise: {url: 'json://127.0.0.1:1/', title: '{key}'}", "apprise.title"),
        ("when n > 3 per all", "kafka: {servers: '127.0.0.1:1', topic: t, key: '{{{key}}}'}", "kafka.key"),
        ("when n > 3 per all", "webhook: {url: 'http://127.0.0.1:1/', text: '{{key}} {reading.key}'}", None),
        ("when n > 3 per key", "webhook: {url: 'http://127.0.0.1:1/', text: '{key}'}", None),
        ("only n > 3 per all", "webhook: {url: 'http://127.0.0.1:1/', text: '{key}'}", None),
    ],
)
def test_config_check_warns_of_the_key_of_an_alarm_that_has_none(tmp_path, rule, destination, setting):
    done = checked(tmp_path, f"sinks:\n  a: {{filter: 'exists n then {rule}', {destination}}}")
    assert done.exit_code == 0, done.output
    found = [line for line in done.output.splitlines() if "{reading.key}" in line]
    assert [f"sinks.a.{setting}: " in line for line in found] == [True] * bool(setting)


@pytest.mark.full
@conversation
async def test_condition_define_warns_and_defines(tmp_path):
    async with edge_broker(tmp_path) as broker:
        await broker.admin.define("warm", "exists temp then when temp > 8 per trailer")
        words = "condition", "define", "warm", "temp > 8 then when temp > 8 per truck", "--config", tmp_path
        command = [sys.executable, "-m", "actors.cli", *words, "--replace", "--severity", "critical"]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        assert [one["severity"] for one in await broker.admin.conditions()] == ["critical"]
    assert "warning: the condition warm has restarted without its state" in done.stderr
    assert (done.returncode, "warm runs" in done.stdout) == (0, True)
    assert "warning: the alarm can never end" in done.stderr


@pytest.mark.full
@conversation
async def test_the_checks_know_the_conditions_that_were_defined_at_run_time(tmp_path):
    path, rule = tmp_path / "c.yaml", "exists temp then when temp > 8 per truck"
    sink = "{filter: \"condition in ('warm', 'removed', 'wram')\", webhook: {url: 'http://127.0.0.1:1/'}}"
    path.write_text(f"data_directory: .\nsinks: {{chat: {sink}}}")

    async def unknown(*command):  # in another process, because reading the database would release the broker's lock
        words = [sys.executable, "-m", "actors.cli", *command, path]
        done = await asyncio.to_thread(subprocess.run, words, capture_output=True, text=True, check=True)
        return sorted(re.findall(r"no condition '(\w+)' is defined", done.stderr))

    async with edge_broker(tmp_path, conditions={"removed": rule}) as broker:
        await broker.admin.define("warm", rule)
        assert await unknown("config", "check") == ["removed", "wram"]
        assert await unknown("check", "condition in ('warm', 'wram')", "--config") == ["wram"]
    assert await unknown("edge", "check") == ["removed", "wram"]
    (tmp_path / "coordinator.db").write_bytes(b"damaged")
    assert await unknown("config", "check") == ["removed", "warm", "wram"]


@pytest.mark.full
def test_an_edge_warns_at_its_start_and_its_file_is_named_after_a_kill(tmp_path):
    (path := tmp_path / "edge.yaml").write_text(FILE)
    command = [sys.executable, "-m", "actors.cli", "edge", str(path)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as edge:
        try:
            log = "".join(iter(lambda: "" if "ready on" in (line := edge.stderr.readline()) else line, ""))
            assert starting() == []
        finally:
            edge.kill()
    assert all(warning in log for warning in WARNINGS), log
    assert f"data in {tmp_path / 'data'}; `kittiwake edge {path}` starts it again" in kittiwake("edge", "status").stderr
    assert starting() == []


def test_a_client_command_finds_a_cluster_that_is_still_starting(monkeypatch):
    from actors.tools.commands.failures import _unreachable_hint

    with listed_as_starting("city", "kittiwake://127.0.0.1:1"):
        assert chosen_url() == "kittiwake://127.0.0.1:1"
        assert "cluster 'city' is still starting" in _unreachable_hint()
    assert "`kittiwake up` starts one" in _unreachable_hint()


@pytest.mark.full
@conversation
async def test_both_sides_name_a_wrong_port(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    async with edge_broker(tmp_path) as broker:
        _, writer = await asyncio.open_connection("127.0.0.1", int(broker.url.rpartition(":")[2]))
        with contextlib.closing(writer):
            writer.write(b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00")
            await until(lambda: "wrong port: the client speaks MQTT" in caplog.text)
        _, writer = await asyncio.open_connection("127.0.0.1", int(broker.url.rpartition(":")[2]))
        with contextlib.closing(writer):
            writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await until(lambda: "wrong port: the client speaks HTTP" in caplog.text)
        # The SDK connects last, because its retries can reach the log's rate limit for this address.
        with pytest.raises(KittiwakeError, match="wrong port"):
            async with connect(f"kittiwake://{broker.mqtt_addresses[0]}", connect_timeout_s=0.3):
                pass
        await until(lambda: "wrong port? This one is for MQTT" in caplog.text)


@conversation
async def test_the_sdk_recognises_a_web_server():
    async def refuse(reader, writer):
        with contextlib.closing(writer):
            await reader.read(4096)
            writer.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        with pytest.raises(KittiwakeError, match="wrong port: the peer speaks HTTP"):
            async with connect(f"kittiwake://127.0.0.1:{server.sockets[0].getsockname()[1]}"):
                pass


@pytest.mark.full(after=14)
@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("sinks:\n  a:\n    filter: *\n", "quote it: filter: '...'"),
        ("sinks:\n  a:\n    webhook:\n      text: {key} is hot\n", "quote it: text: '...'"),
        ("sinks:\n  a:\n    webhook:\n      text: hot: {key}\n", "quote it: text: '...'"),
        ("sinks:\n  a:\n    webhook:\n      text: {key}\n", "put text that begins with { in quotes"),
        ("sinks:\n  a: {filter: sensors/#, webhook: {url: 'http://x'}}", 'write: topic matches "sensors/#"'),
        ("sinks:\n  a: {filter: *, webhook: {url: x}}", "quote it: filter: '...'"),
        ("sinks:\n  a:\n    webhook: {url: x, text: {key} is hot}", "quote it: text: '...'"),
        ("sinks:\n  a:\n    webhook: {url: x, text: hot: {key}}", "quote it: text: '...'"),
        ("sinks:\n  a:\n    webhook:\n      text: [alarm] {key}", "quote it: text: '...'"),
        ("sinks:\n  a:\n    webhook:\n      text: {key}: {temp}", "quote it: text: '...'"),
        ("sinks:\n  a:\n    webhook:\n      text: hot {key}, now: {temp}", "quote it: text: '...'"),
        ('sinks:\n  a:\n    filter: "a" == b', "quote it: filter: '...'"),
        ("down: [*]", "quote it: '...'"),
        ("down:\n  - *\n", "quote it: '...'"),
        ("mqtt: {host: 0.0.0.0}", "no such key (mqtt.port uses client_port.host, and each of"),
    ],
)
def test_a_mistake_in_a_file_gets_advice(tmp_path, text, advice):
    done = checked(tmp_path, text)
    assert done.exit_code == 1
    assert advice in done.stderr


@pytest.mark.parametrize("text", ["web:\n  port: 1\n host: a", "web: {port: 1", "name: a\n  web: b"])
def test_quotes_are_not_advised_for_other_mistakes(tmp_path, text):
    error = checked(tmp_path, text).stderr
    assert ("not YAML" in error, "quote it" in error) == (True, False)


def test_the_interest_line_is_short():
    assert _shortened("missing condition_scope and exists truck") == "exists truck"
    assert len(_shortened(" or ".join(["temp > 8"] * 50))) < 140
