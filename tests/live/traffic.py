"""Background traffic for live clusters, with a check of the delivery guarantees.

Publications are recorded and the filters are evaluated on them afterwards. Each subscriber must have received exactly
the matching ones, once each and in publisher order.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator
from typing import Any

from actors.launch import Broker
from cluster import Client, Notification, connect, parse
from tests.support.processes import Up
from tests.support.waiting import deadline

FILTERS = [
    "no2 > 60",
    "no2 > 80 or o3 > 90",
    'station starts_with "S1" and not (o3 < 50)',
    "(o3 > 20) is not true",
    "lat between 40.40 and 40.42",
]
PUBLISHERS = 3
SUBSCRIBERS = 3
_numbers = itertools.count()

Matches = dict[tuple[str, int], tuple[int, ...]]
"""The ids of the matching subscriptions, by publisher and sequence."""


class Traffic:
    """Publishers, subscribers, and one client that repeatedly subscribes, publishes and unsubscribes.

    `published` is indexed by publisher, `got` by subscriber. `round_trips` counts that one client's cycles.
    """

    def __init__(self) -> None:
        self.published: dict[str, list[dict[str, Any]]] = {}
        self.got: list[list[Notification]] = [[] for _ in range(SUBSCRIBERS)]
        self.round_trips = 0
        self.done = False
        self.slowness = 1  # multiplies the pauses of the clients

    async def publish(self, client: Client) -> None:
        made = self.published.setdefault(client.client_id, [])
        rng = random.Random(client.client_id)
        while not self.done:
            chunk: list[dict[str, Any]] = []
            for _ in range(rng.randrange(1, 30)):
                reading: dict[str, Any] = {"station": f"S{rng.randrange(24)}", "lat": 40.38 + rng.random() * 0.1}
                reading[rng.choice(("no2", "o3"))] = round(rng.random() * 100, 1)
                chunk.append(reading)
            made += chunk
            await client.publish_many(chunk)
            await asyncio.sleep(rng.random() * 0.02 * self.slowness)

    async def read(self, group: Any, into: list[Notification]) -> None:
        async for notification in group:
            into.append(notification)

    async def go_round(self, client: Client) -> None:
        """Check repeatedly that subscribing and unsubscribing take effect as soon as they are acknowledged."""
        while not self.done:
            number = self.round_trips
            subscription = await client.subscribe(f"trip == {number}")
            trips: list[dict[str, Any]] = [{"trip": number - 1}, {"trip": number}]
            self.published.setdefault(client.client_id, []).extend(trips)
            await client.publish_many(trips)
            assert (await anext(subscription)).attributes == {"trip": number}
            await subscription.close()
            self.round_trips += 1
            await asyncio.sleep(0.005 * self.slowness)

    def expected(self) -> list[Matches]:
        """Return what each subscriber must receive. Subscriber `place` has the filters `FILTERS[place:]`."""
        filters = [parse(text) for text in FILTERS]
        wanted: list[Matches] = [{} for _ in range(SUBSCRIBERS)]
        for name, made in self.published.items():
            for sequence, reading in enumerate(made, 1):
                matching = [number for number, one in enumerate(filters) if one.matches(reading)]
                for place, matches in enumerate(wanted):
                    if ids := tuple(number - place for number in matching if number >= place):
                        matches[name, sequence] = ids
        return wanted

    def check(self, place: int, wanted: Matches) -> None:
        got = self.got[place]
        seen = {(one.publisher, one.sequence): one.subscription_ids for one in got}
        assert len(seen) == len(got), "a publication arrived twice"
        assert seen == wanted
        for name in self.published:
            sequences = [one.sequence for one in got if one.publisher == name]
            assert sequences == sorted(sequences), "out of order"
        for one in got:
            assert one.attributes == self.published[one.publisher][one.sequence - 1]


@contextlib.asynccontextmanager
async def traffic(broker: Broker | Up, *, publish_at: int | None = None) -> AsyncIterator[Traffic]:
    """Run background traffic, and on exit check that exactly the expected notifications arrived.

    With `publish_at`, publishers use the endpoint at that index and may be disconnected, while other clients use the
    first endpoint. Without it, all endpoints are used and no connection may be lost.
    """
    made = Traffic()
    life = next(_numbers)
    async with contextlib.AsyncExitStack() as stack:

        async def client(name: str, place: int) -> Client:
            endpoint = broker.endpoints[place % len(broker.endpoints)]
            if publish_at is not None:
                endpoint = broker.endpoints[publish_at if name == "publisher" else 0]
            return await stack.enter_async_context(connect(endpoint, client_id=f"{name}-{life}-{place}"))

        subscribers = [await client("subscriber", place) for place in range(SUBSCRIBERS)]
        groups = [await one.subscribe_many(FILTERS[place:]) for place, one in enumerate(subscribers)]
        publishers = [await client("publisher", place) for place in range(PUBLISHERS)]
        rounder = await client("rounder", 0)
        reading = [asyncio.create_task(made.read(group, got)) for group, got in zip(groups, made.got, strict=True)]
        sending = [asyncio.create_task(made.publish(one)) for one in publishers]
        sending.append(asyncio.create_task(made.go_round(rounder)))
        try:
            yield made
            async with deadline():
                while made.round_trips <= 10 or min(map(len, made.got)) <= 100:  # wait for a minimum of traffic
                    assert not any(task.done() for task in [*sending, *reading]), "somebody gave up"
                    await asyncio.sleep(0.02)
            assert not any(task.done() for task in [*sending, *reading]), "somebody gave up"
            made.done = True
            await asyncio.gather(*sending)
            wanted = made.expected()
            async with deadline():
                while not all(len(made.got[place]) >= len(wanted[place]) for place in range(SUBSCRIBERS)):
                    await asyncio.sleep(0.02)
            await asyncio.sleep(0.2)  # give duplicates time to arrive
        finally:
            for task in [*sending, *reading]:
                task.cancel()
            await asyncio.wait([*sending, *reading])
        steady = [*subscribers, rounder, *(publishers if publish_at is None else ())]
        assert [one.reconnections for one in steady] == [0] * len(steady)
    for place in range(SUBSCRIBERS):
        made.check(place, wanted[place])
