"""The examples in the README and the how-to guides work."""

import ast
import asyncio
import json
import re
import shlex

import click
import pytest
import yaml
from click.testing import CliRunner

from actors.cli import main
from actors.tools.commands.edge import RunsByDefault
from cluster.config import config_from
from cluster.errors import RejectedError
from cluster.testing import LocalCluster
from tests.docs.links_support import PAGES
from tests.support.conversation import conversation
from tests.support.manual import ROOT, blocks, page

COMMANDS = sorted(
    {
        command
        for path in PAGES
        for block in blocks(path.read_text("utf-8"), "(?:sh|console)")
        for command in re.findall(r"(?:^|\$ |\| |\) |run )kittiwake (.*)", block.replace("\\\n", ""), re.MULTILINE)
    }
)


async def execute(code, names):
    await eval(compile(code, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)


@pytest.mark.parametrize("line", COMMANDS)
def test_commands_and_their_options_exist(line):
    words = shlex.split(line, comments=True)
    command = main
    while isinstance(command, click.Group):
        if isinstance(command, RunsByDefault) and not (words and words[0] in command.commands):
            words.insert(0, "run")
        command = command.get_command(click.Context(command), words.pop(0))
    assert command is not None
    assert {word for word in words if word.startswith("--")} <= {name for one in command.params for name in one.opts}


@pytest.mark.parametrize(
    "name",
    ["connect-fiware", "publish-a-map", "analyse-with-spark", "../reference/sinks"],
)
def test_configurations_are_valid(name):
    examples = blocks(page(f"how-to/{name}.md"), "yaml")
    assert examples
    for example in examples:
        assert config_from(yaml.safe_load(example)) != config_from({})


@conversation
async def test_the_readme_example_receives_its_reading():
    (code,) = blocks((ROOT / "README.md").read_text("utf-8"), "python")
    printed = asyncio.Queue()
    async with LocalCluster() as cluster:
        names = {"connect": lambda _, client_id: cluster.connect(client_id), "print": lambda *a: printed.put_nowait(a)}
        exec(code.replace("from kittiwake import connect\n", "").replace("asyncio.run(main())\n", ""), names)
        running = asyncio.create_task(names["main"]())
        assert await printed.get() == ("lab", {"station": "Retiro", "no2": 84.5, "lat": 40.41})
        running.cancel()
        await asyncio.wait([running])


@conversation
async def test_the_alarm_rules_and_context_variables_are_accepted():
    rules = re.findall(r"^kittiwake sub '(.+ then .+)'", page("how-to/write-alarms.md"), re.MULTILINE)
    assert len(rules) == len(set(rules)) >= 6
    async with LocalCluster() as cluster, cluster.connect() as client:
        for rule in rules:
            await client.subscribe(rule)
        await execute(blocks(page("reference/context.md"), "python")[0], {"client": client})
        assert client.context == {"lat": 40.4172, "lon": -3.7038, "limit": 40}


def alarms_of(tmp_path, words, temps):
    """Run the guide's first rule with these words on one reading a minute, and return (result type, minute)."""
    rules = re.findall(r"^kittiwake [^']*'(.+ then .+)'", page("how-to/write-alarms.md"), re.MULTILINE)
    start_s, path = 1_767_225_600, tmp_path / "readings.jsonl"
    readings = ({"truck": "T1", "temp": temp, "time": start_s + 60 * minute} for minute, temp in enumerate(temps))
    path.write_text("\n".join(map(json.dumps, readings)))
    result = CliRunner().invoke(main, ["check", next(one for one in rules if words in one), "--against", str(path)])
    assert result.exit_code == 0, result.output
    results = [json.loads(line) for line in result.stdout.splitlines() if line.startswith("{")]
    return [(one["what"], (one["at"] - start_s) / 60) for one in results]


def test_a_sensor_is_stuck_after_an_hour_with_one_value(tmp_path):
    temps = [4, 5] * 5 + [6] * 70 + [5]
    assert alarms_of(tmp_path, "max(temp, 1h)", temps) == [("entered", 69), ("left", 80)]


def test_only_an_alarm_that_lasts_is_escalated(tmp_path):
    temps = [9] * 20 + [5] + [9] * 40 + [5]
    assert alarms_of(tmp_path, "> 8 per truck", temps) == [("entered", 0), ("left", 20), ("entered", 21), ("left", 61)]
    assert alarms_of(tmp_path, "lasting 30m", temps) == [("entered", 51), ("left", 61)]


@conversation
async def test_the_forwarder_retries_an_alarm_that_it_could_not_send():
    (code,) = blocks(page("how-to/write-alarms.md"), "python")
    attempts = asyncio.Queue()
    failures = [OSError()]

    async def notify(*alarm):
        attempts.put_nowait(alarm)
        if failures:
            raise failures.pop()

    async with LocalCluster() as cluster, cluster.connect("truck") as truck:
        await truck.define("warm", "temp is number then when temp > 8 per truck")
        async with cluster.connect("pager", durable=True) as earlier:
            await earlier.subscribe("condition == 'warm'")
        await truck.publish({"truck": "T1", "temp": 9})
        names = {"connect": lambda _, **options: cluster.connect(**options), "url": "", "notify": notify}
        running = asyncio.create_task(execute(code, names))
        assert [await attempts.get(), await attempts.get()] == [("entered", "T1")] * 2
        running.cancel()
        await asyncio.wait([running])


@conversation
async def test_the_role_for_devices_restricts_them_to_their_own_topics():
    (roles,) = blocks(page("how-to/move-from-mosquitto.md"), "yaml")
    users = yaml.safe_load(roles) | {"users": {"a": {"role": "acl-patterns"}}}
    async with LocalCluster(users=users) as cluster, cluster.connect("a", user="a") as device:
        subscription = await device.subscribe("true")
        with pytest.raises(RejectedError, match="permission"):
            await device.publish({"topic": "devices/b/t"})
        await device.publish({"topic": "devices/a/t"})
        assert (await anext(subscription)).attributes == {"topic": "devices/a/t"}
