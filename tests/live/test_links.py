"""`kittiwake link` as a process, and a burst from a cluster on Ray to a partner."""

import asyncio
import contextlib
import json
import subprocess
import sys

import pytest

from bench.common.brokers import command_process
from cluster import connect
from tests.support.brokers.links import overloaded_policy
from tests.support.conversation import conversation
from tests.support.waiting import take

KITTIWAKE = [sys.executable, "-m", "actors.cli"]


@contextlib.asynccontextmanager
async def link_process(*arguments):
    with subprocess.Popen([*KITTIWAKE, "link", *map(str, arguments)], stderr=subprocess.PIPE, text=True) as process:
        try:
            while "forwarding from" not in (line := await asyncio.to_thread(process.stderr.readline)):
                assert line, "the link has ended"
            yield process
        finally:
            process.kill()


async def output(*arguments):
    done = await asyncio.to_thread(subprocess.run, [*KITTIWAKE, *map(str, arguments)], capture_output=True, check=False)
    return done.returncode, done.stdout.decode()


@pytest.mark.slow
@conversation
async def test_an_overloaded_cluster_bursts_to_a_partner_and_killing_the_link_loses_nothing(tmp_path):
    madrid, valencia, folder = (tmp_path / name for name in ("madrid", "valencia", "link"))
    madrid.mkdir()
    valencia.mkdir()
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        _, partner = await enter(command_process("edge", str(valencia), name="valencia"))
        (madrid / "policy.yaml").write_bytes(overloaded_policy((partner, 10)))
        _, home = await enter(command_process("up", str(madrid), name="madrid", autoscaler="policy.yaml"))
        arguments = ("--from", home, "--to", partner, "--directory", folder)
        station = await enter(connect(home, client_id="station"))
        async with link_process(*arguments):
            while (newcomer := await connect(home, burst=True)).partner is None:
                await newcomer.close()
                await station.subscribe("never == true")  # each takes longer than the objective allows
                await asyncio.sleep(0.1)
            stack.push_async_callback(newcomer.close)
            alarms = await newcomer.subscribe("no2 > 40")
            await alarms.awake(30)
        for first in range(0, 5000, 1000):
            async with link_process(*arguments):
                await station.publish_many([{"n": n, "no2": n % 100} for n in range(first, first + 1000)])
        assert await output("link", "status", folder) == (1, f"{folder}:\nnot running\n")
        async with link_process(*arguments):
            await station.publish({"n": 5099, "no2": 99})
            expected = [n for n in range(5000) if n % 100 > 40] + [5099]
            assert [one.attributes["n"] for one in await take(alarms, len(expected))] == expected
            code, text = await output("link", "status", folder, "--json")
            assert (code, json.loads(text)[str(folder)]["up"]["taken"]) == (0, len(expected))
        _, explained = await output("autoscaler", "explain", "--config", madrid / "config.yaml")
        assert "burst: new subscribers go to partners, because subscribing is missed" in explained
        assert "p0: 1 subscribers now" in explained
