"""The live map does not take a last will for a reading."""

import json

import pytest

from cluster.mqtt.packets import Will
from tests.support.mqtt.device import Device
from tests.support.waiting import deadline
from tests.web.fleet_site import fleet_of, truck
from tests.web.support import asking, frame_with, stations_become


@pytest.mark.full
async def test_a_will_adds_no_station(tmp_path):
    async with fleet_of(tmp_path) as fleet, await asking(await fleet.visitor("acme"), "temp") as websocket, deadline():
        await frame_with(websocket, "all")
        port, wills = int(fleet.broker.mqtt_addresses[0].rpartition(":")[2]), await fleet.boss.subscribe("temp == 0")
        will = Will("trucks/1", json.dumps(truck("acme-1", 0)).encode())
        (await Device().connect(port, will=will, username="boss", password=b"ssob")).drop()
        await anext(wills)
        await Device.close_all()
        await fleet.boss.publish(truck("acme-2", 4))
        await stations_become(websocket, {"acme-2"})
