"""One user may fill a connection point's pools, and the other users still get a part of the reserve."""

import contextlib

import pytest

from cluster.config import config_from
from cluster.errors import ConnectionLostError, RejectedError
from cluster.testing import LocalCluster
from tests.unit.conversation import conversation

USERS = {
    "roles": {"any": {"publish": "all", "receive": "all"}},
    "users": {"ana": {"role": "any"}, "bob": {"role": "any"}},
}


async def retain_all(client, *, has_keys=False):
    """Return how many publications the client can retain."""
    count = 0
    with contextlib.suppress(RejectedError):
        while count < 100:
            await client.publish({"n": 1}, valid_for=60, **({"key": f"{client.client_id}/{count}"} if has_keys else {}))
            count += 1
    return count


@conversation
async def test_durable_sessions():
    async with LocalCluster(config=config_from({"durable": {"sessions": 4}}), users=USERS) as cluster:

        async def create(user, number):
            async with cluster.connect(f"/{number}", user=user, durable=True, reconnect=False):
                pass

        for user, count in (("ana", 4), ("bob", 1)):
            for number in range(count):
                await create(user, number)
            with pytest.raises(ConnectionLostError, match=r"durable\.sessions"):
                await create(user, count)
        await create("ana", 0)


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("valid", [{"publications": 16}, {"bytes": 10_000}])
@pytest.mark.parametrize("users", [USERS, None])
@conversation
async def test_retained_publications(users, valid, has_keys):
    async with (
        LocalCluster(config=config_from({"valid": valid}), users=users) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        counts = []
        for name in ("ana", "bob"):
            client = await stack.enter_async_context(cluster.connect(f"{name}/1", **({"user": name} if users else {})))
            counts.append(await retain_all(client, has_keys=has_keys))
        assert counts[0] >= 16
        assert counts[0] // 10 <= counts[1] <= counts[0] // 6 if users else counts[1] == 0


@conversation
async def test_values_that_grow_beyond_the_limit_leave_the_reserve():
    async with (
        LocalCluster(config=config_from({"valid": {"bytes": 10_000}}), users=USERS) as cluster,
        cluster.connect("/1", user="ana") as ana,
        cluster.connect("/1", user="bob") as bob,
    ):
        with contextlib.suppress(RejectedError):
            for number in range(await retain_all(ana, has_keys=True)):
                await ana.publish({"n": "x" * 1000}, valid_for=60, key=f"ana/1/{number}")
        assert await retain_all(ana) == 0
        assert await retain_all(bob, has_keys=True) == 3
