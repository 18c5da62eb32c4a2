"""Plain MQTT devices on one address spread over an added connection point, and do not notice."""

import asyncio
import json
import subprocess
import sys

import pytest

from bench.common.brokers import KITTIWAKE, command_process
from bench.common.process import free_ports
from bench.fleet.mixed import MixedFleet
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [pytest.mark.live, pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the ports")]


@pytest.mark.slow
@pytest.mark.parametrize("automatic", [True, False])
def test_devices_spread_over_an_added_connection_point(tmp_path, automatic):
    async def kittiwake(*words):
        command = [*KITTIWAKE, *words, "--config", str(tmp_path / "config.yaml")]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_LIMIT_S)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    async def scenario(port):
        sections = {"mqtt": {"port": port}, "web": {"enabled": False}, "rebalancing": {"automatic": automatic}}
        async with command_process("up", str(tmp_path), **sections), MixedFleet(port, 300, rate=150) as fleet:
            traffic = asyncio.create_task(fleet.run())
            await kittiwake("scale", "connection_points=2")
            if not automatic:
                assert "would move, of which 0 would reconnect" in await kittiwake("rebalance", "--plan")
                assert "moved; the load is even" in await kittiwake("rebalance")
            async with asyncio.timeout(WAIT_LIMIT_S):
                while (plan := json.loads(await kittiwake("rebalance", "--plan", "--json")))["state"] != "even":
                    pass
            assert len(json.loads(await kittiwake("transitions", "--json"))) == 1
            traffic.cancel()
            return plan, await fleet.settle()

    plan, verdict = asyncio.run(scenario(free_ports(2)))
    assert max(one["load_share"] for one in plan["connection_points"]) <= 1.25 / 2
    assert min(one["clients"] for one in plan["connection_points"]) > 30
    assert not verdict.faults, str(verdict)
    assert verdict.counts["wills"] == verdict.counts["reconnects"] == 0
