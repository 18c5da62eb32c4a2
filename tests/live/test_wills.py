"""A cluster with a store holds wills across a restart, also one that removes a connection point."""

import asyncio
import json

import pytest

from cluster.mqtt.packets import PublishPacket, TopicRequest, Will
from tests.live.support import Machine
from tests.support.brokers.listeners import free_ports
from tests.support.mqtt.device import Device

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_only_the_devices_that_stay_away_have_a_will(store_url, tmp_path):
    (port,), machine = free_ports(1), Machine(tmp_path / "machine", {})
    settings = {"data_directory": "data", "store": {"url": store_url}, "client_port": {"port": 0}}
    settings |= {"metrics": {"enabled": False}, "web": {"enabled": False}}

    async def serve(connection_points, hold_s, scenario):
        sections = {"layers": {"connection_points": connection_points}, "mqtt": {"port": port, "will_hold_s": hold_s}}
        machine.config.write_text(json.dumps(settings | sections))
        up = machine.start("up")
        try:
            assert up.stdout.readline(), "the cluster has not started"
            await scenario()
        finally:
            up.terminate()
            print(*up.communicate())
            await Device.close_all()

    async def connect_all():
        for number in range(20):
            await Device(4).connect(port, f"d{number}", will=Will(f"state/{number}", b"offline", 1, True))

    async def return_half():
        for number in range(10, 20):
            await (await Device(4).connect(port, f"d{number}")).subscribe("nothing")

    async def watch():
        await (watcher := await Device(4).connect(port, "watcher")).subscribe(TopicRequest("state/#", 0))
        assert sorted([await watcher.message() for _ in range(10)]) == [(f"state/{n}", b"offline") for n in range(10)]
        watcher.send(PublishPacket("state/end", b""))
        assert await watcher.message() == ("state/end", b"")

    asyncio.run(serve(2, 600, connect_all))
    asyncio.run(serve(2, 600, return_half))
    asyncio.run(serve(1, 1, watch))
