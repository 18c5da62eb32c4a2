"""A durable client counts each drop once, even if the broker's report is lost with a connection."""

from unittest.mock import patch

from cluster import connect
from cluster.client.core.delivery import Delivery
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.waiting import until


async def reconnect(client):
    welcome = client._protocol.welcome
    client._channel.link._transport.abort()
    await until(lambda: client._protocol.welcome is not welcome)


@conversation
async def test_a_missed_report_is_counted_once_and_not_by_the_next_program(tmp_path):
    async with edge_broker(tmp_path) as broker:
        async with connect(broker.url, client_id="reader", durable=True) as client:
            subscription = await client.subscribe("n >= 0")
            await client.publish_many([{"n": 0}, {"n": 1}])
            await (await anext(subscription)).reject("unreadable")
            await until(lambda: client.dropped)
            with patch.object(Delivery, "drop") as missed:
                await (await anext(subscription)).reject("unreadable")
                await until(lambda: missed.called)
            for _ in range(2):
                await reconnect(client)
                assert client.dropped == subscription.dropped == {"rejected": 2}
            resumed = {"instance": client.instance, "first_sequence": 3}
        for options in (resumed, {}):
            async with connect(broker.url, client_id="reader", durable=True, **options) as client:
                assert not client.dropped
