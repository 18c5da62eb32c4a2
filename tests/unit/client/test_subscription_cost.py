"""Opening and closing a subscription costs the same beside many others. Work is counted, not timed."""

from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.unit.mqtt.cost_support import counted_calls


@simulated
async def test_the_cost_does_not_depend_on_the_other_subscriptions_of_the_client():
    async def cost():
        with counted_calls() as calls:
            for _ in range(3):
                await (await client.subscribe("n > 0")).close()
        return calls()

    async with LocalCluster() as cluster, cluster.connect() as client:
        await cost()
        alone = await cost()
        async with await client.subscribe_many([f"device == {number}" for number in range(300)]):
            assert await cost() <= 1.1 * alone


@simulated
async def test_resuming_costs_the_same_however_many_subscriptions_are_held():
    async def cost(held):
        filters = [f"device == {number}" for number in range(held)]
        async with cluster.connect(f"holds-{held}", durable=True) as client:
            group = await client.subscribe_many(filters)
        async with cluster.connect(f"holds-{held}", durable=True) as client:
            with counted_calls() as calls:
                resumed = [await client.subscribe(text) for text in filters[:3]]
            assert tuple(one.id for one in resumed) == group.ids[:3]
        return calls()

    async with LocalCluster() as cluster:
        assert await cost(300) <= 1.1 * await cost(3)


@simulated
async def test_each_of_several_equal_subscriptions_is_resumed_once():
    async with LocalCluster() as cluster:
        async with cluster.connect("twins", durable=True) as client:
            group = await client.subscribe_many(["n > 0"] * 3)
        async with cluster.connect("twins", durable=True) as client:
            one, others = await client.subscribe("n > 0"), await client.subscribe_many(["n > 0"] * 2)
            assert (sorted((one.id, *others.ids)), client.held) == (list(group.ids), {})
