"""Rules at work on a real cluster, and what they have to tell whatever happens to it."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict

from cluster import Client
from tests.live.processes import eventually

RULES = (
    "exists truck then when temp > 7 until temp < 3 per truck",
    "exists truck then show sum(temp) as total within 1d per truck",
    "exists freezer then when temp > 0 lasting 1s silent 2s per freezer",
)
TRUCKS = 16
"""Of each publisher."""


class Fleet:
    """Trucks that publish without a stop, and freezers that fail: each says once that it is warm, and nothing more."""

    def __init__(self) -> None:
        self.temps: dict[str, list[int]] = defaultdict(list)
        self.freezers = 0
        self.done = False

    async def drive(self, client: Client) -> None:
        """Publish until `done`, several readings at a time, so that some are underway at any fault."""
        rng = random.Random(client.client_id)
        while not self.done:
            made = [(f"{client.client_id}-{rng.randrange(TRUCKS)}", rng.randrange(11)) for _ in range(3)]
            for truck, temp in made:
                self.temps[truck].append(temp)
            await client.publish_many([{"truck": truck, "temp": temp} for truck, temp in made])
            await asyncio.sleep(0.01)

    async def fail_freezer(self, client: Client) -> None:
        """Begin two alarms that the clock has to bring."""
        self.freezers += 1
        await client.publish({"freezer": self.freezers, "temp": 5})

    def expected(self) -> dict[tuple[int, object], list[object]]:
        """Return, by rule and key, what is to be told of everything that was published so far."""
        found = defaultdict(list, {(2, freezer): ["entered", "silent"] for freezer in range(1, self.freezers + 1)})
        for truck, temps in self.temps.items():
            is_warm, total = False, 0
            for temp in temps:
                total += temp
                found[1, truck].append(total)
                if temp < 3 if is_warm else temp > 7:
                    is_warm = not is_warm
                    found[0, truck].append("entered" if is_warm else "left")
        return dict(found)


class Dispatcher:
    """A subscriber of the RULES. told: as `Fleet.expected` returns it."""

    def __init__(self) -> None:
        self.told: dict[tuple[int, object], list[object]] = defaultdict(list)

    async def read(self, group) -> None:
        """Note what comes; its numbers have no gap and no double."""
        numbers = [0] * len(RULES)
        async for one in group:
            rule = group.ids.index(one.subscription_ids[0])
            numbers[rule] += 1
            assert one.number == numbers[rule], one
            self.told[rule, one.per].append(one.attributes.get("total", one.what))

    async def check(self, fleet: Fleet) -> None:
        """Wait for all that is due so far, and compare."""
        due = fleet.expected()
        await eventually(lambda: all(len(self.told.get(key, ())) >= len(told) for key, told in due.items()))
        expected = fleet.expected()
        assert self.told == {key: expected.get(key, [])[: len(told)] for key, told in self.told.items()}
