"""The manual's examples run, in Python, in the configuration, on the command line and over MQTT."""

import ast
import asyncio
import json
import re

import yaml
from click.testing import CliRunner

import actors.broker.clients.admin_client
from actors.cli import main
from actors.tools.commands import condition, scale
from cluster.admin import Admin
from cluster.config import Config, config_from
from cluster.mqtt.packets import PublishPacket
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.support.rules.conditions import HIGH

MANUAL = manual.page("reference/conditions.md")


@conversation
async def test_the_python_examples(capsys):
    async with LocalCluster() as cluster, cluster.connect() as client:
        for block in manual.blocks(MANUAL, "python"):
            await eval(compile(block, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"client": client})
        assert [one.kind for one in await client.conditions()] == ["defined", "shared", "defined"]
    assert capsys.readouterr().out == re.search(r"print\(.*  # (.*\n)", MANUAL)[1]


def test_the_configuration():
    assert config_from(yaml.safe_load(manual.blocks(MANUAL, "yaml")[0])).definition("smog").of == ("centre",)


@conversation
async def test_the_command_line(monkeypatch):
    loop = asyncio.get_running_loop()

    async def command(*words):
        result = await asyncio.to_thread(CliRunner().invoke, main, ["condition", *words])
        return result.exit_code, " ".join(result.output.split())

    async with LocalCluster() as cluster:
        admin = Admin(lambda asked: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(cluster._ask(asked), loop)))
        monkeypatch.setattr(actors.broker.clients.admin_client, "open_admin", lambda _: admin)
        monkeypatch.setattr(condition, "chosen_config", lambda _: Config())
        monkeypatch.setattr(scale, "chosen_config", lambda _: Config())
        monkeypatch.setattr(scale, "run", lambda work: asyncio.run(work(None)))  # signals need the main thread
        assert await command("list") == (0, "no condition is defined")
        assert "high runs at connection point 0" in (await command("define", "high", HIGH))[1]
        await command("define", "few", "true then every 1s", "--of", "high")
        few = "- high 1 core (it needs all keys) true then every 1s"
        high = f"high running defined - - 1 core (the cluster has one connection point) {HIGH}"
        assert (await command("list"))[1].endswith(f"{few} {high}")
        assert json.loads((await command("show", "high", "--json"))[1])["taken_by"] == ["few"]
        assert await command("remove", "few") == (0, "few is removed")
        for words, message in (
            (("remove", "few"), "there is no condition 'few'"),
            (("show", "few"), "there is no condition 'few'"),
            (("define", "high", "true then every 1s"), "already defined"),
            (("define", "c", "x > 1 then when x > 2"), "needs 'per'"),
        ):
            code, output = await command(*words)
            assert code != 0
            assert message in output


def test_mqtt_clients_get_results_and_share_rules():
    async def body(cluster, one, other):
        await cluster.admin.define("high", HIGH)
        shared = "where/* then when x > 5 per station shared/air/#"
        named, early, late, sensor = [await Device().connect(port, f"c{n}") for n, port in enumerate((one, other) * 2)]
        await named.subscribe("where/condition == 'high'/#")
        await early.subscribe(shared)
        sensor.send(PublishPacket("air/28", b'{"station": "a", "x": 9}'))
        assert json.loads((await named.message())[1]).items() >= {"what": "entered", "key": "a", "x": 9}.items()
        live = await early.message()
        assert json.loads(live[1]).items() >= {"what": "entered", "per": "a", "number": 1}.items()
        assert b"condition" not in live[1]
        await late.subscribe(shared)
        assert await late.message() == live

    in_cluster(body)
