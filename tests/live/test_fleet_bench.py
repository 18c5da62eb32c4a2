"""`bench.fleet` runs at a small size, and notices a lost message."""

import asyncio
import json
from unittest.mock import Mock

import pytest

from bench.fleet import command
from bench.fleet.load import FleetLoad


def test_a_message_that_does_not_arrive_is_missing():
    load = FleetLoad("d", 3, 0, 0, 0.01)
    for number, device in enumerate(load._devices):
        device.login()
        device.transport = Mock()
        if number:
            device.transport.write = lambda data, device=device: data[0] != 0x40 and device.data_received(data)
    assert asyncio.run(load.publish(10_000, 6)) == 2


@pytest.mark.slow
def test_a_fleet_with_passwords(capsys):
    assert command.main(["--edge", "--passwords", "--devices", "4", "--timeout", "60", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["kittiwake with 4"]["elsewhere_logins"] == 4


@pytest.mark.slow
def test_a_small_fleet(capsys):
    assert (
        command.main(["--edge", "--devices", "20", "200", "--seconds", "0.2", "--timeout", "20", "--beside", "--json"])
        == 0
    )
    results = json.loads(capsys.readouterr().out)
    row = results["kittiwake with 200"]
    assert row["missing"] == 0
    assert row["attempts"] >= 1
    assert min(row["connect_us"], row["message_us"], row["device_kb"]) > 0
    assert "connect_us, largest to smallest" in results
