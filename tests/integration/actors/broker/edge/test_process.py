"""`kittiwake edge` as a process: the other commands, a kill, and the change to `kittiwake up` and back."""

import asyncio
import os
import subprocess
import sys

import pytest

from bench.common.brokers import command_process
from cluster import connect
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.selection import slow

NOT_IN_THE_EXTRA = ("ray", "pyarrow", "numba", "aiohttp", "cryptography", "pyroaring", "psycopg")


@pytest.fixture
def only_the_extra(tmp_path):
    """The environment of a process that can import only what the extra `edge` installs."""
    (tmp_path / "blocked").mkdir()
    for name in NOT_IN_THE_EXTRA:
        (tmp_path / "blocked" / f"{name}.py").write_text(f"raise ModuleNotFoundError(name={name!r})")
    return os.pathsep.join([str(tmp_path / "blocked"), os.environ.get("PYTHONPATH", "")])


@pytest.mark.slow
@pytest.mark.parametrize("commands", [("edge", "edge"), slow(("edge", "up", "edge"))], ids="-".join)
@conversation
async def test_a_site_keeps_its_data_and_outbox_from_start_to_start(
    tmp_path, monkeypatch, only_the_extra, unreachable, commands
):
    (site := tmp_path / "site").mkdir()
    everything = os.environ.get("PYTHONPATH", "")
    keys = {"upstream": unreachable, "outbox": {"send": "all"}, "web": {"enabled": False}}

    async def kittiwake(*words):
        line = [sys.executable, "-m", "actors.cli", *words, "--config", site / "config.yaml"]
        result = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, stdin=subprocess.DEVNULL)
        assert result.returncode == 0, result.stderr
        return result.stdout

    for n, command in enumerate(commands):
        monkeypatch.setenv("PYTHONPATH", only_the_extra if command == "edge" else everything)
        async with command_process(command, str(site), **keys) as (process, url):
            if n == 0:
                secret = (await kittiwake("user", "add", "ana", "--role", "operator")).strip()
            async with connect(url, user="ana", password=secret, client_id="ana/logger", durable=True) as logger:
                readings = await logger.subscribe("exists n")
                if n == 0:
                    await logger.define("high", "exists t then when t > 5 per all")
                else:
                    owed = await anext(readings)
                    await owed.ack()
                    assert owed.attributes["n"] == n - 1
                    assert [one.name for one in await logger.conditions()] == ["high"]
            async with connect(url, user="ana", password=secret) as sensor:
                assert len(await (await sensor.subscribe("exists n", initial="valid")).caught_up()) == n
                await sensor.publish({"n": n}, valid_for=3600)
            if n == 0:
                process.kill()
            elif command == "up":
                assert "is cut" in await kittiwake("status")
            else:
                await kittiwake("stop")
                assert await asyncio.to_thread(process.wait) == 0
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        readings = await app.subscribe("exists n")
        async with command_process("edge", str(site), **keys | {"upstream": city.url}):
            assert [(await anext(readings)).attributes["n"] for _ in commands] == list(range(len(commands)))
