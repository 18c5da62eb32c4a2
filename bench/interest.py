"""The CPU time that a connection point spends on interest: `python -m bench.interest`.

Sources measure one of six gases in a cell of 0.01 degrees. Subscriptions ask for a gas above a limit in a block of
cells, or for one station. A LocalCluster runs the real state machines, and only the interest tracker's time is counted.
The run fails unless exactly the sources that a plain comparison selects are awake.
"""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import patch

import click

from bench.common.machine_lock import run_alone
from cluster.config import ClientLimits, Config
from cluster.connection_point.interest.tracker import InterestTracker
from cluster.testing import LocalCluster

GASES = ("no2", "o3", "so2", "co", "pm10", "pm25")
CELLS = 300
"""The number of cells along each side of the region."""
BATCH = 50
"""How many requests are in flight at once."""


async def measure(sources: int, subscriptions: int) -> dict[str, float]:
    """Announce half of the sources, subscribe, and announce the rest. Return the measurements by their labels."""
    rng, spent = random.Random(1), list[float]()
    places = [(rng.choice(GASES), rng.randrange(CELLS), rng.randrange(CELLS)) for _ in range(sources)]
    filters, asked = [], set[object]()
    for _ in range(subscriptions):
        gas, x, y, station = rng.choice(GASES), rng.randrange(CELLS), rng.randrange(CELLS), rng.randrange(5 * sources)
        if rng.random() < 0.2:
            filters.append(f"station == {station}")
            asked.add(station)
        else:
            box = f"within(lat, lon, {(x + 0.1) / 100}, {(y + 0.1) / 100}, {(x + 2.9) / 100}, {(y + 2.9) / 100})"
            filters.append(f"{gas} > {rng.randrange(300)} and {box}")
            asked.update((gas, x + dx, y + dy) for dx in range(3) for dy in range(3))

    def timed(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            began = time.thread_time()
            result = method(*arguments, **named)
            spent.append(time.thread_time() - began)
            return result

        return call

    async with AsyncExitStack() as stack:
        for name in ("step", "handle"):
            stack.enter_context(patch.object(InterestTracker, name, timed(getattr(InterestTracker, name))))
        limits = ClientLimits(subscriptions=subscriptions + 1, cluster_sources=sources)
        cluster = await stack.enter_async_context(LocalCluster(config=Config(client_limits=limits)))
        viewer, *gateways = [await stack.enter_async_context(cluster.connect()) for _ in range(2 + sources // 200)]

        async def announce(first: int, end: int) -> list[Any]:
            announced = []
            for start in range(first, end, BATCH):
                calls = [
                    gateways[station // 200].advertise(
                        {"station": station, gas: (0, 400)}, lat=(x / 100, (x + 1) / 100), lon=(y / 100, (y + 1) / 100)
                    )
                    for station, (gas, x, y) in enumerate(places[start : min(start + BATCH, end)], start)
                ]
                announced += await asyncio.gather(*calls)
            return announced

        announced = await announce(0, sources // 2)
        first = len(spent)
        for start in range(0, subscriptions, BATCH):
            await viewer.subscribe_many(filters[start : start + BATCH])
        await (await viewer.subscribe("station == -1")).awake()
        second = len(spent)
        announced += await announce(sources // 2, sources)
        wanted = [source.wanted for source in announced]
        assert wanted == [station in asked or place in asked for station, place in enumerate(places)], "wrong interest"
        return {
            f"µs per subscription, with {sources // 2:,} sources": 1e6 * sum(spent[first:second]) / subscriptions,
            f"µs per source, with {subscriptions:,} filters": 1e6 * sum(spent[second:]) / (sources - sources // 2),
            "ms for 99 % of the tracker's calls": 1e3 * sorted(spent)[len(spent) * 99 // 100],
            "% of the sources awake": 100 * sum(wanted) / sources,
        }


@click.command(help=__doc__)
@click.option("--sources", default=20_000, show_default=True)
@click.option("--subscriptions", default=10_000, show_default=True)
def main(sources: int, subscriptions: int) -> None:
    for label, value in asyncio.run(measure(sources, subscriptions)).items():
        click.echo(f"{value:8.1f} {label}")


if __name__ == "__main__":
    run_alone(main)
