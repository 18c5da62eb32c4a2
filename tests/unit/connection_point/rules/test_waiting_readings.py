"""A reading that waits inside the broker is no silence, and a device that has stopped is still reported."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster.config import Config, FoldingSettings, Layers, Timing
from cluster.connection_point.rules import wait_allowance
from cluster.connection_point.state.clock import Clock
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR_PEER, MATCHER, Peer, ReadingsWait
from cluster.testing import LocalCluster
from tests.support.cluster.faults import stalled_lane
from tests.support.conversation import simulated

CONFIG = Config(
    layers=Layers(connection_points=2), timing=Timing(role_lost_ms=60_000), folding=FoldingSettings(grace_ms=2000)
)
STUCK, OTHER_POINT = Peer(MATCHER, 0), Peer(CONNECTION_POINT, 1)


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
        unread, quiet = [], STUCK if is_accepted else OTHER_POINT
        with stalled_lane(cluster, quiet, COORDINATOR_PEER), stalled_lane(cluster, Peer(ACCESS_POINT, 0), STUCK):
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


@simulated
async def test_a_real_gap_is_reported_if_the_wait_comes_after_the_acceptance():
    async with LocalCluster(config=CONFIG) as cluster, cluster.connect() as client:
        results = await client.subscribe("n >= 0 then silent 5s per k")
        await client.publish(reading("off"))
        await asyncio.sleep(3)
        with stalled_lane(cluster, STUCK, COORDINATOR_PEER):
            await asyncio.sleep(5)
            await client.publish(reading("off"))
        assert [(await anext(results)).what for _ in range(2)] == ["silent", "back"]


@simulated
async def test_a_full_reorder_buffer_does_not_fire_the_timers_of_waiting_keys():
    config = replace(CONFIG, folding=FoldingSettings(grace_ms=2000, parts=16))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        results = await client.subscribe("n >= 0 then silent 3s per k ordered")
        await client.publish(reading("waiting"))
        with stalled_lane(cluster, OTHER_POINT, COORDINATOR_PEER):
            await asyncio.sleep(5)
            await client.publish_many([reading("busy")] * 40)
            await asyncio.sleep(1)
        await client.publish(reading("waiting"))
        assert await anext(one.attributes["k"] async for one in results if one.what == "silent") == "busy"


@pytest.mark.parametrize("options", ["", "ordered", "at t", "at t late 20s"])
@simulated
async def test_a_device_that_waits_for_its_acknowledgement_has_time_for_its_next_reading(options):
    async def report(device):
        for _ in range(3):
            await device.publish(reading("alive"))
            await asyncio.sleep(5)
        await device.publish(reading("alive"))
        return time.time()

    async with LocalCluster(config=CONFIG) as cluster, cluster.connect() as client, cluster.connect() as device:
        results = await client.subscribe(f"n >= 0 then silent 6s per k {options}")
        await device.publish(reading("dead"))
        with stalled_lane(cluster, STUCK, COORDINATOR_PEER), stalled_lane(cluster, Peer(ACCESS_POINT, 0), STUCK):
            reporting = asyncio.create_task(report(device))
            await asyncio.sleep(40)
        ended_s, first = time.time(), await anext(results)
        assert (first.what, first.attributes["k"], ended_s - first.at) == ("silent", "dead", pytest.approx(34, abs=0.2))
        assert time.time() - ended_s < 6 + 3  # in simulated time
        last_s, second = await reporting, await anext(results)
        assert (second.what, second.at - last_s) == ("silent", pytest.approx(6, abs=0.2))


def test_a_recovery_continues_a_wait_whose_beginning_only_the_former_coordinator_knew():
    clock = Clock(now_ms=100_000)
    allowance = wait_allowance.WaitAllowance(clock)
    allowance.update(ReadingsWait(5000, 5000), is_own=True)
    for clock.now_ms in range(101_000, 131_000, 1000):
        allowance.tick(is_recovering=True)
    assert allowance.excused_us(3_000_000) > 35_000_000
    clock.now_ms += 3000
    allowance.tick(is_recovering=False)
    assert (allowance.length_us(), allowance.length_us(3_000_000) > 0) == (0, True)
    clock.now_ms += 3000
    allowance.tick(is_recovering=False)
    assert not allowance.length_us(3_000_000)


@pytest.mark.parametrize(("is_for_store", "expected_s"), [(True, 3600), (False, 300)])
def test_only_an_outage_of_the_store_holds_silent_beyond_the_limit(is_for_store, expected_s):
    clock = SimpleNamespace(now_ms=4_000_000)
    allowance = wait_allowance.WaitAllowance(clock)
    allowance.update(ReadingsWait(3_600_000, 3_600_000, is_for_store))
    assert allowance.length_us(silent_us=30_000_000) / 1e6 == pytest.approx(expected_s, abs=2)
    assert bool(allowance.length_us()) != is_for_store  # the other rules go on with the readings that still arrive


def test_a_recovery_does_not_revive_a_wait_that_has_ended():
    clock = SimpleNamespace(now_ms=4_000_000)
    allowance = wait_allowance.WaitAllowance(clock)
    allowance.update(ReadingsWait(3_600_000, 3_600_000, is_for_store=True))
    for _ in range(2):
        clock.now_ms += 240_000
        allowance.tick(is_recovering=True)
    assert allowance.length_us(silent_us=900_000_000) == 0
