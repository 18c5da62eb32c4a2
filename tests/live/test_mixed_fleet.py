"""The mixed fleet against `kittiwake up`, with the shipped settings except for the ports."""

import asyncio

import pytest

from bench.common.brokers import command_process
from bench.common.servers import unused_port
from bench.fleet.mixed import MixedFleet, exercise

pytestmark = pytest.mark.live


def test_a_cluster_serves_the_mixed_fleet(tmp_path):
    async def scenario(port):
        async with command_process("up", str(tmp_path), mqtt={"port": port}, web={"port": 0}):
            return await exercise(MixedFleet(port, 200), seconds=3, outages=84)

    verdict = asyncio.run(scenario(unused_port()))
    assert not verdict.faults, str(verdict)
    assert verdict.counts["wills"] == verdict.counts["reconnects"] == 48
    assert verdict.counts["refused"] == 0
    assert min(verdict.by_kind["delivered", kind] for kind in ("reading", "command", "discovery")) > 0
