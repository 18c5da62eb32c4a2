"""Compare how fast `kittiwake edge` and a Mosquitto bridge with QoS 1 drain a backlog.

    uv run python -m bench.edge drain

A device publishes the backlog by MQTT while the line is cut. The time runs from the first connection after the cut
until an MQTT subscriber upstream has every reading, or for at most 8 s. Content and order are checked. Rates are
readings per second: the median of the runs, and their range.

    kittiwake          the default settings; every step is synced to disk
    mosquitto          the default settings, except for a large queue, which is only in memory
    mosquitto, tuned   as many messages in flight as Kittiwake's window, and TCP_NODELAY

The exit status is 1 if Kittiwake is slower than the default bridge.
"""

import argparse
import asyncio
import statistics
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from bench.common.environment import environment
from bench.common.printing import exit_status, show
from bench.edge.sites import Site, air_readings, kittiwake_site, mosquitto_site, site_clients, until
from cluster.uplink.settings import OutboxSettings

BURST = 1000
LONGEST_S = 8.0


async def measure(starting: AbstractAsyncContextManager[Site], count: int) -> float:
    payloads = [payload for _, payload in air_readings(count)]
    async with starting as site, site_clients(site, "") as (device, received):
        site.line.cut()
        for first in range(0, count, BURST):
            device.transport.write(b"".join(device.publication(one, 0) for one in payloads[first : first + BURST]))
            await until(lambda: not device.unacknowledged, "the gateway to accept the backlog")
        site.line.is_cut = False
        await until(lambda: received, "the backlog")
        await until(lambda: len(received) >= count or time.monotonic() > site.line.connected_s + LONGEST_S, "its end")
        rate = len(received) / (time.monotonic() - site.line.connected_s)
    if received != payloads[: len(received)]:
        raise RuntimeError("readings were changed, duplicated or reordered")
    return rate


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.edge drain", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--readings", type=int, default=50_000, help="the size of the backlog")
    parser.add_argument("--round-trip", type=float, default=50, help="milliseconds")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.readings, options.runs) < 1 or options.round_trip < 0:
        parser.error("--readings and --runs must be positive, and --round-trip must not be negative")
    delay, count = options.round_trip, options.readings
    tuned = f"max_inflight_messages {OutboxSettings().window}", "set_tcp_nodelay true"
    sites: dict[str, Callable[[], AbstractAsyncContextManager[Site]]] = {
        "kittiwake": partial(kittiwake_site, delay),
        "mosquitto": partial(mosquitto_site, delay),
        "mosquitto, tuned": partial(mosquitto_site, delay, *tuned),
    }
    runs = range(options.runs)
    rates = {name: [round(asyncio.run(measure(site(), count))) for _ in runs] for name, site in sites.items()}
    medians = {name: statistics.median(values) for name, values in rates.items()}
    results: dict[str, object] = {
        name: {"median": medians[name], "range": [min(values), max(values)]} for name, values in rates.items()
    }
    results["kittiwake / mosquitto"] = {"ratio": round(medians["kittiwake"] / medians["mosquitto"], 2), "goal": 1}
    results["kittiwake / tuned"] = {"ratio": round(medians["kittiwake"] / medians["mosquitto, tuned"], 2)}
    show(results | {"environment": environment()}, as_json=options.json)
    return exit_status(["kittiwake / mosquitto"] if medians["kittiwake"] < medians["mosquitto"] else [])
