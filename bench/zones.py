"""Measure one condition that watches thousands of zones, and compare its events with those of Shapely.

    python -m bench.zones cost        CPU time per position and memory, by the number of zones
    python -m bench.zones faults      the events across a scale-out, a killed worker and a restart
    python -m bench.zones polygons    CPU time per polygon and reading, if each polygon has its own rule

The broker is `kittiwake up`. Zones lie at random in a square, so they overlap. Each vehicle drives at its own speed,
and reports every ten seconds. A run fails unless each vehicle's events arrive once and in order.
"""

import argparse
import asyncio
import contextlib
import math
import os
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import shapely

from actors.broker.clients.admin_client import admin_of
from actors.broker.startup.run_files import run_file_in
from bench.common.brokers import command_process
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import free_ports, processor_s, rss_mb, run, slice_pids, wait_until
from cluster.admin import Admin
from cluster.client import Client, Subscription, connect
from cluster.client.zones import in_zone

SIDE_M = 30_000
"""The side of the square that 5,000 zones cover about once."""
RADII_M = 150, 500
SPEED_MAX_M_S = 20
REPORT_S = 10
CORNER = np.array([-3.9, 40.3])  # longitude, latitude
METRES_PER_DEGREE = np.array([84_800, 111_000])
BATCH = 500
TIMEOUT_S = 120

Reading = dict[str, Any]
Shape = Any  # a polygon of Shapely, which has no annotations


def make_zones(count: int, vertices: int, side_m: float) -> list[Shape]:
    """Return concave zones, whose vertices lie at 70 to 100 % of their radius."""
    rng, angles = np.random.default_rng(1), np.linspace(0, math.tau, vertices, endpoint=False)
    radii = rng.uniform(*RADII_M, (count, 1, 1)) * rng.uniform(0.7, 1, (count, vertices, 1))
    rings = rng.uniform(0, side_m, (count, 1, 2)) + radii * np.column_stack([np.cos(angles), np.sin(angles)])
    return list(shapely.polygons(CORNER + rings / METRES_PER_DEGREE))


def watching(zones: list[Shape], kind: str = "depot") -> str:
    features = [
        {"type": "Feature", "properties": {"name": f"z{number}", "kind": kind}, "geometry": one.__geo_interface__}
        for number, one in enumerate(zones)
    ]
    test = in_zone("lat", "lon", {"type": "FeatureCollection", "features": features})
    return f"exists van then when {test} per van"


def within(zone: Shape) -> str:
    return f'exists van then when within(lat, lon, "{shapely.to_wkt(zone, rounding_precision=-1)}") per van'


class Fleet:
    """Vehicles that drive through a square, and the events that Shapely expects of them."""

    def __init__(self, vehicles: int, side_m: float, zones: list[Shape]) -> None:
        rng = self._rng = np.random.default_rng(2)
        self._side_m, self._tree = side_m, shapely.STRtree(zones)
        self._places_m = rng.uniform(0, side_m, (vehicles, 2))
        self._speeds, self._headings = rng.uniform(0, SPEED_MAX_M_S, vehicles), rng.uniform(0, math.tau, vehicles)
        self._inside: dict[int, set[str]] = {}
        self._owed: dict[int, deque[tuple[str, str]]] = defaultdict(deque)
        self._numbers: dict[int, int] = {}  # of each vehicle's latest event
        self.events = self.received = 0

    @property
    def share_inside(self) -> float:
        return len(self._inside) / len(self._speeds)

    def drive(self) -> list[Reading]:
        """Return every vehicle's next position."""
        self._headings += self._rng.normal(0, 0.5, len(self._headings))
        directions = np.column_stack([np.cos(self._headings), np.sin(self._headings)])
        self._places_m += REPORT_S * self._speeds[:, None] * directions
        reflected_m = abs((self._places_m + self._side_m) % (2 * self._side_m) - self._side_m)
        places, inside = CORNER + reflected_m / METRES_PER_DEGREE, defaultdict(set)
        for van, zone in self._tree.query(shapely.points(places), "covered_by").T.tolist():
            inside[van].add(f"z{zone}")
        for van in inside.keys() | self._inside.keys():
            before, now = self._inside.get(van, set()), inside.get(van, set())
            self._owed[van] += [("left", zone) for zone in sorted(before - now)]
            self._owed[van] += [("entered", zone) for zone in sorted(now - before)]
            self.events += len(before ^ now)
        self._inside = inside
        rows = enumerate(zip(places.tolist(), self._speeds.round(1).tolist(), strict=True))
        return [{"van": van, "lat": lat, "lon": lon, "speed": speed} for van, ((lon, lat), speed) in rows]

    async def check(self, results: Subscription) -> None:
        """Read all events that are due. Raises RuntimeError if one is wrong."""
        async with asyncio.timeout(TIMEOUT_S):
            while self.received < self.events:
                one = await anext(results)
                van, event = int(str(one.attributes["van"])), (one.what, one.attributes.get("zone", "z0"))
                if one.redelivered and one.number <= self._numbers.get(van, 0):
                    continue  # the connection was lost before this subscriber had acknowledged it
                if not self._owed[van] or event != self._owed[van].popleft():
                    raise RuntimeError(f"Shapely does not expect {event} of vehicle {van}")
                self._numbers[van] = one.number
                self.received += 1


async def publish(client: Client, readings: list[Reading], rate: float = 0) -> None:
    """Publish singly at this many readings per second, or else in batches as fast as they are acknowledged."""
    if not rate:
        for first in range(0, len(readings), BATCH):
            await client.publish_many(readings[first : first + BATCH])
        return
    begun_s = time.monotonic()
    for number, reading in enumerate(readings, 1):
        await wait_until(begun_s + number / rate)
        await client.publish(reading, ack="matched" if number == len(readings) else "none")


@contextlib.asynccontextmanager
async def broker(directory: str, *, has_web: bool, **settings: Any) -> AsyncIterator[tuple[str, Admin]]:
    async with command_process("up", directory, web={"port": 0, "enabled": has_web}, **settings) as (_, url):
        yield url, admin_of(run_file_in(Path(directory)))


@contextlib.asynccontextmanager
async def one_process(options: argparse.Namespace) -> AsyncIterator[tuple[str, Admin, int]]:
    """Yield a new broker's URL, admin and pid. Raises RuntimeError if it has lost its process meanwhile."""
    with tempfile.TemporaryDirectory() as directory:
        async with broker(directory, has_web=options.web, processes={"placement": "shared"}) as (url, admin):
            (pid,) = slice_pids(await admin.status()).values()
            yield url, admin, pid
            if (status := await admin.status())["recovered"] or status["lost"]:
                raise RuntimeError(f"a process was declared lost: {status['recoveries']}")


async def cost_of(text: str, edit: str, fleet: Fleet, options: argparse.Namespace) -> dict[str, Any]:
    found: dict[str, Any] = {}
    async with one_process(options) as (url, admin, pid), connect(url) as publisher, connect(url) as subscriber:

        async def define(step: str, text: str) -> None:
            if text:
                begun_s = time.monotonic()
                await admin.define("zones", text, replace=True)
                found[f"{step}_s"] = round(time.monotonic() - begun_s, 2)

        async def turn(rate: float = 0) -> float:
            readings, used_s = fleet.drive(), processor_s(pid)
            await asyncio.gather(publish(publisher, readings, rate), fleet.check(results))
            return round(1e6 * (processor_s(pid) - used_s) / len(readings), 1)

        results, idle_mb = await subscriber.subscribe("condition == 'zones'"), rss_mb(pid)
        await define("define", text)
        await turn()
        first_events = fleet.events
        batched_us = sorted([await turn() for _ in range(options.rounds)])
        found |= {"batched_us": statistics.median(batched_us), "batched_range_us": [batched_us[0], batched_us[-1]]}
        found["events_per_position"] = round((fleet.events - first_events) / options.rounds / options.vehicles, 3)
        if options.rate:
            found["singly_us"] = await turn(options.rate)
        found |= {"share_inside": round(fleet.share_inside, 3), "added_mb": round(rss_mb(pid) - idle_mb)}
        await define("edit", edit)
        await turn()
    return found


async def cost(options: argparse.Namespace) -> dict[str, Any]:
    many, few = options.zones, options.zones // 10
    side_m, found = SIDE_M * math.sqrt(many / 5000), {}
    loads = {  # zones, their vertices, and the side of the square
        "no_condition": (0, options.vertices, side_m),
        "one_area": (1, options.vertices, side_m),
        "one_long_area": (1, 3000, side_m),
        "tenth_same_square": (few, options.vertices, side_m),
        "tenth_same_coverage": (few, options.vertices, side_m / math.sqrt(10)),
        "all_zones": (many, options.vertices, side_m),
    }
    for name in options.loads or loads:
        zones = make_zones(*loads[name])
        texts = (watching(zones), watching(zones, "yard")) if len(zones) > 1 else ("".join(map(within, zones)), "")
        found[name] = await cost_of(*texts, Fleet(options.vehicles, loads[name][2], zones), options)
    return found


async def faults(options: argparse.Namespace) -> dict[str, Any]:
    side_m, port = SIDE_M * math.sqrt(options.zones / 5000), free_ports(1)
    zones, url = make_zones(options.zones, options.vertices, side_m), f"kittiwake://127.0.0.1:{port}"
    fleet, parts = Fleet(options.vehicles, side_m, zones), []

    async def scale_out(admin: Admin) -> None:
        await admin.scale(workers=2)
        while len((await admin.conditions())[0]["spread"]) < 2:
            await asyncio.sleep(0.1)

    async def kill_worker(admin: Admin) -> None:
        status = await admin.status()
        await asyncio.sleep(0.2)  # positions and events are then in flight
        os.kill(list(slice_pids(status).values())[-1], signal.SIGKILL)
        while (await admin.status())["recovered"] == status["recovered"]:
            await asyncio.sleep(0.1)

    async def turn() -> None:
        await asyncio.gather(publish(publisher, fleet.drive(), options.rate), fleet.check(results))

    settings = {"client_port": {"port": port}, "folding": {"divide_keys": min(1000, options.vehicles // 4)}}
    with tempfile.TemporaryDirectory() as directory:
        for steps in ((scale_out, kill_worker), ()):  # the second start is the restart
            async with (
                broker(directory, has_web=options.web, **settings) as (_, admin),
                connect(url) as publisher,
                connect(url, client_id="office", durable=True) as subscriber,
            ):
                results = await subscriber.subscribe("condition == 'zones'")
                if steps:
                    await admin.define("zones", watching(zones))
                await turn()
                for step in steps:
                    disturbing = asyncio.create_task(asyncio.wait_for(step(admin), TIMEOUT_S))
                    while not disturbing.done():
                        await turn()
                    await disturbing
                await turn()
                parts.append(len((await admin.conditions())[0]["spread"]))
    return {"events": fleet.received, "parts": parts}


async def polygons(options: argparse.Namespace) -> dict[str, Any]:
    found = {}
    async with one_process(options) as (url, _, pid):
        for count in options.polygons:
            zones, costs_us = make_zones(count, options.vertices, SIDE_M), []
            fleet = Fleet(50, SIDE_M, zones)
            async with connect(url) as client:
                await client.subscribe_many(map(within, zones))
                for _ in range(1 + options.rounds):
                    readings, used_s = fleet.drive(), processor_s(pid)
                    await publish(client, readings)
                    costs_us.append(round(1e6 * (processor_s(pid) - used_s) / len(readings) / count, 2))
            found[f"{count}_polygons_us"] = sorted(costs_us[1:])
    return found


def main(arguments: list[str] | None = None) -> int:
    parts = {one.__name__: one for one in (cost, faults, polygons)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--zones", type=int, default=5000)
    parser.add_argument("--vertices", type=int, default=20)
    parser.add_argument("--vehicles", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5, help="how often each vehicle reports in batches")
    parser.add_argument("--rate", type=float, default=1000, help="single positions per second; 0 sends only batches")
    parser.add_argument("--loads", nargs="+", help="for `cost`: only these rows of its output")
    parser.add_argument("--polygons", type=int, nargs="+", default=[500, 1000, 1200, 2500])
    parser.add_argument("--no-web", dest="web", action="store_false", help="without the console's history of alarms")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    show(run(parts[options.part](options)) | environment(), as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
