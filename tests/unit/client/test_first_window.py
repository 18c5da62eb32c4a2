"""The small initial flow-control window of a new connection is invisible to applications."""

import asyncio

from cluster.testing import LocalCluster


def test_lists_that_are_published_side_by_side_keep_their_order():
    async def scenario():
        async with LocalCluster() as cluster, cluster.connect() as client, asyncio.timeout(60):
            subscription = await client.subscribe("n >= 0")
            lists = [[{"n": n} for n in range(first, first + 1000)] for first in (0, 1000, 2000)]
            await asyncio.gather(*map(client.publish_many, lists))
            assert [(await anext(subscription)).attributes["n"] for _ in range(3000)] == list(range(3000))

    asyncio.run(scenario())
