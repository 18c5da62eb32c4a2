"""Compare the bytes on the line of `kittiwake edge` and of a Mosquitto bridge with QoS 1, when few readings are wanted.

    uv run python -m bench.edge bytes

A device publishes JSON readings by MQTT at a steady rate. A subscriber upstream wants those with a high `no2`, which a
bridge cannot select. The wanted readings are far enough apart that nearly each has its own frame.

    bytes          the TCP payload in both directions, including the login
    with_headers   the same plus 52 bytes of IP and TCP headers for each write; bare TCP acknowledgements are left out

The exit status is 1 if Kittiwake needs more than a fifth of the bridge's bytes.
"""

import argparse
import asyncio
import time
from contextlib import AbstractAsyncContextManager

from bench.common.environment import environment
from bench.common.printing import exit_status, show
from bench.edge.sites import Site, air_readings, kittiwake_site, mosquitto_site, site_clients, until

GOAL = 0.2
HEADER_BYTES = 52
SETTLE_S = 1.5
"""The time that a new subscription takes at most to reach the gateway."""


async def measure(starting: AbstractAsyncContextManager[Site], count: int, rate: float, percent: int) -> dict[str, int]:
    readings = air_readings(count)
    async with starting as site, site_clients(site, f"no2 >= {100 - percent}") as (device, received):
        await asyncio.sleep(SETTLE_S)
        began_s = time.monotonic()
        for number, (_, payload) in enumerate(readings):
            await asyncio.sleep(began_s + number / rate - time.monotonic())
            device.transport.write(device.publication(payload, 0))
        expected = [payload for no2, payload in readings if no2 >= 100 - percent or not site.subscriber.FILTERS]
        await until(lambda: len(received) >= len(expected), "the readings")
        await asyncio.sleep(0.1)  # for the last acknowledgement
        line = site.line
    if received != expected:
        raise RuntimeError("readings were changed, duplicated or reordered")
    return {"delivered": len(received), "bytes": line.bytes, "with_headers": line.bytes + HEADER_BYTES * line.writes}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.edge bytes", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--readings", type=int, default=2000)
    parser.add_argument("--rate", type=float, default=200, help="readings per second")
    parser.add_argument("--wanted", type=int, default=10, help="the percentage of readings that is wanted")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if options.readings < 1 or options.rate <= 0 or not 1 <= options.wanted <= 100:
        parser.error("--readings and --rate must be positive, and --wanted must be from 1 to 100")
    sites = {
        "kittiwake": kittiwake_site(0),
        "kittiwake, uncompressed": kittiwake_site(0, compress=False),
        "mosquitto": mosquitto_site(0),
    }
    counts = {
        name: asyncio.run(measure(site, options.readings, options.rate, options.wanted)) for name, site in sites.items()
    }
    ratios = {name: counts["kittiwake"][name] / counts["mosquitto"][name] for name in ("bytes", "with_headers")}
    summary = {"kittiwake / mosquitto": {name: round(ratio, 3) for name, ratio in ratios.items()} | {"goal": GOAL}}
    show({**counts, **summary, "environment": environment()}, as_json=options.json)
    return exit_status(["bytes"] if ratios["bytes"] > GOAL else [])
