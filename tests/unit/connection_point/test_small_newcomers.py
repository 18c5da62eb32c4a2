"""At a shared limit on state, the largest holders are refused, and a small client is not."""

import asyncio
import contextlib

import pytest

from cluster.config import config_from
from cluster.connection_point.notes import Leaver
from cluster.errors import RejectedError
from cluster.messages.hand_back import SharedMessage
from cluster.rules.rows import RuleBudget
from cluster.rules.table import KEY_FILL, SUMMARY_FILL
from cluster.testing import LocalCluster
from tests.support.cluster.connection_point import Edge
from tests.support.conversation import simulated
from tests.unit.connection_point.retained.support import gauge

USERS = {
    "roles": {"any": {"publish": "all", "receive": "all"}},
    "users": {"ana": {"role": "any"}, "bob": {"role": "any"}},
}


async def retain(cluster, name, most, user=None):
    """Return how many of `most` new keys a client can retain."""
    count = 0
    async with cluster.connect(f"/{name}" if user else name, user=user) as client:
        with contextlib.suppress(RejectedError):
            while count < most:
                await client.publish({"n": 1}, valid_for=600, key=f"{client.client_id}/{count}")
                count += 1
    return count


@pytest.mark.parametrize("valid", [{"publications": 64}, {"bytes": 27_000}])
@pytest.mark.parametrize("user", [None, "ana"])
@simulated
async def test_a_runaway_device_leaves_room_for_the_retained_messages_of_others(user, valid):
    async with LocalCluster(config=config_from({"valid": valid}), users=user and USERS) as cluster:
        assert await retain(cluster, "runaway", 100, user) in (64, 65)
        assert [await retain(cluster, f"device-{number}", 2, user) for number in range(3)] == [2, 2, 2]


@simulated
async def test_one_users_many_clients_leave_half_of_the_reserve():
    async with LocalCluster(config=config_from({"valid": {"publications": 64}}), users=USERS) as cluster:
        assert sum([await retain(cluster, f"device-{number}", 100, "ana") for number in range(10)]) == 72
        assert await retain(cluster, "device", 100, "bob") == 4


@simulated
async def test_a_runaway_condition_leaves_room_for_the_alarms_of_another():
    conditions = {"noisy": "exists n then when n >= 0 per n", "fire": "exists t then when t > 90 per room"}
    config = config_from({"valid": {"publications": 64}, "conditions": conditions})
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.publish_many({"n": n} for n in range(30))
        await asyncio.sleep(2)
        assert gauge(cluster, "valid_publications") == 16
        await client.publish({"t": 100, "room": "attic"})
        await asyncio.sleep(2)
        assert gauge(cluster, "valid_publications") == 17


def grow(budget):
    while budget.fill < KEY_FILL:
        budget.add(1, 100)


@pytest.mark.parametrize("user", ["", "ana"])
def test_the_largest_rules_are_restricted_before_a_smaller_one(user):
    pool = RuleBudget(10**9, 800_000)
    *large, middling, small = (RuleBudget(10**9, 160_000, pool, user) for _ in range(7))
    for budget in large:
        grow(budget)
    middling.add(1, 10_000)
    small.add(1, 1000)
    assert all(budget.fill >= KEY_FILL for budget in large)
    assert middling.fill < SUMMARY_FILL
    grow(middling)
    assert small.fill < SUMMARY_FILL
    assert pool.size < 800_000


def test_what_a_large_shared_group_has_left_behind_leaves_room_for_a_small_one():
    holder = Edge(config_from({"durable": {"total_bytes": 100_000}})).machine.parts.holder
    for group, count in ((1, 150), (2, 3)):
        for sequence in range(count):
            holder.add(Leaver(group, "member", None), [SharedMessage(("p", 1, 1), sequence, bytes(1000))])
    assert [len(group.parcels) for group in holder.groups.values()] == [100, 3]
