"""Compare three ways to move a subscriber's location: resubscribing, `update` and `set_context`.

    uv run python -m bench.walkers --walkers 1000 --subscriptions 100

Each walker is a client that subscribes to readings within 500 m and moves in steps of 50 m. The requests of one step
are pipelined. Walkers start as if in the middle of a long walk, so index updates occur at their steady-state rate.

    steps_per_s     total for all walkers
    requests        client requests per step
    changes         matcher index changes per step
    cluster_ms      CPU time of all slices per step
    in_force_ms     time from the first request of a step to its last reply
    checked, wrong  matches compared with brute force afterwards, and mismatches; a mismatch gives exit status 1
"""

import argparse
import asyncio
import contextlib
import math
import random
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from bench.common import load
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import cpu_s
from bench.recovery.report import quantiles
from cluster import Client, connect
from cluster.client import Subscription
from cluster.language.geo import metres_between
from cluster.language.slack import is_within_slack, with_slack
from cluster.language.tree import near

RADIUS, STEP = 500, 50
METRES_PER_DEGREE = 111_195
READINGS = 200
REPORT_S = 2.0
"""How long to wait for all broker processes to report their counters to the coordinator."""

Place = tuple[float, float]
Meter = Callable[[], Awaitable[tuple[int, float]]]
"""A function that returns the total number of matcher index changes and the CPU seconds of all broker processes."""


def moved(place: Place, metres: float, angle: float) -> Place:
    degrees = metres / METRES_PER_DEGREE
    return place[0] + degrees * math.sin(angle), place[1] + degrees * math.cos(angle) / math.cos(math.radians(place[0]))


class Walker:
    """A moving client with `count` subscriptions. Each of the three update methods returns its number of requests."""

    def __init__(self, client: Client, count: int, seed: int, *, straight: bool) -> None:
        self.client = client
        self._count = count
        self._rng = random.Random(seed)
        self._heading = self._rng.uniform(0, math.tau) if straight else None
        self.place = self._rng.uniform(40.35, 40.50), self._rng.uniform(-3.80, -3.60)
        self.subscriptions: list[Subscription] = []

    def step(self) -> None:
        """Move one step without notifying the broker."""
        self.place = moved(self.place, STEP, self._heading or self._rng.uniform(0, math.tau))

    def _filters(self, lat: object, lon: object) -> list[str]:
        return [f"near(lat, lon, {lat}, {lon}, {RADIUS}) and kind == {kind}" for kind in range(self._count)]

    async def _update_to(self, filters: list[str]) -> None:
        await asyncio.gather(*map(Subscription.update, self.subscriptions, filters, strict=True))

    async def resubscribe(self) -> int:
        closing = asyncio.gather(*(one.close() for one in self.subscriptions))
        self.subscriptions = await asyncio.gather(*map(self.client.subscribe, self._filters(*self.place)))
        return len(await closing) + self._count

    async def update(self) -> int:
        await self._update_to(self._filters(*self.place))
        return self._count

    async def set_context(self) -> int:
        await self.client.set_context(lat=self.place[0], lon=self.place[1])
        return 1

    async def use_context(self) -> None:
        """Switch to filters that take the location from `$lat` and `$lon`, as if the client had long used them."""
        centre = self.place
        for _ in range(self._rng.randrange(60, 120)):
            self.step()
            filed = with_slack(near("lat", "lon", *centre, RADIUS), widens=True)
            if not is_within_slack(near("lat", "lon", *self.place, RADIUS), filed, widens=True):
                centre = self.place
        await self.client.set_context(lat=centre[0], lon=centre[1])
        await self._update_to(self._filters("$lat", "$lon"))
        await self.set_context()


async def walk(
    walkers: list[Walker], method: Callable[[Walker], Awaitable[int]], meter: Meter, options: argparse.Namespace
) -> dict[str, Any]:
    """Move all clients, updating their location filters by one method, and return the measurements."""
    resting = deque(walkers)
    delays_ms: list[float] = []
    requests: list[int] = []
    changes, busy_s = await meter()
    began = time.monotonic()

    async def run_sequentially() -> None:
        while resting and (not requests or time.monotonic() < began + options.seconds):
            walker = resting.popleft()
            walker.step()
            asked = time.monotonic()
            requests.append(await method(walker))
            delays_ms.append(1000 * (time.monotonic() - asked))
            resting.append(walker)

    await asyncio.gather(*(run_sequentially() for _ in range(options.at_once)))
    steps, seconds = len(requests), time.monotonic() - began
    changes_after, busy_after_s = await meter()
    return {
        "steps_per_s": round(steps / seconds),
        "requests": sum(requests) / steps,
        "changes": round((changes_after - changes) / steps, 3),
        "cluster_ms": round(1000 * (busy_after_s - busy_s) / steps, 3),
        "in_force_ms": quantiles(delays_ms),
    }


async def check(walkers: list[Walker]) -> dict[str, int]:
    """Publish readings around the moving clients, and compare their notifications with brute force."""
    rng = random.Random(1)
    places = [
        moved(rng.choice(walkers).place, rng.uniform(0, 2 * RADIUS), rng.uniform(0, math.tau)) for _ in range(READINGS)
    ]
    kinds = [rng.randrange(len(walkers[0].subscriptions)) for _ in places]
    ends = await asyncio.gather(*(one.client.subscribe("exists last") for one in walkers))
    streams = [one.client.notifications() for one in walkers]
    readings = [{"n": n, "lat": lat, "lon": lon, "kind": kinds[n]} for n, (lat, lon) in enumerate(places)]
    await walkers[0].client.publish_many([*readings, {"last": True}])
    checked = wrong = 0
    for walker, stream in zip(walkers, streams, strict=True):
        got = []
        while "last" not in (one := await anext(stream)).attributes:
            got.append((one.attributes["n"], one.subscription_ids))
        within = [n for n, place in enumerate(places) if metres_between(*place, *walker.place) <= RADIUS]
        checked += len(within)
        wrong += len(set(got) ^ {(n, (walker.subscriptions[kinds[n]].id,)) for n in within}) + len(got) - len(set(got))
    await asyncio.gather(*(one.close() for one in (*streams, *ends)))
    return {"checked": checked, "wrong": wrong}


async def compare(new_client: Callable[[], Client], meter: Meter, options: argparse.Namespace) -> dict[str, Any]:
    """Measure each way to update a location filter, with the same moving clients on the same cluster."""
    results = {}
    async with contextlib.AsyncExitStack() as clients:
        walkers = []
        for seed in range(options.walkers):
            client = await clients.enter_async_context(new_client())
            walkers.append(Walker(client, options.subscriptions, seed, straight=options.straight))
            await walkers[-1].resubscribe()
        for method in (Walker.resubscribe, Walker.update, Walker.set_context):
            for walker in walkers if method is Walker.set_context else ():
                await walker.use_context()
            results[method.__name__] = await walk(walkers, method, meter, options) | await check(walkers)
    return results


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    from actors.launch import launch
    from cluster.config import ClientPort, Config

    config = Config(
        name="walkers",
        data_directory=directory,
        client_port=ClientPort(port=0),
        processes=load.SEPARATE,
        timing=load.PATIENT,
    )
    async with launch(config) as broker:

        async def meter() -> tuple[int, float]:
            await asyncio.sleep(REPORT_S)
            members = (await broker.status())["members"]
            changes = sum(row["counters"]["changes"] for row in members if row["layer"] == "matcher")
            return changes, sum(cpu_s(row["pid"]) for row in members)

        return await compare(lambda: connect(broker.endpoints[0]), meter, options)


def options_of(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.walkers", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--walkers", type=int, default=1000)
    parser.add_argument("--subscriptions", type=int, default=10, help="subscriptions per walker")
    parser.add_argument("--at-once", type=int, default=10, help="walkers that step at the same time")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration for each method")
    parser.add_argument(
        "--straight", action="store_true", help="walk in straight lines, the worst case for set_context"
    )
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.walkers, options.subscriptions, options.at_once, options.seconds) <= 0:
        parser.error("every number must be positive")
    return options


def main(arguments: list[str] | None = None) -> int:
    options = options_of(arguments)
    with tempfile.TemporaryDirectory(prefix="kittiwake-walkers-") as directory, contextlib.redirect_stdout(sys.stderr):
        results = asyncio.run(measure(options, directory))
    show(
        {"walkers": options.walkers, "subscriptions": options.subscriptions, **results, **environment()},
        as_json=options.json,
    )
    return int(any(one["wrong"] for one in results.values()))


if __name__ == "__main__":
    sys.exit(run_alone(main))
