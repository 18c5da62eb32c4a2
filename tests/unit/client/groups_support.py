"""Joins, feeds and reads a worker group of a `LocalCluster`."""

import asyncio
from collections import defaultdict

GROUP = {"group": "billing", "per": "truck", "durable": True, "partitions": 4}


async def join(local, name=None, filter="n >= 0", user=None, **options):
    client = await local.connect(name, user=user)
    return client, await client.subscribe(filter, **GROUP | options)


async def publish(local, numbers, user=None):
    async with local.connect(user=user) as client:
        await client.publish_many({"n": n, "truck": f"T{n % 20}"} for n in numbers)


async def drain(stream, quiet_s=0.5):
    taken = []
    try:
        while batch := await asyncio.wait_for(stream.take(), quiet_s):
            taken += batch
    except TimeoutError:
        pass
    return taken


def numbers(notifications):
    return sorted(one.attributes["n"] for one in notifications)


def assert_in_order(notifications):
    by_key = defaultdict(list)
    for one in notifications:
        by_key[one.attributes["truck"]].append(one.attributes["n"])
    assert all(seen == sorted(seen) for seen in by_key.values())


async def groups(local):
    await asyncio.sleep(1.5)
    return local.status().get("groups", [])


def links_of(client, stream):
    return [client._channel.link, *(one.channel.link for one in stream._member.readers.values())]
