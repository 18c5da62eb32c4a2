"""A reading that waits inside the broker is no silence, and a device that has stopped is still reported."""

from __future__ import annotations

import asyncio
import time

import pytest

from cluster.config import Config, FoldingSettings, Layers, Timing
from cluster.connection_point.rules import wait_allowance
from cluster.messages import ACCESS_POINT, COORDINATOR_PEER, MATCHER, Peer
from cluster.testing import LocalCluster
from tests.support.cluster.faults import stalled_lane
from tests.support.conversation import simulated

CONFIG = Config(
    layers=Layers(connection_points=2), timing=Timing(role_lost_ms=60_000), folding=FoldingSettings(grace_ms=2000)
)
STUCK = Peer(MATCHER, 0)


def reading(key):
    return {"k": key, "n": 0, "t": time.time()}


@pytest.mark.parametrize("is_accepted", [False, True])
@pytest.mark.parametrize(
    "rule", ["silent 3s per k", "when n > 5 silent 3s per k", "silent 3s per k ordered", "silent 3s per k at t"]
)
@simulated
async def test_only_the_device_that_has_stopped_is_silent(rule, is_accepted):
    """The readings wait in a lane, or unread in their socket, so that they are stamped late."""
    async with LocalCluster(config=CONFIG) as cluster, cluster.connect() as client, cluster.connect() as device:
        results = await client.subscribe(f"n >= 0 then {rule}")
        await device.publish_many([reading("alive"), reading("dead")])
        unread = []
        with stalled_lane(cluster, STUCK, COORDINATOR_PEER), stalled_lane(cluster, Peer(ACCESS_POINT, 0), STUCK):
            for _ in range(8):
                await asyncio.sleep(1)
                unread.append(reading("alive"))
                if is_accepted:
                    await device.publish(unread.pop(), ack="none")
        await device.publish_many(unread)
        for _ in range(6):
            await asyncio.sleep(1)
            await device.publish(reading("alive"))
        last_s = time.time()
        first, second = await anext(results), await anext(results)
        assert [(one.what, one.attributes["k"]) for one in (first, second)] == [("silent", "dead"), ("silent", "alive")]
        assert (first.at - last_s, second.at - last_s) == pytest.approx((-11, 3), abs=0.2)


@simulated
async def test_a_slice_that_stays_stuck_delays_an_alarm_only_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(wait_allowance, "ALLOWANCE_MS_MAX", 6000)
    async with LocalCluster(config=CONFIG) as cluster, cluster.connect() as client:
        results = await client.subscribe("n >= 0 then silent 3s per k")
        await client.publish(reading("dead"))
        with stalled_lane(cluster, STUCK, COORDINATOR_PEER):
            alarm = await anext(results)
        assert time.time() - alarm.at == pytest.approx(6, abs=0.2)  # in simulated time
