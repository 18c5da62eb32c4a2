"""A subscriber whose role restricts what it receives does not slow the publishers, and learns what that costs it."""

import asyncio

import pytest

from cluster.config import Config, Durable, Flow
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.users.tokens import ISSUER, keys, public, token
from tests.support.waiting import until

COUNT, WINDOW = 2000, 128
CONFIG = Config(flow=Flow(queue_messages=50, publish_window=100), durable=Durable(queue_messages=400))
WAYS = {
    "ordinary": ({}, {}),
    "durable": ({"durable": True}, {}),
    "group": ({}, {"group": "g", "per": "customer", "partitions": 1}),
    "durable group": ({}, {"group": "g", "per": "customer", "partitions": 1, "durable": True}),
}


def users(**keys_of_customer):
    customer = {"receive": 'customer == "{user}"'} | keys_of_customer
    return {
        "roles": {"hub": {"publish": "all"}, "district": customer},
        "users": {"hub": {"role": "hub"}, "ana": {"role": "district"}, "gus": {"role": "district"}},
    }


def readings():
    return ({"customer": "ana" if n % 10 else "gus", "n": n} for n in range(COUNT))


async def read(stream, got, handling_s):
    async for one in stream:
        got.append(one.attributes["n"])
        if handling_s:
            await asyncio.sleep(handling_s)


async def is_published_beside(local, slow_stream):
    """Return whether all readings are acknowledged while `slow_stream` handles ten a second, and what it has read."""
    got = []
    reading = asyncio.create_task(read(slow_stream, got, 0.1))
    async with local.connect(user="hub") as hub:
        publishing = asyncio.create_task(hub.publish_many(readings()))
        done, _ = await asyncio.wait([publishing], timeout=10)
        for task in (reading, publishing):
            task.cancel()
        await asyncio.wait([reading, publishing])
    return bool(done), got


@pytest.mark.parametrize("way", WAYS)
@simulated
async def test_a_slow_customer_costs_only_itself_and_is_told(way, caplog):
    login, options = WAYS[way]
    async with (
        LocalCluster(config=CONFIG, users=users()) as local,
        local.connect(user="ana", client_id="ana/1", receive_window=WINDOW, **login) as ana,
        local.connect(user="gus") as gus,
    ):
        slow, prompt = await ana.subscribe("exists n", **options), await gus.subscribe("exists n")
        is_published, got = await is_published_beside(local, slow)
        assert is_published
        assert [one.attributes["n"] for one in await prompt.take()] == list(range(0, COUNT, 10))
        while got[-1] < COUNT - 1:
            got += [one.attributes["n"] for one in await slow.take()]
        assert got == sorted(got)
        await until(lambda: slow.dropped)
        assert len(got) + sum(slow.dropped.values()) == COUNT * 9 // 10 > len(got)
        assert (ana.disconnections, gus.dropped) == ({}, {})
    assert sum("limits.stall_ms" in message for message in caplog.messages) == 1


@simulated
async def test_the_role_of_a_token_does_not_slow_the_publishers_either(tmp_path):
    (tmp_path / "keys").write_text(keys(public("ES", "ES256")))
    document = users() | {"tokens": {"issuer": ISSUER, "audience": "kittiwake", "keys": str(tmp_path / "keys")}}
    del document["users"]["ana"]
    async with (
        LocalCluster(config=CONFIG, users=document) as local,
        local.connect(password=token(exp=1 << 33, nbf=None, iat=None), receive_window=WINDOW) as ana,
    ):
        assert (await is_published_beside(local, await ana.subscribe("exists n")))[0]


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("role", [{"receive": "all"}, {"limits": {"stall_ms": 30_000}}, {"persistent_policy": "block"}])
@simulated
async def test_a_role_that_receives_everything_or_may_block_still_slows_the_publishers(role, durable):
    async with (
        LocalCluster(config=CONFIG, users=users(**role)) as local,
        local.connect(user="ana", client_id="ana/1", receive_window=WINDOW, durable=durable) as ana,
    ):
        assert not (await is_published_beside(local, await ana.subscribe("exists n")))[0]
        assert ana.dropped == {}


@simulated
async def test_publishers_do_not_wait_for_a_customer_that_has_left_with_a_backlog():
    async with LocalCluster(config=CONFIG, users=users()) as local, local.connect(user="hub") as hub:
        async with local.connect(user="ana") as ana:
            await ana.subscribe("exists n", **WAYS["durable group"][1])
        async with asyncio.timeout(10):
            await hub.publish_many(readings())


@pytest.mark.parametrize("window", [20, 4096])
@pytest.mark.parametrize("way", WAYS)
@simulated
async def test_a_customer_that_keeps_up_loses_nothing_in_a_burst(way, window):
    login, options = WAYS[way]
    config = Config(flow=Flow(queue_messages=50), durable=Durable(queue_messages=400))
    async with (
        LocalCluster(config=config, users=users()) as local,
        local.connect(user="ana", client_id="ana/1", receive_window=window, **login) as ana,
        local.connect(user="hub") as hub,
    ):
        got = []
        reading = asyncio.create_task(read(await ana.subscribe("exists n", **options), got, 0))
        await hub.publish_many(readings())
        await until(lambda: got and got[-1] == COUNT - 1)
        reading.cancel()
        assert (got, ana.dropped) == ([n for n in range(COUNT) if n % 10], {})


@simulated
async def test_an_ordinary_session_works_off_a_burst_as_large_as_a_durable_one_would():
    async with LocalCluster(users=users()) as local, local.connect(user="ana") as ana, local.connect(user="hub") as hub:
        stream = await ana.subscribe("exists n")
        async with asyncio.timeout(5):
            await hub.publish_many({"customer": "ana", "n": n} for n in range(40_000))
        got = []
        while not got or got[-1] < 39_999:
            got += [one.attributes["n"] for one in await stream.take()]
        assert (got, ana.dropped) == (list(range(40_000)), {})


async def lost_by(local, user, *, policy="block", count=300):
    """Publish to a subscriber that does not read, and return its client with the number of its losses."""
    client = await local.connect(user=user, receive_window=1)
    stream = await client.subscribe(f"run == '{client.client_id}'", policy=policy)
    async with local.connect(user="hub") as hub:
        for n in range(count):
            await hub.publish({"customer": user, "run": client.client_id, "n": n, "text": 1000 * "x"})
    await asyncio.sleep(0.5)
    return client, stream, sum(stream.dropped.values())


@simulated
async def test_the_spare_space_is_shared_fairly_and_returned():
    config = Config(flow=Flow(queue_messages=10, spare_bytes=600_000))
    async with LocalCluster(config=config, users=users()) as local:
        first, _, lost = await lost_by(local, "ana")
        assert not lost
        second, _, lost = await lost_by(local, "ana")
        assert lost
        gus, _, lost = await lost_by(local, "gus", count=40)
        assert not lost
        for client in (first, second, gus):
            await client.close()
        third, stream, lost = await lost_by(local, "ana")
        assert not lost
        for _ in range(300):
            await anext(stream)
        fourth, _, lost = await lost_by(local, "ana")
        assert not lost
        for client in (third, fourth):
            await client.close()


@simulated
async def test_a_subscriber_that_asks_for_drops_keeps_the_short_queue():
    async with LocalCluster(config=Config(flow=Flow(queue_messages=10)), users=users()) as local:
        client, _, lost = await lost_by(local, "ana", policy="drop_oldest", count=30)
        assert lost == 30 - 10 - 1
        await client.close()
