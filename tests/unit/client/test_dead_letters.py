"""Delayed refusals, rejections, and dead letters that an operator resends."""

import asyncio
import json

import pytest

from cluster.client.core.positions import Positions
from cluster.config import Config, Durable
from cluster.errors import KittiwakeError
from cluster.testing import LocalCluster
from cluster.wire.codec import decode_client_frame
from cluster.wire.dead_letters import pending_letters
from cluster.wire.frames import Consumed, Settle
from tests.support.cluster.faults import (
    session_disks,
)

DURABLE = {"durable": True, "manual_ack": True}


def taken(count, **options):
    positions = Positions(manual=True, **options)
    for position in range(1, count + 1):
        positions.arrived(position)
        positions.took(position)
    return positions


def reported(positions):
    return [decode_client_frame(frame[4:]) for frame in positions.report()]


def test_a_new_connection_repeats_a_window_of_rejections_before_the_acknowledgement():
    positions = taken(3, window=2)
    for position in (1, 2, 3):
        positions.reject(position, "é" * 200)
    positions.report()
    positions.connecting()
    assert reported(positions) == [Settle(b"", b"", b"", ((2, "é" * 128), (3, "é" * 128))), Consumed(3)]


def test_later_notifications_pass_a_delayed_one():
    async def scenario():
        async with LocalCluster() as cluster, cluster.connect("a", durable=True) as client:
            stream = await client.subscribe("exists n")
            await client.publish_many([{"n": 0}, {"n": 1}])
            await (await anext(stream)).refuse("1h")
            await (await anext(stream)).refuse(0.01)
            again = await anext(stream)
            assert (again.attributes, again.redelivered) == ({"n": 1}, True)
            with pytest.raises(ValueError, match="delay"):
                await again.refuse(-1)

    asyncio.run(scenario())


def lines(cluster):
    return pending_letters(line for disk in session_disks(cluster).values() for line in disk.dead_letters)


async def reject(client, stream, count):
    for _ in range(count):
        await (await anext(stream)).reject("no")
    await client.set_context(barrier=count)


def users(receive):
    return {"roles": {"r": {"publish": "all", "receive": receive}}, "users": {"ana": {"role": "r"}}}


def test_resending_reaches_one_session_under_its_current_permission():
    async def scenario():
        async with (
            LocalCluster(connection_points=2, users=users("all")) as cluster,
            cluster.connect("ana/a", user="ana", **DURABLE) as client,
            cluster.connect("ana/b", user="ana", connection_point=1, **DURABLE) as other,
        ):
            stream, others = await client.subscribe("exists n"), await other.subscribe("exists n")
            await client.publish_many([{"n": 1}, {"n": 2.0}])
            await reject(client, stream, 2)
            assert [json.loads(line)["error"] for line in lines(cluster)] == ["no", "no"]
            await cluster.change_users(users("n >= 2"))
            assert await cluster.admin.resend(lines(cluster)) == {"resent": 1, "not_permitted": 1}
            again = await anext(stream)
            assert (repr(again.attributes), again.sequence, again.position) == ("{'n': 2.0}", 2, 3)
            assert len(lines(cluster)) == 1
            await client.publish({"n": 3})
            assert [(await anext(others)).attributes["n"] for _ in range(3)] == [1, 2, 3]
            await stream.close()
            assert await cluster.admin.resend(lines(cluster)) == {"unsubscribed": 1}
            with pytest.raises(KittiwakeError, match="client_id"):
                await cluster.admin.resend([b"{}"])

    asyncio.run(scenario())


def test_resent_results_keep_their_facts_and_evict_nothing():
    async def scenario():
        config = Config(durable=Durable(queue_messages=4))
        async with LocalCluster(config=config) as cluster, cluster.connect("a", **DURABLE) as client:
            stream = await client.subscribe("exists n", when="n > 0", per="truck")
            await client.publish_many([{"n": 1, "truck": truck} for truck in "abc"])
            await reject(client, stream, 3)
            assert await cluster.admin.resend(lines(cluster)) == {"resent": 2, "queue_full": 1}
            again = await anext(stream)
            assert (again.what, again.per, again.number) == ("entered", "a", 1)

    asyncio.run(scenario())
