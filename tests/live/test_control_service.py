"""Traffic continues while Ray's control service (GCS) hangs. Its death ends `kittiwake up`, which can be restarted."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from actors.broker.process.process_table import command_of, has_process, with_descendants
from bench.common.process import free_ports
from tests.live.support import control_service
from tests.live.traffic import traffic
from tests.support.processes import Up
from tests.support.waiting import deadline, wait_for

pytestmark = pytest.mark.live


@pytest.mark.slow
def test_traffic_goes_on_without_rays_control_service(tmp_path: Path) -> None:
    up = Up(tmp_path, name="control", client_port={"port": free_ports(1)}, layers={"matchers": 2})

    async def story() -> None:
        async with traffic(up) as made:
            os.kill(control_service(up), signal.SIGSTOP)
            trips = made.round_trips
            async with deadline():
                while made.round_trips < trips + 20:  # subscriptions are opened and closed as well
                    await asyncio.sleep(0.02)

    try:
        up.start()
        endpoints, (_, before) = up.endpoints, up.status()
        asyncio.run(story())
        os.kill(control_service(up), signal.SIGKILL)
        wait_for(lambda: up.ended, lambda: up.stderr)
        assert "Ray's control service has ended" in up.stderr
        up.assert_gone()

        up.start()
        code, after = up.status()
        assert (code, up.endpoints) == (0, endpoints)
        assert after["epoch"] > before["epoch"]
        assert up.stop(signal.SIGTERM) == 0
        up.assert_gone()
    finally:
        up.kill_everything()


def test_the_stand_ins_for_rays_agents_have_the_brokers_name_and_survive_a_kill(tmp_path: Path) -> None:
    up = Up(tmp_path, name="agents", client_port={"port": free_ports(1)})
    try:
        up.start()
        names = {pid: Path(f"/proc/{pid}/comm").read_text().strip() for pid in with_descendants([up.process.pid])}
        assert "cat" not in names.values()
        agents = [pid for pid, name in names.items() if name == "kittiwake-agent"]
        assert ["kittiwake" in command_of(pid) for pid in agents] == [True, True]
        for pid in agents:
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
                os.kill(pid, number)
        assert up.status()[0] == 0
        assert all(map(has_process, agents))
        assert up.stop(signal.SIGTERM) == 0
        up.assert_gone()
    finally:
        up.kill_everything()
