"""The fleet with a divided condition. The fleet's checks apply, and the condition counts each reading once."""

import asyncio
from collections import Counter

from tests.sim.client import require
from tests.sim.combined.fleet import Fleet, Member


class Placement(Fleet):
    def __init__(self, run):
        super().__init__(run)
        self._members += [Member(self, f"k{at}", subscribes=False) for at in range(3)]
        self._members[-1].is_plain = self._members[-2].is_plain = True
        self._counts, self._counted = Counter(), set()
        self.faults |= {"placement": self._await_division}
        self.keeps_publishing = True

    async def start(self):
        client = await self.run.client("counter", durable=True, max_deliver=10**6)
        self.run.spawn(self._count(await client.subscribe("condition == 'seen'", wakes=False)))
        await client.define("seen", "topic starts_with 'fleet/' then show count() as seen, last(n) as n per topic")
        await super().start()

    async def _count(self, subscription):
        async for one in subscription:
            seen, number = one.attributes["seen"], one.attributes["n"]
            if not (one.redelivered and seen <= self._counts[one.per]):
                is_next = seen == self._counts[one.per] + 1 and number not in self._counted
                require(is_next, f"results: {number} is reading {seen} of {one.per}, after {self._counts[one.per]}")
                self._counts[one.per] = seen
                self._counted.add(number)

    async def _await_division(self):
        """Have the keys divided between two connection points, and sometimes crash a process meanwhile."""
        run = self.run
        if len(run.network.parts()) < 2:
            run.faults.resize(**{"workers" if "workers" in run.features else "connection_points": 2})
        await asyncio.sleep(run.rng.uniform(0, 1))
        if run.sometimes("crash", 0.5):
            run.faults.crash()
        await asyncio.sleep(0.5)

    async def finish(self):
        run = self.run
        self.keeps_publishing = False
        await super().finish()
        accepted = {one.number for one in self.messages if one.outcome}
        await run.until(lambda: accepted <= self._counted, lambda: f"{accepted - self._counted} are never counted")
