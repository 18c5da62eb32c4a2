"""The mixed fleet against a real broker whose disk fills and empties, with restarts."""

import asyncio
import contextlib
import os
import signal

import pytest

from actors.broker.process.process_table import with_descendants
from bench.common.brokers import command_process
from bench.common.servers import unused_port
from bench.fleet.mixed import MixedFleet
from cluster.mqtt.packets import PublishPacket
from tests.support.disks import filled, tmpfs
from tests.support.mqtt.device import Device
from tests.support.waiting import deadline


def end(process, number):
    for pid in with_descendants([process.pid]) if number == signal.SIGKILL else [process.pid]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
    process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["edge", "up"])
def test_the_fleet_loses_nothing_that_was_acknowledged(tmp_path, command):
    disk, port = tmp_path / "disk", unused_port()
    settings = {"data_directory": str(disk / "data"), "output": {"path": str(disk / "output")}}
    settings["mqtt"] = {"port": port, "will_hold_s": 5}

    def waits():
        lines = (tmp_path / "stderr").read_text().splitlines()
        return sum("connection_point 0 waits for disk space" in line for line in lines)

    async def exhaust(before):
        """Use up the space that SQLite has within its files, which can last the fleet for ever."""
        filler = await Device().connect(port, "filler")
        async with deadline():
            while waits() == before:
                filler.send(PublishPacket(f"$filler/{os.urandom(4).hex()}", b"x" * 50_000, retain=True))
                await asyncio.sleep(0.05)
        await Device.close_all()

    async def scenario():
        async with contextlib.AsyncExitStack() as brokers:

            async def start():
                return (await brokers.enter_async_context(command_process(command, str(tmp_path), **settings)))[0]

            process = await start()
            async with MixedFleet(port, backoff_max_s=1) as fleet:
                alone = (one.profile for one in fleet.clients if one.profile.persistent and not one.profile.bridge)
                names = [one.devices[0].name for one in alone][::3]
                for ending in (None, signal.SIGTERM, signal.SIGKILL):
                    traffic, before = asyncio.create_task(fleet.run()), waits()
                    with filled(disk):
                        await exhaust(before)
                        for name in names:
                            fleet.power_off(name)
                            fleet.command(name)
                        traffic.cancel()
                        await fleet.run(rounds=5)
                        if ending:
                            await asyncio.to_thread(end, process, ending)
                    process = await start() if ending else process
                    # The disk has these devices as connected, so a restart holds their wills, and a return drops them.
                    verdict = await fleet.settle()
                    assert not verdict.faults, f"{ending}, before the devices return: {verdict}"
                    for name in names:
                        fleet.power_on(name)
                    await fleet.run(rounds=3)
                    verdict = await fleet.settle()
                    assert not verdict.faults, f"{ending}: {verdict}"
                print(verdict)
                assert verdict.counts["wills"] >= 3 * len(names)
                assert verdict.counts["queued"] == verdict.counts["refused"] == 0
        assert not list(disk.rglob("*.damaged*"))

    disk.mkdir()
    with tmpfs(disk, 64):
        asyncio.run(scenario())
