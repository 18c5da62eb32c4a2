"""Shared helpers for tests of conditions."""

import asyncio

COUNT = "x is number then show count() as n per station"
HIGH = "x is number then when x > 5 per station"


async def take(subscription, count):
    return [await anext(subscription) for _ in range(count)]


async def rest(subscription):
    """Wait until the local cluster is idle, then return the subscription's pending notifications."""
    found = []

    async def read():
        async for one in subscription:
            found.append(one)

    reading = asyncio.create_task(read())
    for _ in range(50):
        await asyncio.sleep(0)
    reading.cancel()
    await asyncio.wait([reading])
    return found


async def valid(client, name):
    """Return the retained results of a condition, as a new subscriber receives them."""
    subscription = await client.subscribe(f"condition == '{name}'", initial="valid")
    found = await rest(subscription)
    await subscription.close()
    return found


async def states_are(cluster, *states):
    """Wait until the conditions, ordered by name, are in these states."""
    while tuple(one["state"] for one in await cluster.admin.conditions()) != states:
        await asyncio.sleep(0.01)
