"""`Subscription.caught_up` signals that all valid (retained) publications have been delivered."""

import asyncio

import pytest

from cluster.errors import RefusedError
from cluster.testing import LocalCluster


def numbers(notifications):
    return [one.attributes["n"] for one in notifications]


@pytest.mark.parametrize("count", [0, 3, 100])
def test_it_returns_all_retained_messages_even_beyond_the_window_and_after_being_cancelled(count):
    async def scenario():
        async with LocalCluster() as cluster, cluster.connect(receive_window=8) as client, asyncio.timeout(60):
            await client.publish_many(({"n": n} for n in range(count)), valid_for=600)
            subscription = await client.subscribe(initial="valid")
            await client.publish({"n": -1})
            if count > 8:
                waiting = asyncio.create_task(subscription.caught_up())
                await asyncio.sleep(0)
                assert waiting.cancel()
                await asyncio.wait([waiting])
            assert numbers(await subscription.caught_up()) == list(range(count))
            assert await subscription.caught_up() == []
            assert numbers(await subscription.take()) == [-1]

    asyncio.run(scenario())


def test_it_is_refused_where_there_is_no_end_to_wait_for():
    async def scenario():
        async with (
            LocalCluster() as cluster,
            cluster.connect() as client,
            cluster.connect("d", durable=True) as durable,
        ):
            plain = await client.subscribe()
            assert await plain.caught_up() == []
            await plain.close()
            for subscription, reason in (
                (plain, "closed"),
                (await client.subscribe(when="n > 1", per="all", initial="valid"), "rule"),
                (await durable.subscribe(initial="valid"), "durable"),
            ):
                with pytest.raises(RefusedError, match=reason):
                    await subscription.caught_up()

    asyncio.run(scenario())
