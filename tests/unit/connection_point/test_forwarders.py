"""A rule's timer learns of a forwarder's progress from another connection point."""

import time

from cluster.config import config_from
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.waiting import take


@simulated
async def test_a_connected_publisher_that_cannot_be_asked_holds_no_timer():
    async with (
        LocalCluster(connection_points=2, config=config_from({"folding": {"grace_ms": 100}})) as cluster,
        cluster.connect("reader") as reader,
        cluster.connect("a") as a,
        cluster.connect("b") as b,
    ):
        alarms, taken = await reader.subscribe("exists x then when x > 8 lasting 1s per k"), int(time.time()) - 60
        for key, gateway in enumerate((a, b)):
            await gateway.publish({"k": key, "x": 9, "edge.time": taken})
        assert sorted((one.per, one.at) for one in await take(alarms, 2)) == [(0, taken + 1), (1, taken + 1)]


@simulated
async def test_a_report_with_late_waits_for_a_gateway_that_is_away():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect() as reader:
        patient, hasty = [await reader.subscribe(show="count()", every=10, late=late) for late in ("1h", "10s")]
        reading = {"edge.time": time.time()}
        async with cluster.connect("a") as a:
            await a.publish(reading)
            async with cluster.connect("b") as b:
                await b.publish(reading)
            assert (await anext(hasty)).attributes == {"count": 2, "missing_gateways": 1}
            async with cluster.connect("b") as b:
                await b.publish(reading)
                assert (await anext(patient)).attributes == {"count": 3}
