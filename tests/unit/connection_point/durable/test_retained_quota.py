"""Valid publications enter a durable session's queue only as fast as the client consumes them."""

from cluster.config import Config, Durable
from cluster.connection_point.delivery import initial_delivery
from cluster.connection_point.durable import reservations
from cluster.testing import LocalCluster
from tests.support.cluster.durable import durable
from tests.support.cluster.faults import gauge
from tests.support.conversation import simulated


@simulated
async def test_what_was_found_waits_outside_a_full_queue(monkeypatch):
    monkeypatch.setattr(initial_delivery, "PAGE_MESSAGES", 4)
    monkeypatch.setattr(reservations, "AHEAD", 8)
    async with LocalCluster(config=Config(durable=Durable(queue_messages=10))) as local, local.connect("p") as sensor:
        await sensor.publish_many(({"n": n} for n in range(40)), valid_for=60)
        async with durable(local, receive_window=2, manual_ack=True) as client:
            subscription = await client.subscribe("n >= 0", initial="valid")
            for n in range(40):
                one = await anext(subscription)
                assert one.attributes == {"n": n}
                assert gauge(local, "valid_given") <= n + 2 + 8 + 4, "the window, what is ahead, and one more piece"
                await one.ack()
