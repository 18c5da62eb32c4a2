"""Fixed MQTT scenarios that compare Kittiwake's CPU time per delivery with Mosquitto's: `bench.devices --table`.

Each scenario starts each broker afresh, warms it up and measures it, so no sessions are left from an earlier scenario.
Mosquitto runs with its default settings, and writes nothing to disk.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from bench.common.brokers import RunningBroker, command_of, other_broker, own_broker
from bench.common.environment import environment
from bench.common.workers import Workers
from bench.devices import retained
from bench.devices.clients import DeviceClient, MosquittoClient, PersistentClient
from bench.devices.closed_loop import closed_loop
from bench.devices.load import devices, subscribers
from bench.devices.measuring import BrokerResults, at_rate, one_at_a_time


class DeviceScenario(NamedTuple):
    title: str
    kind: type[DeviceClient]
    clients: int
    """The number of publishers, or of subscribers if `rate` is 0.

    Many publishers send to one subscriber, or one publisher sends to many subscribers.
    """
    rate: int = 0
    """Publications per second; 0 for one message at a time."""


SCENARIOS = {
    "busy": DeviceScenario("5,000 devices, 5,000 messages a second", MosquittoClient, 5000, 5000),
    "quiet": DeviceScenario("5,000 devices, 1,000 messages a second", MosquittoClient, 5000, 1000),
    "fan-out": DeviceScenario("one message to 1,000 subscribers", MosquittoClient, 1000),
    "persistent": DeviceScenario("QoS 1, persistent sessions, one message at a time", PersistentClient, 1),
    "persistent-busy": DeviceScenario("QoS 1, 500 persistent sessions, 2,000 a second", PersistentClient, 500, 2000),
}
RETAINED = "retained"
RETAINED_TITLE = "subscribing to 2,000 of 24,000 retained topics"
SCENARIO_NAMES = [*SCENARIOS, RETAINED]
COLUMNS = (
    *("scenario", "broker", "layers, µs", "times Mosquitto", "all processes, µs", "times Mosquitto"),
    *("p50, ms", "p99, ms", "batch", "missing", "wrong"),
)


async def run_scenario(
    broker: RunningBroker, scenario: DeviceScenario, seconds: float, warm_up_s: float
) -> BrokerResults:
    """Connect a scenario's clients, warm the broker up, and measure it. Errors during the warm-up count too."""
    workers = Workers()
    phase: Callable[[float], Awaitable[BrokerResults]]
    try:
        if scenario.rate:
            workers.start("subscribers", subscribers, scenario.kind, broker.port, 0)
            workers.start("devices", devices, scenario.kind, broker.port, scenario.clients, 0)
            phase = partial(at_rate, workers, broker, scenario.rate)
            warm_up_s = max(warm_up_s, scenario.clients / scenario.rate)  # every device publishes at least once
        else:
            workers.start("clients", closed_loop, scenario.kind, broker.port, scenario.clients)
            phase = partial(one_at_a_time, workers, broker)
        for name in workers.pids:
            await workers.receive(name)
        warm_up, results = await phase(warm_up_s), await phase(seconds)
        for name in workers.pids:
            workers.send(name, None)
    finally:
        await asyncio.to_thread(workers.close)
    return results | {key: warm_up[key] + results[key] for key in ("missing", "wrong")}


async def _compare(scenario: DeviceScenario, options: argparse.Namespace, directory: str) -> dict[str, BrokerResults]:
    brokers = {"mosquitto": other_broker("mosquitto", directory)}
    if options.baseline:
        brokers["baseline"] = own_broker(directory, options.gather_ms, options.baseline)
    brokers["kittiwake"] = own_broker(directory, options.gather_ms)
    found: dict[str, BrokerResults] = {}
    for name, starting in brokers.items():
        async with starting as broker:
            own = found[name] = await run_scenario(
                broker, scenario, options.seconds, options.warm_up or options.seconds / 2
            )
        peer_us = found["mosquitto"]["cpu_us"]["broker"]
        own["times_mosquitto"] = {
            key: round(own["cpu_us"][key] / peer_us, 1) if peer_us else None for key in ("broker", "all")
        }
    return found


async def _compare_retained(directory: str) -> dict[str, BrokerResults]:
    """Measure each broker's CPU time per topic for one SUBSCRIBE to many retained topics.

    No baseline checkout of Kittiwake is measured, because older ones take minutes.
    """
    options = argparse.Namespace(retained=24_000, subscriptions=2000, devices=0, connection_points=1, runs=3)
    return {
        broker: {
            "cpu_us": {"broker": round(1e3 * found["one_packet"]["cpu_ms"] / options.subscriptions, 1)},
            "times_mosquitto": {"broker": found["one_packet"].get("times_mosquitto", 1.0)},
            "delay_ms": {},
            "batch": None,
            "missing": 0,  # a missing message raises TimeoutError
            "wrong": sum(one["wrong"] for one in found.values()),
        }
        for broker, found in (await retained.measure(options, directory)).items()
    }


def table_row(title: str, broker: str, results: BrokerResults) -> str:
    """Format one broker's results as a Markdown table row with the columns COLUMNS."""
    cpu = [results[column].get(key) for key in ("broker", "all") for column in ("cpu_us", "times_mosquitto")]
    latencies = map(results["delay_ms"].get, ("p50", "p99"))
    cells = title, broker, *cpu, *latencies, results["batch"], results["missing"], results["wrong"]
    return f"| {' | '.join('' if cell is None else str(cell) for cell in cells)} |"


def run_table(options: argparse.Namespace) -> int:
    """Run the chosen scenarios and print the results. Return 1 if Kittiwake lost or misdelivered a message."""
    if command_of("mosquitto") is None:
        raise SystemExit("bench.devices: --table compares with mosquitto, which is not installed")
    if not options.json:
        print(f"| {' | '.join(COLUMNS)} |\n|---|---|{'--:|' * (len(COLUMNS) - 2)}")
    results = {}
    for name in options.table or SCENARIO_NAMES:
        scenario = SCENARIOS.get(name)
        with tempfile.TemporaryDirectory(prefix="kittiwake-devices-") as data, contextlib.redirect_stdout(sys.stderr):
            found = results[name] = asyncio.run(
                _compare(scenario, options, data) if scenario else _compare_retained(data)
            )
        if not options.json:
            title = scenario.title if scenario else RETAINED_TITLE
            print(*(table_row(title, *one) for one in found.items()), sep="\n", flush=True)
    print(json.dumps(results | {"environment": environment()}) if options.json else f"\n{environment()}")
    return int(any(found["kittiwake"]["missing"] or found["kittiwake"]["wrong"] for found in results.values()))
