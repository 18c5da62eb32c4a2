"""Compare Kittiwake with other brokers under many small devices that each send one reading at a time.

    uv run python -m bench.devices --clients 10000 --rates 5000 10000 15000 20000   # find the highest rate
    uv run python -m bench.devices --filters 100 --beside mosquitto nats activemq   # content filters
    uv run python -m bench.devices --edge --rates 5000 10000 20000                  # the single-process broker
    uv run python -m bench.devices --storing --rates 5000 --seconds 10 --beside     # the cost of `output.all`
    uv run python -m bench.devices --split 100 --rates 5000 --seconds 10 --beside   # 100 readings in a message
    uv run python -m bench.devices --table --baseline ../older-checkout             # the scenarios of `table.py`
    uv run python -m bench.devices --table --rounds 5 --seconds 3                   # medians of alternating rounds
    uv run python -m bench.devices --table busy lone --brokers edge --seconds 3     # a short run, for tuning

One client subscribes to all readings with QoS 0. With `--filters N`, N clients each subscribe to a range of values.
Kittiwake and ActiveMQ filter in the broker. With Mosquitto and NATS, the subscribers filter, all in one Python process.
Each installed broker is warmed up and then measured at increasing rates until it falls behind.

    cpu_us          CPU time per publication of the broker, its connection process and the subscribers;
                    "broker" is the four layers, and "all" is every process that `kittiwake up` starts, and itself
    split           whether the slices have left their shared process; `slice_processes` counts their processes
    batch           the mean number of publications that Kittiwake handled together
    delay_ms        latency from the scheduled send time; devices send up to 2 ms late
    missing, wrong  lost readings; duplicated or misrouted readings
    highest_rate    the highest rate with no loss and a p99 latency below 20 ms
    cpu_times       with --storing, the CPU time with `output.all` as a multiple of that with less output;
                    with --split, the CPU time of a split message as a multiple of that of its readings sent singly
    connection_kb   memory growth of the connection process per device

The exit status is 1 if Kittiwake delivered a wrong reading, or lost one at the lowest rate.
"""

import argparse
import asyncio
import contextlib
import sys
import tempfile
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from actors.broker.listener.open_files import allow_open_files
from bench.common.brokers import THIS_CHECKOUT, RunningBroker, command_of, other_broker, own_broker
from bench.common.environment import environment
from bench.common.printing import show
from bench.common.process import rss_mb
from bench.common.workers import Workers
from bench.devices.clients import (
    TOPIC,
    ActiveMqClient,
    ActiveMqComputingClient,
    ComputingClient,
    DeviceClient,
    KittiwakeClient,
    MosquittoClient,
    NatsClient,
)
from bench.devices.load import devices, subscribers
from bench.devices.measuring import BrokerResults, at_rate
from bench.devices.table import BROKERS, SCENARIOS, run_table

OTHERS: dict[str, type[DeviceClient]] = {"mosquitto": MosquittoClient, "nats": NatsClient, "activemq": ActiveMqClient}
GOAL_MS = 20
STORING_GOAL = 1.1
SPLIT_GOAL = 0.33
SPLIT_MAX = 250
"""The largest batch that fits into a packet of the benchmark's MQTT client."""
BEHIND_MS = 200
"""A broker whose median latency exceeds this is not tested at higher rates."""


async def load(
    broker: RunningBroker, kind: type[DeviceClient], options: argparse.Namespace, batch: int = 1
) -> BrokerResults:
    """Measure one broker. Return the results at the lowest rate, with those of all rates under "rates"."""
    workers = Workers()
    rates: dict[int, BrokerResults] = {}
    try:
        workers.start("subscribers", subscribers, kind, broker.port, options.filters)
        await workers.receive("subscribers")
        before_mb = rss_mb(broker.pids[0])
        workers.start("devices", devices, kind, broker.port, options.clients, options.qos, batch=batch)
        await workers.receive("devices")
        await at_rate(workers, broker, options.rates[0], options.warm_up or options.seconds / 2)
        grown_mb = rss_mb(broker.pids[0]) - before_mb
        for rate in options.rates:
            found = rates[rate] = await at_rate(workers, broker, rate, options.seconds)
            if found["missing"] or found["delay_ms"]["p50"] > BEHIND_MS:
                break
        workers.send("devices", None)
        workers.send("subscribers", None)
    finally:
        await asyncio.to_thread(workers.close)
    met = [rate for rate, found in rates.items() if not found["missing"] and found["delay_ms"]["p99"] < GOAL_MS]
    return rates[options.rates[0]] | {
        "connection_kb": round(grown_mb * 1e3 / options.clients, 1),
        "highest_rate": max(met, default=None),
        "rates": rates,
    }


async def measure(options: argparse.Namespace, directory: str) -> dict[str, BrokerResults]:
    found = {}
    peers = OTHERS | {"activemq": ActiveMqComputingClient} if options.computed else OTHERS
    client = ComputingClient if options.computed else KittiwakeClient
    for name in options.beside:
        if command_of(name) is None:
            print(f"bench.devices: {name} is not installed; skipping it")
            continue
        async with other_broker(name, directory) as broker:
            found[name] = await load(broker, peers[name], options)

    def start(
        command: str, checkout: Path = THIS_CHECKOUT, **sections: Any
    ) -> AbstractAsyncContextManager[RunningBroker]:
        return own_broker(command, tempfile.mkdtemp(dir=directory), options.gather_ms, checkout, **sections)

    command = "edge" if options.edge else "up"
    if options.baseline:
        async with start("up", options.baseline) as broker:
            found["baseline"] = await load(broker, client, options)
    async with start(command) as broker:
        found["kittiwake"] = await load(broker, client, options)
    if options.split:
        async with start(command, mqtt={"payloads": [{"topic": f"{TOPIC}/#", "split": True}]}) as broker:
            found["split"] = await load(broker, client, options, options.split)
        for rate, own in found["split"]["rates"].items():
            if (single := found["kittiwake"]["rates"].get(rate)) and single["cpu_us"]["broker"]:
                times = round(own["cpu_us"]["broker"] / single["cpu_us"]["broker"], 2)
                own["cpu_times"] = {"single_messages": times, "goal_at_most": SPLIT_GOAL}
    for stores in ("matched", "all") if options.storing else ():
        async with start("up", output={"path": "output", "all": stores == "all"}) as broker:
            found[f"storing {stores}"] = await load(broker, client, options)
    for rate, own in found["storing all"]["rates"].items() if options.storing else ():
        others = {"no_output": found["kittiwake"]["rates"], "matched_only": found["storing matched"]["rates"]}
        own["cpu_times"] = {
            name: round(own["cpu_us"]["broker"] / rates[rate]["cpu_us"]["broker"], 2)
            for name, rates in others.items()
            if rate in rates and rates[rate]["cpu_us"]["broker"]
        } | {"goal_at_most": STORING_GOAL}
    for rate, own in found["kittiwake"]["rates"].items():
        other = found["mosquitto"]["rates"].get(rate) if "mosquitto" in found else None
        if other is not None and other["cpu_us"]["broker"]:
            own["times_mosquitto"] = round(own["cpu_us"]["broker"] / other["cpu_us"]["broker"], 1)
    return found


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.devices", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--clients", type=int, default=1000, help="number of devices")
    parser.add_argument("--rates", type=int, nargs="+", help="total readings per second (default: one per device)")
    parser.add_argument("--seconds", type=float, default=20.0, help="duration at each rate")
    parser.add_argument("--warm-up", type=float, default=0, help="warm-up seconds (default: half of --seconds)")
    parser.add_argument("--qos", type=int, choices=(0, 1), default=0, help="QoS of MQTT publications")
    parser.add_argument("--filters", type=int, default=0, help="number of subscribers with a content filter")
    parser.add_argument("--computed", action="store_true", help="the filters test the difference of two attributes")
    parser.add_argument(
        "--beside", nargs="*", choices=list(OTHERS), default=["mosquitto"], help="brokers to compare with"
    )
    parser.add_argument("--gather-ms", type=int, help="Kittiwake's flow.gather_ms")
    parser.add_argument("--edge", action="store_true", help="measure `kittiwake edge` instead of a cluster")
    parser.add_argument("--storing", action="store_true", help="also measure with an output, and with output.all")
    parser.add_argument("--split", type=int, default=0, metavar="N", help="also send N readings in each message")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure another checkout's broker")
    parser.add_argument(
        "--table", nargs="*", choices=SCENARIOS, help="run these fixed scenarios instead (default: all of them)"
    )
    parser.add_argument("--brokers", nargs="+", choices=BROKERS, help="with --table, only these (default: all)")
    parser.add_argument("--rounds", type=int, default=1, help="with --table, how often the brokers take turns")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    options.rates = sorted(options.rates or [options.clients])
    if (
        min(options.clients, options.seconds, options.rounds, options.rates[0]) <= 0
        or min(options.filters, options.warm_up) < 0
    ):
        raise SystemExit("bench.devices: every number must be positive")
    if options.split and (options.filters or not 2 <= options.split <= SPLIT_MAX):
        raise SystemExit(f"bench.devices: --split takes 2 to {SPLIT_MAX} readings, and no --filters")
    if options.computed and not options.filters:
        raise SystemExit("bench.devices: --computed needs --filters")
    if options.edge and options.table is not None:
        raise SystemExit("bench.devices: with --table, select the edge by --brokers edge")
    if (options.brokers or options.rounds > 1) and options.table is None:
        raise SystemExit(f"bench.devices: {'--brokers' if options.brokers else '--rounds'} needs --table")
    if "baseline" in (options.brokers or ()) and not options.baseline:
        raise SystemExit("bench.devices: the broker `baseline` needs --baseline")
    if options.baseline and not (options.baseline / "actors").is_dir():
        raise SystemExit(f"bench.devices: {options.baseline} is not a checkout of Kittiwake")
    return options


def main(arguments: list[str] | None = None) -> int:
    options = _options(arguments)
    allow_open_files()
    if options.table is not None:
        return run_table(options)
    with tempfile.TemporaryDirectory(prefix="kittiwake-devices-") as directory, contextlib.redirect_stdout(sys.stderr):
        brokers = asyncio.run(measure(options, directory))
    results = {name: getattr(options, name) for name in ("clients", "seconds", "qos", "filters", "computed")}
    if options.json:
        results |= brokers
    else:
        for name, found in brokers.items():
            results[name] = {key: found[key] for key in ("highest_rate", "connection_kb")}
            results |= {f"{name} at {rate}/s": one for rate, one in found["rates"].items()}
    show(results | {"environment": environment()}, as_json=options.json)
    own = [brokers[name] for name in ("kittiwake", "split") if name in brokers]
    return int(any(one["missing"] or any(found["wrong"] for found in one["rates"].values()) for one in own))
