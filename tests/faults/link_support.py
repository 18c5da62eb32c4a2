"""The helpers that `test_link.py` shares with other test modules."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable

from cluster.client.address import Connector
from cluster.config import Config, Layers
from cluster.messages import EXIT_POINT
from cluster.testing import LocalCluster
from tests.support.cluster.faults import (
    connection_points_of,
)
from tests.support.fault_proxy import FaultProxy

LAYERS = Layers(connection_points=2, access_points=2, matchers=2, exit_points=2)
PATIENT = Config(layers=LAYERS)

Act = Callable[[FaultProxy, random.Random], Awaitable[None]]


async def nothing_but_delay(proxy: FaultProxy, rng: random.Random) -> None:
    proxy.up.delay_s = proxy.down.delay_s = rng.choice((0.0, 0.01, 0.02))
    proxy.up.jitter_s = proxy.down.jitter_s = rng.choice((0.0, 0.01))


async def slices(proxy: FaultProxy, rng: random.Random) -> None:
    proxy.up.slice_bytes = rng.choice((1, 3, 100))
    proxy.down.slice_bytes = rng.choice((1, 7, None))


async def bandwidth(proxy: FaultProxy, rng: random.Random) -> None:
    proxy.up.bytes_per_s = proxy.down.bytes_per_s = rng.choice((20_000.0, 200_000.0))


async def resets(proxy: FaultProxy, rng: random.Random) -> None:
    await asyncio.sleep(rng.random() * 0.02)
    proxy.reset()


async def resets_in_pieces(proxy: FaultProxy, rng: random.Random) -> None:
    proxy.up.slice_bytes = 5
    proxy.down.jitter_s = 0.002
    await asyncio.sleep(rng.random() * 0.02)
    proxy.reset()


async def cuts_within_frames(proxy: FaultProxy, rng: random.Random) -> None:
    way = rng.choice(("up", "down"))
    proxy.cut(**{way: rng.randrange(1, 400)})
    proxy.reset()


async def half_open(proxy: FaultProxy, rng: random.Random) -> None:
    await asyncio.sleep(rng.random() * 0.02)
    proxy.go_silent()


async def late_doubles(proxy: FaultProxy, rng: random.Random) -> None:
    proxy.hold()
    await asyncio.sleep(0.005 + rng.random() * 0.01)
    proxy.deliver_late()


LASTING: dict[str, Act] = {"delay": nothing_but_delay, "slices": slices, "bandwidth": bandwidth}
"""Faults that do not break the connection."""
CUTTING: dict[str, Act] = {
    "reset": resets,
    "reset in pieces": resets_in_pieces,
    "cut": cuts_within_frames,
    "half-open": half_open,
    "late doubles": late_doubles,
}


def way_to(local: LocalCluster, *places: int) -> Connector:
    """Return a connector that cycles through these connection points, like a URL with several hosts."""
    turn = 0

    async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
        nonlocal turn
        place = places[turn % len(places)]
        turn += 1
        return local._open(connection_points_of(local)[place], factory())

    return connector


@contextlib.asynccontextmanager
async def reading(stream: AsyncIterator[object], into: list[int]) -> AsyncIterator[None]:
    async def read() -> None:
        async for notification in stream:
            into.append(notification.attributes["n"])  # type: ignore[attr-defined]

    task = asyncio.create_task(read())
    try:
        yield
    finally:
        task.cancel()


def doubles(local: LocalCluster) -> int:
    """Return the number of duplicate publications that the exit points have dropped."""
    roles = local._assembly.roles.items()
    return sum(role.machine.gauges()["duplicates"] for peer, role in roles if peer.layer == EXIT_POINT)
