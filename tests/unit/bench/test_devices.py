"""The fixed scenarios of `bench.devices` notice lost, duplicated and altered messages."""

from __future__ import annotations

import asyncio
import os

import pytest

from bench.common.brokers import command_of, other_broker
from bench.common.process import process_tree
from bench.devices import closed_loop
from bench.devices.clients import MosquittoClient, PersistentClient
from bench.devices.table import COLUMNS, DeviceScenario, run_scenario, table_row


class Reflector:
    """Stands in for the publisher's socket, and passes each packet through `change` to the subscribers."""

    def __init__(self, subscribers, change):
        self._subscribers, self._change = subscribers, change

    def write(self, packet):
        for number, subscriber in enumerate(self._subscribers):
            subscriber.data_received(self._change(packet) if number == 1 else packet)


@pytest.mark.parametrize(
    ("change", "arrived", "wrong"),
    [
        (bytes, 3, 0),
        (lambda _: b"", 2, 0),
        (lambda packet: 2 * packet, 3, 1),
        (lambda packet: packet[:-1] + b"!", 2, 1),
    ],
)
def test_the_closed_loop_checks_every_delivery(monkeypatch, change, arrived, wrong):
    monkeypatch.setattr(closed_loop, "LAST_S", 0.01)
    clients = closed_loop.ClosedLoop(MosquittoClient, 3)
    clients.publisher.login()
    clients.publisher.transport = Reflector(clients.subscribers, change)
    seen = asyncio.run(clients.run_for(0))
    assert (seen.deliveries, len(seen.latencies_s), seen.wrong) == (3, arrived, wrong)


@pytest.mark.skipif(command_of("mosquitto") is None, reason="mosquitto is not installed")
@pytest.mark.parametrize("rate", [0, 200])
def test_persistent_sessions_on_mosquitto(tmp_path, rate):
    async def measure():
        async with other_broker("mosquitto", str(tmp_path)) as broker:
            assert broker.pids[0] in process_tree(os.getpid())
            return await run_scenario(broker, DeviceScenario("small", PersistentClient, 3, rate), 0.1, 0.05)

    results = asyncio.run(measure())
    assert (results["missing"], results["wrong"]) == (0, 0)
    assert results["publications"] >= max(rate // 10, 1)
    row = table_row("small", "mosquitto", results | {"times_mosquitto": {"broker": 1.0, "all": 1.0}})
    assert row.count("|") == len(COLUMNS) + 1
