"""The partitions of a consumer spread over the connection points, near their keys, and then stay."""

import asyncio
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from cluster.config import Config, Durable, Flow
from cluster.connection_point.clients.connections import Connections
from cluster.coordinator.budgets import Budgets
from cluster.coordinator.partition_homes import PartitionHomes, plan_homes
from cluster.messages import CONNECTION_POINT, Log, Peer, Send
from cluster.messages.groups import StoredPartition
from cluster.rules.bucket_homes import bucket_homes
from cluster.testing import LocalCluster
from cluster.wire.groups import Partition
from tests.support.cluster.faults import connection_points_of, machine_of
from tests.support.conversation import simulated
from tests.support.waiting import take


def partitions(count, per="truck"):
    return [Partition("block", number, count, True, per, True) for number in range(count)]


def test_a_plan_is_even_and_stays_while_it_is_carried_out():
    rng = random.Random(1)
    for turn in range(100):
        slots = sorted(rng.sample(range(20), rng.randint(1, 16)))
        homes = {one: rng.choice(slots) for one in partitions(rng.randint(2, 48), rng.choice(("truck", "")))}
        planned = plan_homes(homes, slots, turn)
        counts = [Counter(planned.values())[slot] for slot in slots]
        assert (sum(counts), max(counts) - min(counts) <= 1) == (len(homes), True)
        partly = {one: rng.choice((homes, planned))[one] for one in homes}
        assert plan_homes(partly, slots, turn) == plan_homes(planned, slots, turn) == planned


@pytest.mark.parametrize("workers", [2, 5, 8, 16])
def test_with_one_partition_per_bucket_each_is_at_the_home_of_its_keys(workers):
    planned = plan_homes(dict.fromkeys(partitions(48), 0), range(workers), 0)
    assert [planned[one] for one in partitions(48)] == bucket_homes(range(workers))


@simulated
async def test_a_working_group_spreads_from_one_address_and_follows_growth(monkeypatch):
    warnings = []
    monkeypatch.setattr(Connections, "_log", lambda _, connection, bye: warnings.append(bye.reason))
    async with LocalCluster(connection_points=2) as local, local.connect() as client:
        stream = await client.subscribe("exists n", group="g", per="n", partitions=6)
        for expected in ([3, 3], [2, 2, 2]):
            await local.admin.scale(connection_points=len(expected))
            for first in range(0, 60, 6):
                await client.publish_many({"n": n} for n in range(first, first + 6))
                assert {one.attributes["n"] for one in await take(stream, 6)} == set(range(first, first + 6))
                await asyncio.sleep(0.6)
            assert [
                len(machine_of(local, one).parts.resident_sessions) for one in connection_points_of(local)
            ] == expected
        epoch = local.status()["epoch"]
        await asyncio.sleep(5)
        assert local.status()["epoch"] == epoch
        assert not warnings


@pytest.mark.full
@simulated
async def test_a_partition_stays_while_only_its_connection_keeps_it_from_dropping():
    config = Config(durable=Durable(queue_messages=20), flow=Flow(receive_window=4))
    async with LocalCluster(config=config) as local, local.connect() as client:
        stream = await client.subscribe("exists n", group="g", per="n", partitions=2)
        await client.publish_many({"n": n} for n in range(100))
        await local.admin.scale(connection_points=2)
        for n in range(100, 120):
            await client.publish({"n": n})
            await asyncio.sleep(0.25)
        assert not stream.dropped
        assert {one.attributes["n"] for one in await take(stream, 120)} == set(range(120))
        await asyncio.sleep(5)
        assert [len(machine_of(local, one).parts.resident_sessions) for one in connection_points_of(local)] == [1, 1]


@simulated
async def test_a_full_partition_that_does_not_block_moves_with_its_queue():
    config = Config(durable=Durable(queue_messages=20), flow=Flow(receive_window=4))
    async with LocalCluster(config=config) as local, local.connect() as client:
        stream = await client.subscribe("exists n", group="g", per="n", partitions=2, policy="drop_oldest")
        await client.publish_many({"n": n} for n in range(30))
        await local.admin.scale(connection_points=2)
        await asyncio.sleep(5)
        assert [len(machine_of(local, one).parts.resident_sessions) for one in connection_points_of(local)] == [1, 1]
        assert {one.attributes["n"] for one in await take(stream, 30)} == set(range(30))


def requests(backlog, seconds, donor=None, taker=None):
    """Return the instructions by second, while a sink's four queues stay at the first of two connection points."""
    gauges = enumerate([donor or {}, taker or {}])
    shared = SimpleNamespace(
        sessions=SimpleNamespace(stored_at=lambda _: [0]),
        current_view=SimpleNamespace(connection_points=(0, 1)),
        records={Peer(CONNECTION_POINT, slot): SimpleNamespace(counters=one) for slot, one in gauges},
        stored=SimpleNamespace(reload=None),
    )
    budgets = Budgets(shared, Config(durable=Durable(sessions=100)))
    homes, sent = PartitionHomes(shared, SimpleNamespace(is_settled=True), budgets), {}
    stored = {f"u/_sink/a/1.{one.number}of4": StoredPartition("*", str(one), backlog) for one in partitions(4)}
    for second in range(seconds):
        shared.now_ms, shared.out = 1000 * second, []
        homes.tick(stored)
        if shared.out:
            sent[second] = shared.out
    return sent


def test_long_queues_move_one_at_a_time_and_a_stuck_one_holds_up_no_other():
    asked = [tuple(send.message.slots) for (send,) in requests(70_000, 10).values()]
    assert [len(one) for one in set(asked)] == [1, 1]


def test_a_move_that_does_not_happen_is_requested_less_and_less_often():
    assert list(requests(0, 400)) == [0, 2, 6, 14, 30, 62, 126, 246, 366]


@pytest.mark.parametrize(("gauge", "limit"), [("durable_bytes", Durable().total_bytes), ("durable_sessions", 100)])
def test_nothing_moves_to_a_full_connection_point(gauge, limit):
    for used, expected in ((0, Send), (limit, Log)):
        assert [type(one) for one in requests(100, 1, {gauge: limit // 2}, {gauge: used})[0]] == [expected]
