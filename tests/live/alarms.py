"""A workload of alarm rules for live clusters, with the results expected despite any faults."""

import asyncio
import random
from collections import defaultdict

from cluster import Client
from tests.support.processes import eventually

RULES = (
    "exists truck then when temp > 7 until temp < 3 per truck",
    "exists truck then show sum(temp) as total within 1d per truck",
    "exists freezer then when temp > 0 lasting 1s silent 2s per freezer",
)
TRUCKS = 16
"""The number of trucks per publisher."""


class Fleet:
    """Simulates trucks that publish continuously, and failing freezers that report one warm reading and go silent."""

    def __init__(self) -> None:
        self.temps: dict[str, list[int]] = defaultdict(list)
        self.freezers = 0
        self.done = False

    async def drive(self, client: Client) -> None:
        """Publish batches of readings until `done`, so that some are in flight during any fault."""
        rng = random.Random(client.client_id)
        while not self.done:
            made = [(f"{client.client_id}-{rng.randrange(TRUCKS)}", rng.randrange(11)) for _ in range(3)]
            for truck, temp in made:
                self.temps[truck].append(temp)
            await client.publish_many([{"truck": truck, "temp": temp} for truck, temp in made])
            await asyncio.sleep(0.01)

    async def fail_freezer(self, client: Client) -> None:
        """Publish one warm reading, which triggers two timer-based alarms."""
        self.freezers += 1
        await client.publish({"freezer": self.freezers, "temp": 5})

    def expected(self) -> dict[tuple[int, object], list[object]]:
        """Return the expected results for everything published so far, by rule and key."""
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
    """Subscribes to RULES and collects results in `told`, in the format of `Fleet.expected`."""

    def __init__(self) -> None:
        self.told: dict[tuple[int, object], list[object]] = defaultdict(list)

    async def read(self, group) -> None:
        """Record results, asserting that their sequence numbers have no gaps or duplicates."""
        numbers = [0] * len(RULES)
        async for one in group:
            rule = group.ids.index(one.subscription_ids[0])
            numbers[rule] += 1
            assert one.number == numbers[rule], one
            self.told[rule, one.per].append(one.attributes.get("total", one.what))

    async def check(self, fleet: Fleet) -> None:
        """Wait for all results expected so far, and assert that the received ones match."""
        due = fleet.expected()
        await eventually(lambda: all(len(self.told.get(key, ())) >= len(told) for key, told in due.items()))
        expected = fleet.expected()
        assert self.told == {key: expected.get(key, [])[: len(told)] for key, told in self.told.items()}
