"""Wills survive restarts, and crashes during a scale-in."""

import asyncio
import json
import os
import signal
import sys

import pytest

from actors.broker.clients.admin_client import open_admin
from cluster import connect
from cluster.config import load_config
from cluster.mqtt.packets import PublishPacket, TopicRequest, Will
from tests.live.support import Machine
from tests.support.brokers.listeners import free_ports
from tests.support.mqtt.device import Device
from tests.support.processes import Up
from tests.support.waiting import deadline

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


DEVICES = 600


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux passes sockets")
@pytest.mark.parametrize("fault", ["receiver", "donor", "everything", "stop"])
def test_each_device_that_never_returns_has_one_will_whatever_interrupts_a_scale_in(tmp_path, fault):
    (port,) = free_ports(1)
    settings = {"client_port": {"port": 0}, "mqtt": {"port": port, "will_hold_s": 3}}
    settings |= {"layers": {"connection_points": 2}, "metrics": {"enabled": False}, "web": {"enabled": False}}
    up = Up(tmp_path, **settings)

    def watcher():
        return connect(up.endpoints[0], client_id="watcher", durable=True)

    async def interrupt():
        admin = open_admin(load_config(up.config_path))
        async with watcher() as client:
            await client.subscribe('topic matches "state/#"', keep=True)
        for number in range(DEVICES):  # every fourth session is persistent
            will = Will(f"state/{number}", b"offline", 1, False)
            await Device(4).connect(port, f"d{number}", will=will, clean_start=number % 4 > 0)
        members = (await admin.status())["members"]
        receiver, donor = (row["pid"] for row in members if row["layer"] == "connection_point")
        before = _sockets(receiver)
        await admin.scale(connection_points=1, wait=False)
        async with deadline():
            while _sockets(receiver) < before + 10:
                await asyncio.sleep(0.001)
        if fault == "everything":
            up.kill()
        elif fault == "stop":
            up.stop(signal.SIGTERM)
        else:
            os.kill({"receiver": receiver, "donor": donor}[fault], signal.SIGKILL)
        await Device.close_all()

    async def collect():
        async with deadline(), watcher() as client, client.subscribe('topic matches "state/#"') as wills:
            topics = [(await anext(wills)).attributes["topic"] for _ in range(DEVICES)]
            assert sorted(topics) == sorted(f"state/{number}" for number in range(DEVICES))
            # A second copy of a will would come while the donor, or a will that it has restored, is still there.
            admin = open_admin(load_config(up.config_path))
            assert (await admin.scale(connection_points=1))["state"] == "done"
            while sum(row["layer"] == "connection_point" for row in (await admin.status())["members"]) > 1:
                await asyncio.sleep(0.1)
            await client.publish({"topic": "state/end"})
            assert (await anext(wills)).attributes["topic"] == "state/end"

    try:
        up.start()
        asyncio.run(interrupt())
        if up.ended:
            up.start()
        asyncio.run(collect())
    finally:
        up.kill_everything()
        print(up.stderr)


def _sockets(pid):
    return len(os.listdir(f"/proc/{pid}/fd"))
