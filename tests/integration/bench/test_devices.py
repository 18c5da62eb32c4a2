"""The fixed scenarios of `bench.devices` notice lost, duplicated and altered messages."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time

import pytest

from bench.common import rabbitmq
from bench.common.brokers import command_of, other_broker
from bench.common.process import process_tree, started_at
from bench.devices import closed_loop, command, fleet, measuring
from bench.devices.clients import MosquittoClient, PersistentClient, PrefixClient
from bench.devices.goals import goal_rows, ratio_rows
from bench.devices.load import VALUES
from bench.devices.rounds import combine
from bench.devices.table import COLUMNS, SCENARIOS, DeviceScenario, run_scenario, table_row

needs_rabbitmq = pytest.mark.skipif(not rabbitmq.is_installed(), reason=f"rabbitmq: run {rabbitmq.INSTALL}")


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


@pytest.mark.full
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


def test_a_device_publishes_values_only_in_the_range_of_its_prefix():
    device = PrefixClient("device-19")
    device.login()
    assert b"devices/3/device-19" in device.publication(b"", 0)
    assert [device.value(no2, VALUES) for no2 in (0, VALUES - 1)] == [VALUES * 3 // 16, VALUES * 4 // 16 - 1]


@pytest.mark.slow
@needs_rabbitmq
def test_rabbitmq_delivers_by_prefix_and_leaves_no_process(tmp_path):
    async def measure():
        async with rabbitmq.rabbitmq_broker(str(tmp_path)) as broker:
            small = SCENARIOS["persistent-prefixes"]._replace(clients=32, rate=200)
            return await run_scenario(broker, small, 0.5, 0.2), [*broker.helper_pids, *process_tree(broker.root_pid)]

    results, pids = asyncio.run(measure())
    assert (results["publications"], results["missing"], results["wrong"]) == (100, 0, 0)
    assert results["cpu_us"]["all"] >= results["cpu_us"]["broker"] > 0
    deadline = time.monotonic() + 10  # the node's children exit when their pipes close
    while any(map(started_at, pids)):
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
@needs_rabbitmq
def test_rabbitmq_with_classic_queues_is_an_error(tmp_path, monkeypatch):
    async def measure():
        async with rabbitmq.rabbitmq_broker(str(tmp_path)) as broker:
            await run_scenario(broker, DeviceScenario("small", PersistentClient, 1), 0.05, 0.05)

    monkeypatch.setattr(rabbitmq, "SETTINGS", rabbitmq.SETTINGS.replace("quorum", "classic"))
    with pytest.raises(RuntimeError, match="only quorum queues, but lists 'classic"):
        asyncio.run(measure())


def test_selecting_a_missing_rabbitmq_is_an_error(monkeypatch):
    monkeypatch.setattr(rabbitmq, "is_installed", lambda: False)
    with pytest.raises(SystemExit, match="rabbitmq is not installed"):
        command.main(["--table", "persistent", "--brokers", "rabbitmq"])


def test_ratios_cover_each_peer_that_ran():
    found = {
        "rabbitmq": {"cpu_us": {"all": 700}, "delay_ms": {"p50": 4, "p99": 20}},
        "kittiwake": {"cpu_us": {"all": 350}, "delay_ms": {"p50": 12, "p99": 30}},
    }
    rows = ratio_rows({"persistent": found, "fleet": {"kittiwake": found["kittiwake"]}})
    assert [list(row.values()) for row in rows] == [["persistent", "kittiwake", "rabbitmq", 0.5, 3, 1.5]]


def test_a_process_that_starts_during_a_phase_is_counted_once():
    async def measure():
        pids = [os.getpid(), os.getpid()]
        async with contextlib.AsyncExitStack() as stack, measuring.cpu_time(lambda: pids) as used_s:
            words = [sys.executable, "-S", "-c", "import sys; print(flush=True); sys.stdin.read()"]
            child = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            child.stdout.readline()
            pids.append(child.pid)
        return used_s, child.pid

    used_s, child = asyncio.run(measure())
    assert set(used_s) == {os.getpid(), child}
    assert used_s[child] > 0


def test_the_fleet_notices_missing_and_repeated_alarms(monkeypatch):
    monkeypatch.setattr(fleet, "LAST_S", 0.01)
    expected = fleet.expected_alarms(10, [300, 300])
    assert {what for _, what, _ in expected} == {"entered", "left"}
    posted = [{"attributes": {"key": device, "what": what, "no2": no2}} for device, what, no2 in expected]
    assert asyncio.run(fleet.check_alarms(posted, expected)).total() == 0
    assert asyncio.run(fleet.check_alarms(posted[2:] + posted[-1:], expected)) == {"missing": 2, "wrong": 1}


def test_goals_count_all_processes_and_skip_what_was_not_measured():
    def results(all_us, p99_ms):
        return {"cpu_us": {"broker": 1, "all": all_us}, "delay_ms": {"p99": p99_ms}}

    busy = {"mosquitto": results(10, 1), "baseline": results(60, 10), "kittiwake": results(35, 11)}
    rows = goal_rows({"busy": busy, "quiet": {"kittiwake": results(35, 4)}})
    assert [(row["measurement"], row["kittiwake"], row["goal"], row["met"]) for row in rows] == [
        ("cpu_us.all", 0.58, 1.05, True),
        ("delay_ms.p99", 1.1, 1.05, False),
    ]


def test_rounds_are_combined_to_medians_totals_and_ranges():
    rounds = [
        {"cpu_us": {"all": us}, "delay_ms": {}, "missing": missing, "split": not missing, "batch": None}
        for us, missing in ((9, 0), (1, 0), (2, 3))
    ]
    assert combine(rounds) == {
        "cpu_us": {"all": 2},
        "delay_ms": {},
        "missing": 3,
        "split": True,
        "batch": None,
        "rounds": 3,
        "ranges": {"cpu_us.all": [1, 9]},
    }


@pytest.mark.slow
@pytest.mark.skipif(command_of("mosquitto") is None, reason="mosquitto is not installed")
def test_brokers_take_turns(capsys):
    assert command.main(["--table", "lone", "--brokers", "mosquitto", "edge", "--rounds", "3", "--seconds", "0.1"]) == 0
    ranges = capsys.readouterr().out.partition("range of the rounds")[2]
    assert all(f"| lone | {broker} | " in ranges for broker in ("mosquitto", "edge"))


@pytest.mark.slow
def test_the_fleet_scenario_on_the_edge(capsys):
    small = ["--table", "fleet", "--brokers", "edge", "--seconds", "0.5", "--warm-up", "0.5", "--json"]
    assert command.main(small) == 0
    assert json.loads(capsys.readouterr().out)["fleet"]["edge"]["alarms_posted"] > 0
