"""The mixed fleet on Ray, while workers are added, replaced, removed and killed."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections import Counter

import pytest

from bench.common.brokers import KITTIWAKE, command_process
from bench.common.process import free_ports
from bench.fleet.mixed import MixedFleet
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the ports"),
]


@pytest.mark.parametrize("placement", ["auto", "separate"])
def test_workers_serve_the_mixed_fleet(tmp_path, placement):
    async def kittiwake(*words):
        command = [*KITTIWAKE, *words, "--json", "--config", str(tmp_path / "config.yaml")]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_LIMIT_S)
        assert done.returncode == 0 or words == ("status",), done.stdout + done.stderr
        return json.loads(done.stdout)

    async def workers(count, without=None):
        """Wait until this many workers serve, and nothing else. Return their pids."""
        async with asyncio.timeout(WAIT_LIMIT_S):
            while True:
                status = await kittiwake("status")
                pids = Counter(row.get("pid") for row in status["members"])
                states = {status["state"], *(row["state"] for row in status["members"])}
                if states == {"serving"} and len(pids) == status["workers"] == count and without not in pids:
                    assert set(pids.values()) == {4}
                    return list(pids)

    async def scenario(port):
        sections = {"mqtt": {"port": port}, "web": {"enabled": False}, "processes": {"placement": placement}}
        async with command_process("up", str(tmp_path), **sections), MixedFleet(port, 200, rate=100) as fleet:
            traffic = asyncio.create_task(fleet.run())
            await kittiwake("scale", "workers=2")
            first, second = await workers(2)
            await kittiwake("replace", "connection_point", "0")
            assert second in await workers(2, without=first)
            traffic.cancel()
            verdict = await fleet.settle()
            assert verdict.counts["wills"] == verdict.counts["reconnects"] == 0
            os.kill(second, signal.SIGKILL)  # between two runs, because a crash may lose QoS 0 messages
            first, second = await workers(2, without=second)
            await fleet.settle()
            traffic = asyncio.create_task(fleet.run())
            await kittiwake("scale", "workers=1")
            assert await workers(1, without=second) == [first]
            traffic.cancel()
            return await fleet.settle()

    verdict = asyncio.run(scenario(free_ports(3)))
    assert not verdict.faults, str(verdict)
