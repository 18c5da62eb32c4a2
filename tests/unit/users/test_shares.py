"""One user may fill a connection point's pools, and the other users still get a part of the reserve."""

import contextlib

import pytest

from cluster.config import config_from
from cluster.errors import ConnectionLostError, FilterError, RefusedError, RejectedError
from cluster.testing import LocalCluster
from cluster.users.document import User
from tests.support.cluster.connection_point import Edge
from tests.support.conversation import simulated
from tests.unit.connection_point.users_support import EVERYBODY, greeting
from tests.unit.connection_point.users_support import users as users_message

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


@simulated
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
@simulated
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
        assert counts[0] // 10 <= counts[1] <= counts[0] // 6 if users else counts[1] == 1


@simulated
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


@simulated
async def test_the_bytes_of_durable_sessions():
    async with LocalCluster(config=config_from({"durable": {"total_bytes": 40_000}}), users=USERS) as cluster:
        for user in USERS["users"]:
            async with cluster.connect("/1", user=user, durable=True) as client:
                await client.subscribe(f'to == "{user}"')
        async with cluster.connect("/2", user="ana") as client:
            for user, count in (("ana", 100), ("bob", 3)):
                await client.publish_many({"to": user, "n": n, "text": "x" * 1000} for n in range(count))
            await client.publish({"to": "bob", "n": 3})
        async with cluster.connect("/1", user="bob", durable=True) as client:
            stream = await client.subscribe('to == "bob"')
            assert [(await anext(stream)).attributes["n"] for _ in range(4)] == [0, 1, 2, 3]


@simulated
async def test_conditions_and_their_sessions():
    config = config_from({"folding": {"conditions": 4}, "durable": {"sessions": 5}})
    users = USERS | {"roles": {"any": {"receive": "all", "define": "all"}}}
    async with LocalCluster(config=config, users=users) as cluster:
        for user, count in (("ana", 4), ("bob", 1)):
            async with cluster.connect("/1", user=user) as client:
                for number in range(count):
                    await client.define(f"{user}{number}", "true then when t > 1 per all")
                with pytest.raises(RefusedError, match=r"folding\.conditions"):
                    await client.define("more", "true then when t > 1 per all")


@simulated
async def test_a_condition_starts_although_a_user_has_all_durable_sessions():
    users = USERS | {"roles": {"any": {"receive": "all", "define": "all"}}}
    async with LocalCluster(config=config_from({"durable": {"sessions": 4}}), users=users) as cluster:
        for number in range(4):
            async with cluster.connect(f"/{number}", user="ana", durable=True):
                pass
        async with cluster.connect("/1", user="bob") as client:
            await client.define("hot", "true then when t > 1 per all")
            assert [one.state for one in await client.conditions()] == ["running"]


def test_connections():
    edge = Edge(config_from({"client_limits": {"connections": 4}}))
    user = User("district", secrets=EVERYBODY["pza"].secrets)
    edge.feed(users_message(ana=user, bob=user))

    def log_in(name, number):
        edge.say(connection := edge.connect(), greeting(name, client_id=f"/{number}"))
        return getattr(edge.heard(connection)[0], "code", "")

    assert [log_in("ana", number) for number in range(5)] == ["", "", "", "", "too_many"]
    assert log_in("ana", 0) == "", "a client may replace its own connection"
    silent = edge.connect()
    assert [log_in("bob", number) for number in range(2)] == ["", "too_many"]
    assert edge.bye(silent).code == "too_many"


@simulated
async def test_rule_state():
    async with (
        LocalCluster(config=config_from({"folding": {"bytes": 1 << 20}}), users=USERS) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):

        async def subscribe(user, number, keys):
            client = await stack.enter_async_context(cluster.connect(f"/{number}", user=user))
            await client.subscribe(f"true then silent 1h expect ({', '.join(map(str, range(keys)))}) per id")

        with pytest.raises(FilterError, match="memory limit"):  # noqa: PT012
            for number in range(100):
                await subscribe("ana", number, 200 if number < 11 else 18)
        await subscribe("bob", 0, 100)
