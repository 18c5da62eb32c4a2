"""The journey planner of the state-based publish/subscribe thesis (section 5.9.3), on a cluster in this process.

The thesis's traffic data are not public. The generated readings contain as many busy, slow and jammed spells as its
table 5.21 implies, and 24 of the 500 planners are near each road. The cluster's conditions detect the changes, and each
delivery is counted at a real subscriber.

The thesis sends each change of a road to 16 detectors, and each jam to all 500 planners. Kittiwake needs one detector,
with state per road, and sends a jam only to the planners nearby. Both ways run side by side.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from typing import Any

from cluster.client import Client, Subscription
from cluster.testing import LocalCluster

ROADS, PLANNERS, DETECTORS = 60, 500, 16
DAYS = {"Saturday": (842, 774, 168, 109_856, 4_032), "Thursday": (2_540, 1_048, 296, 205_408, 7_104)}
"""From table 5.21: changes of occupancy, of speed and of congestion; deliveries in the network; and to planners."""
CHANGES = 'condition in ("busy", "slow")'
JAMS = 'condition == "jam"'
PATIENCE_S = 60


def measure(days: list[str], seed: int) -> Iterator[dict[str, Any]]:
    for day in days:
        busy, slow, jams, network, nearby = DAYS[day]
        spells = [(True, True)] * (jams // 2)
        spells += [(True, False)] * ((busy - jams) // 2) + [(False, True)] * ((slow - jams) // 2)
        random.Random(seed).shuffle(spells)
        found = asyncio.run(_run(spells))
        for (what, count), expected in zip(found.items(), (busy + slow + jams, network, nearby, None), strict=True):
            thesis = "-" if expected is None else expected
            yield {"day": day, "what": what, "thesis": thesis, "found": count, "equal": expected in (None, count)}


async def _run(spells: list[tuple[bool, bool]]) -> dict[str, int]:
    async with LocalCluster() as cluster, cluster.connect("roads") as roads, asyncio.timeout(PATIENCE_S):
        await roads.define("busy", "exists occupancy", when="occupancy > 2.5", per="road")
        await roads.define("slow", "exists speed", when="speed < 7", per="road")
        await roads.define("jam", of=("busy", "slow"), when="last(occupancy) > 2.5 and last(speed) < 7", per="road")
        clients: list[Client] = []

        async def count(filter: str, **context: int) -> asyncio.Task[int]:
            clients.append(client := await cluster.connect())
            await client.set_context(context)
            return asyncio.create_task(_count(await client.subscribe(f"({filter}) or exists end")))

        published = [await count("exists condition")]
        flooded = [await count(filter) for filter in [CHANGES] * DETECTORS + [JAMS] * PLANNERS]
        nearby = [
            await count(f"{JAMS} and x > $west and x <= $east", west=x - 12, east=x + 12) for x in range(PLANNERS)
        ]
        detector = [await count(CHANGES)]
        results = await roads.subscribe("exists condition")
        for start in range(0, len(spells), ROADS):
            current = spells[start : start + ROADS]
            for phase in (current, [(False, False)] * len(current)):
                await roads.publish_many(_readings(phase))
                for _ in range(sum(is_busy + is_slow + (is_busy and is_slow) for is_busy, is_slow in current)):
                    await anext(results)  # two conditions have no common order, so let each phase finish
        await roads.publish({"end": True})
        totals = [sum(await asyncio.gather(*tasks)) for tasks in (published, flooded, nearby, detector)]
        await asyncio.gather(*(client.close() for client in clients))
    return {
        "results published": totals[0],
        "deliveries, the thesis's way": totals[1],
        "jams that reach a planner nearby": totals[2],
        "deliveries with `per road` and `$names`": totals[2] + totals[3],
    }


def _readings(states: list[tuple[bool, bool]]) -> Iterator[dict[str, Any]]:
    for step in range(5):
        for road, (is_busy, is_slow) in enumerate(states):
            place = {"road": road, "x": 12 + 8 * road}
            yield place | {"occupancy": (3 if is_busy else 1) + step / 10}
            yield place | {"speed": (5 if is_slow else 20) + step / 10}


async def _count(subscription: Subscription) -> int:
    count = 0
    while batch := await subscription.take():
        count += len(batch)
        if "end" in batch[-1].attributes:
            break
    return count - 1
