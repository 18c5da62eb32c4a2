"""Small devices, each with a connection and one reading at a time: Kittiwake beside other brokers, in one run.

    uv run python -m bench.devices --clients 10000                                  # a reading a second each
    uv run python -m bench.devices --clients 10000 --rates 5000 10000 15000 20000   # the highest rate
    uv run python -m bench.devices --filters 100 --beside mosquitto nats activemq   # subscriptions on the content

The devices take turns at an even pace. One client subscribes to all readings, with QoS 0; with --filters there are so
many, each for its own range of a value. Kittiwake and ActiveMQ (selectors, over STOMP) filter in the broker. Mosquitto
and NATS send everything to every subscriber, which filters for itself; all subscribers are one Python process.

Each broker is warmed up, then measured at each rate until it falls behind. One that is not installed is left out.

cpu_us:         processor time for a publication: of the broker (Kittiwake's four slices), of its process that has the
                connections, and of the subscribers. times_mosquitto: the first, divided by Mosquitto's.
delay_ms:       from when a reading was due until its subscriber has it; the devices send up to 2 ms late.
missing, wrong: readings that did not come; that came twice, or to another subscriber.
highest_rate:   of the rates, the highest at which all came and p99 was below 20 ms.
connection_kb:  resident memory by which the process with the connections has grown after the warm-up, for each device.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import tempfile
from typing import Any

from actors.listener.open_files import allow_open_files
from bench.common.brokers import RunningBroker, command_of, other_broker, own_broker
from bench.common.environment import environment
from bench.common.printing import show
from bench.common.process import cpu_s, rss_mb
from bench.common.workers import Workers
from bench.devices.clients import ActiveMqClient, DeviceClient, KittiwakeClient, MosquittoClient, NatsClient
from bench.devices.load import devices, subscribers
from cluster.config import Flow

OTHERS: dict[str, type[DeviceClient]] = {"mosquitto": MosquittoClient, "nats": NatsClient, "activemq": ActiveMqClient}
GOAL_MS = 20
BEHIND_MS = 200
"""A broker with this median delay has fallen behind, and is not tried at higher rates."""

Figures = dict[str, Any]


async def _at_rate(workers: Workers, broker: RunningBroker, rate: int, seconds: float) -> Figures:
    """Have the devices publish; return the figures."""
    groups = {"broker": broker.pids, "connections": broker.pids[:1], "subscribers": [workers.pids["subscribers"]]}
    total = max(round(rate * seconds), 1)
    before = {name: sum(map(cpu_s, pids)) for name, pids in groups.items()}
    workers.send("devices", (rate, total))
    await workers.receive("devices", seconds + 300)
    workers.send("subscribers", total)
    delays, wrong = await workers.receive("subscribers")
    used = {name: sum(map(cpu_s, pids)) - before[name] for name, pids in groups.items()}
    return {
        "publications": total,
        "missing": max(total - len(delays), 0),
        "wrong": wrong,
        "cpu_us": {name: round(used_s / total * 1e6, 1) for name, used_s in used.items()},
        "delay_ms": {f"p{part}": round(1e3 * delays[len(delays) * part // 100], 1) for part in (50, 99) if delays},
    }


async def load(broker: RunningBroker, kind: type[DeviceClient], options: argparse.Namespace) -> Figures:
    """Measure one broker: the figures at the lowest rate, and under "rates" those at each one."""
    workers = Workers()
    rates: dict[int, Figures] = {}
    try:
        workers.start("subscribers", subscribers, kind, broker.port, options.filters)
        await workers.receive("subscribers")
        before_mb = rss_mb(broker.pids[0])
        workers.start("devices", devices, kind, broker.port, options.clients, options.qos)
        await workers.receive("devices")
        await _at_rate(workers, broker, options.rates[0], options.warm_up or options.seconds / 2)
        grown_mb = rss_mb(broker.pids[0]) - before_mb
        for rate in options.rates:
            found = rates[rate] = await _at_rate(workers, broker, rate, options.seconds)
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


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Figures]:
    """Run the brokers, one after the other; return the figures of each."""
    found = {}
    for name in options.beside:
        if command_of(name) is None:
            print(f"bench.devices: {name} is not installed, and is left out")
            continue
        async with other_broker(name, directory) as broker:
            found[name] = await load(broker, OTHERS[name], options)
    async with own_broker(directory, options.gather_ms) as broker:
        found["kittiwake"] = await load(broker, KittiwakeClient, options)
    for rate, own in found["kittiwake"]["rates"].items():
        other = found["mosquitto"]["rates"].get(rate) if "mosquitto" in found else None
        if other is not None and other["cpu_us"]["broker"]:
            own["times_mosquitto"] = round(own["cpu_us"]["broker"] / other["cpu_us"]["broker"], 1)
    return found


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.devices", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--clients", type=int, default=1000, help="devices")
    parser.add_argument("--rates", type=int, nargs="+", help="readings a second of all devices; default: one of each")
    parser.add_argument("--seconds", type=float, default=20.0, help="at each rate")
    parser.add_argument("--warm-up", type=float, default=0, help="seconds at the lowest rate; default: half as many")
    parser.add_argument("--qos", type=int, choices=(0, 1), default=0, help="of the devices that speak MQTT")
    parser.add_argument("--filters", type=int, default=0, help="subscribers with a condition on the content")
    parser.add_argument("--beside", nargs="*", choices=list(OTHERS), default=["mosquitto"], help="other brokers")
    parser.add_argument("--gather-ms", type=int, default=Flow().gather_ms, help="Kittiwake's flow.gather_ms")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    options.rates = sorted(options.rates or [options.clients])
    if min(options.clients, options.seconds, options.rates[0]) <= 0 or min(options.filters, options.warm_up) < 0:
        raise SystemExit("bench.devices: every number must be positive")
    return options


def main(arguments: list[str] | None = None) -> int:
    """Run from the command line; 1 if Kittiwake has delivered a wrong reading, or missed one at the lowest rate."""
    options = _options(arguments)
    allow_open_files()
    with tempfile.TemporaryDirectory(prefix="kittiwake-devices-") as directory, contextlib.redirect_stdout(sys.stderr):
        brokers = asyncio.run(measure(options, directory))
    figures = {name: getattr(options, name) for name in ("clients", "seconds", "qos", "filters")}
    if options.json:
        figures |= brokers
    else:
        for name, found in brokers.items():
            figures[name] = {key: found[key] for key in ("highest_rate", "connection_kb")}
            figures |= {f"{name} at {rate}/s": one for rate, one in found["rates"].items()}
    show(figures | {"environment": environment()}, as_json=options.json)
    own = brokers["kittiwake"]
    return 1 if own["missing"] or any(found["wrong"] for found in own["rates"].values()) else 0
