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
