"""Tests of receive permissions on the real state machines, across live changes, crashes, moves and disconnects."""

import asyncio
from typing import Any

import pytest

from actors.tools.commands.why import describe
from cluster.client import Client, Subscription
from cluster.errors import FilterError, RefusedError
from cluster.language import parse
from cluster.messages import CONNECTION_POINT, Peer
from cluster.testing import LocalCluster
from tests.support.cluster.faults import (
    crash,
    cut,
    gauge,
    is_serving,
)
from tests.support.conversation import simulated
from tests.support.waiting import until

HOME = Peer(CONNECTION_POINT, 0)
NARROW, WIDE = "district == 3", "district in (3, 4)"
QUICK: dict[str, Any] = {"backoff_s": (0.0, 0.01)}


def users(receive: str, **maria: Any) -> dict[str, Any]:
    """Return a users document in which maria, if present, has the receive filter `receive`."""
    roles = {"operator": {"publish": "all", "receive": "all"}, "district": {"receive": receive}}
    everybody: dict[str, Any] = {"operator": {"role": "operator"}}
    if "without" not in maria:
        everybody["maria"] = {"role": "district", **maria}
    return {"roles": roles, "users": everybody}


def operator(local: LocalCluster, **options: Any) -> Client:
    return local.connect("operator", user="operator", **(QUICK | options))


def maria(local: LocalCluster, **options: Any) -> Client:
    return local.connect("maria", user="maria", **(QUICK | options))


async def publish(client: Client, *numbers: int) -> None:
    """Publish odd numbers to district 3 and even numbers to district 4."""
    await client.publish_many([{"n": number, "district": 3 if number % 2 else 4} for number in numbers])


async def take(subscription: Subscription, count: int) -> list[Any]:
    return [one.attributes["n"] for one in [await anext(subscription) for _ in range(count)]]


@simulated
async def test_every_way_to_subscribe_follows_the_permission() -> None:
    async with LocalCluster(users=users(NARROW)) as local, operator(local) as publisher, maria(local) as client:
        text = await client.subscribe("n > 0")
        tree = await client.subscribe(parse("n > 0").to_json())
        group = await client.subscribe_many(["n > 0", "n > 2"])
        await publish(publisher, 1, 2, 3)
        assert await take(text, 2) == await take(tree, 2) == [1, 3]
        got = [one for _ in range(2) for one in await group.take(1)]
        assert [one.attributes["n"] for one in got] == [1, 3]
        await text.update("n > 3 or district == 4")
        await publish(publisher, 4, 5)
        assert await take(text, 1) == [5]
        with pytest.raises(FilterError, match="never true: this user receives only district == 3"):
            await text.update("district == 4")
        await publish(publisher, 6, 7)
        assert await take(text, 1) == [7]


@simulated
async def test_a_change_holds_when_the_command_returns() -> None:
    async with (
        LocalCluster(users=users(WIDE), connection_points=2, matchers=2) as local,
        operator(local, connection_point=1) as publisher,
        maria(local) as client,
    ):
        subscription = await client.subscribe("n > 0")
        await publish(publisher, 1, 2)
        assert await take(subscription, 2) == [1, 2]
        number = 3
        for receive in (NARROW, WIDE, NARROW):
            publishing = asyncio.create_task(publish(publisher, *range(number, number + 200)))
            await local.change_users(users(receive))
            await publishing
            number += 200
            await publish(publisher, number, number + 1, 999_999)
            got: list[int] = []
            while not got or got[-1] != 999_999:
                got += await take(subscription, 1)
            assert got == sorted(set(got)), "doubled, or out of order"
            own = [one for one in got if one % 2]
            assert own == [*range(number - 200 | 1, number, 2), *range(number | 1, number + 2, 2), 999_999]
            late = {number, number + 1} & set(got)
            assert late == ({number, number + 1} if receive == WIDE else {number | 1})
            number += 2


@simulated
async def test_retained_messages_are_delivered_according_to_the_permission() -> None:
    async with LocalCluster(users=users(NARROW), connection_points=2) as local, operator(local) as publisher:
        for number in range(1, 5):
            await publisher.publish({"n": number, "district": 3 if number % 2 else 4}, valid_for=60)
        async with maria(local, connection_point=1) as client:
            assert await take(await client.subscribe("n > 0", initial="valid"), 2) == [1, 3]
            await local.change_users(users("n == 2"))
            assert await take(await client.subscribe("n > 0", initial="valid"), 1) == [2]


@pytest.mark.full
@simulated
async def test_what_waits_for_a_user_that_is_away_is_tested_when_it_is_sent() -> None:
    async with LocalCluster(users=users(WIDE)) as local, operator(local) as publisher:
        async with maria(local, durable=True) as client:
            await client.subscribe("n > 0")
        await publish(publisher, *range(1, 1001))
        assert gauge(local, "durable_queued") == 1000
        await local.change_users(users(NARROW))
        crash(local, HOME)
        await until(lambda: is_serving(local, HOME))
        async with maria(local, durable=True) as client:
            assert client.resumed
            subscription = await client.subscribe("n > 0")
            assert await take(subscription, 500) == [*range(1, 1000, 2)]
            await local.change_users(users(WIDE))
            await publish(publisher, 2000)
            assert await take(subscription, 1) == [2000], "nothing from before it was allowed"


@pytest.mark.full
@simulated
async def test_a_permission_holds_over_everything_that_happens_to_a_session() -> None:
    async with (
        LocalCluster(users=users(WIDE), connection_points=2) as local,
        operator(local) as publisher,
        maria(local, durable=True, connection_point=1) as client,
    ):
        subscription = await client.subscribe("n > 0")
        await publish(publisher, 1, 2)
        assert await take(subscription, 2) == [1, 2]
        await local.change_users(users(NARROW))
        await publish(publisher, 3, 4)
        cut(local, client)
        await publish(publisher, 5, 6)
        assert await take(subscription, 2) == [3, 5]
        crash(local, Peer(CONNECTION_POINT, 1))
        await publish(publisher, 7, 8)
        assert await take(subscription, 1) == [7]
        await local.admin.scale(connection_points=1)
        await publish(publisher, 9, 10, 11)
        assert await take(subscription, 2) == [9, 11]
        assert client.sessions_lost == 0


@simulated
async def test_a_disabled_users_session_waits_and_a_removed_ones_ends() -> None:
    async with LocalCluster(users=users(NARROW)) as local, operator(local) as publisher:
        client = await maria(local, durable=True, reconnect=False)
        await client.subscribe("n > 0")
        await local.change_users(users(NARROW, disabled=True))
        await until(lambda: local.status()["sessions"] == 1)
        await client.close()
        await publish(publisher, 1, 2, 3)
        await local.change_users(users(NARROW))
        async with maria(local, durable=True) as client:
            assert client.resumed
            assert await take(await client.subscribe("n > 0"), 2) == [1, 3]
        await local.change_users(users(NARROW, without=True))
        await until(lambda: local.status()["durable_sessions"] == 0)
        await local.change_users(users(NARROW))
        async with maria(local, durable=True) as client:
            assert not client.resumed


@simulated
async def test_sessions_from_before_there_were_users_wait_for_theirs() -> None:
    async with LocalCluster() as local:
        async with local.connect("maria", durable=True) as client:
            await client.subscribe("n > 0")
        async with local.connect("p") as publisher:
            await publish(publisher, 1, 2)
        await local.change_users(users(NARROW, without=True))
        crash(local, HOME)
        await until(lambda: is_serving(local, HOME))
        await local.change_users(users(NARROW))
        async with maria(local, durable=True) as client:
            assert client.resumed
            subscription = await client.subscribe("n > 0")
            async with operator(local) as publisher:
                await publish(publisher, 3)
            assert await take(subscription, 2) == [1, 3]


@simulated
async def test_why_distinguishes_filter_from_permission() -> None:
    async with LocalCluster(users=users(NARROW)) as local, operator(local) as publisher, maria(local) as client:
        subscription = await client.subscribe("n > 0")
        await publish(publisher, 1, 2)
        assert await take(subscription, 1) == [1]

        async def why(number: int, district: int, **who: Any) -> dict[str, Any]:
            publication = {"publisher": "operator", "sequence": number}
            return await local.admin.why({"n": number, "district": district}, **who, **publication)

        found = await why(2, 4, client_id="maria")
        assert found["matches"] is False
        assert found["filter"] == "n > 0"
        assert found["permission"] == {"receives": NARROW, "holds": False}
        assert found["delivery"] == {"code": "not_permitted", "detail": f"the subscriber's user receives only {NARROW}"}
        assert describe(found).splitlines()[-3:] == [
            f"permission: its user receives only {NARROW}, which keeps it back",
            "filter:   n > 0",
            "true    n > 0  -- n is the number 2: 2 above 0",
        ]
        found = await why(1, 3, client_id="maria")
        assert (found["matches"], found["permission"]) == (True, {"receives": NARROW, "holds": True})
        assert found["delivery"]["code"] in ("delivered", "consumed")
        found = await why(1, 3, client_id="operator")
        assert found["delivery"]["code"] == "unknown_subscription"


@simulated
async def test_a_user_who_may_not_receive_everything_is_not_shown_what_is_published() -> None:
    async with LocalCluster(users=users(NARROW)) as local, operator(local) as publisher, maria(local) as client:
        await publish(publisher, 1, 2)
        own, other = await client.subscribe("salary > 0"), await publisher.subscribe("salary > 0")
        assert not (await publisher.fit(other.id)).possible
        with pytest.raises(RefusedError, match="who may receive everything"):
            await client.fit(own.id)
