"""A full queue with the policy `block` drops nothing while a reader is expected, and no queue is deleted silently."""

import asyncio

import pytest

from cluster.config import Config, Durable, Flow
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.stored_policy import parse_policy
from cluster.errors import ConnectionLostError
from cluster.health.verdict import faults_in, warnings_in
from cluster.messages import CONNECTION_POINT, Peer
from cluster.metrics.groups import group_series
from cluster.testing import LocalCluster
from tests.support.cluster.durable_home import Home, chunk
from tests.support.cluster.faults import crash, gauge, restart_coordinator
from tests.support.conversation import simulated

SMALL = Config(durable=Durable(queue_messages=10), flow=Flow(queue_messages=40, stall_ms=8000))
GROUP = {"group": "billing", "per": "truck", "durable": True, "partitions": 4}


async def publish(local, numbers):
    async with local.connect() as client:
        for first in numbers[::20]:
            await client.publish_many({"n": n, "truck": n % 8} for n in range(first, min(first + 20, numbers.stop)))


async def work(stream, handled):
    async for one in stream:
        await asyncio.sleep(0.01)
        handled.append(one.attributes["n"])


async def until_handled(handled, count):
    async with asyncio.timeout(60):
        while len(set(handled)) < count:
            await asyncio.sleep(0.1)


@simulated
async def test_members_join_and_leave_a_group_that_is_behind():
    async with LocalCluster(config=SMALL) as local, asyncio.TaskGroup() as tasks:
        handled, members = [], []
        for number in range(4):
            members.append(await local.connect())
            tasks.create_task(work(await members[-1].subscribe("n >= 0", **GROUP), handled))
            if not number:
                tasks.create_task(publish(local, range(3000)))
            await asyncio.sleep(1.5)
        for member in members[1:]:
            member.stop()
            await asyncio.sleep(1.5)
        await until_handled(handled, 3000)
        members[0].stop()
        assert sorted(handled) == list(range(3000))
        assert gauge(local, "dropped") == 0


@simulated
async def test_a_reader_that_catches_up_loses_nothing():
    async with LocalCluster(config=SMALL) as local:
        async with local.connect("lab", durable=True) as client:
            await client.subscribe("n >= 0")
        await publish(local, range(9))
        async with local.connect("lab", durable=True, receive_window=2) as client:
            stream, publishing = await client.subscribe("n >= 0"), asyncio.create_task(publish(local, range(9, 200)))
            await asyncio.sleep(1)
            assert [(await anext(stream)).attributes["n"] for _ in range(200)] == list(range(200))
            await publishing


@pytest.mark.parametrize(("quota", "crashes"), [(10, False), (10, True), (150, False)])
@simulated
async def test_a_reader_that_is_replaced_loses_nothing(quota, crashes):
    async with LocalCluster(config=Config(durable=Durable(queue_messages=quota), flow=SMALL.flow)) as local:
        async with local.connect("lab", durable=True, receive_window=2) as client:
            await client.subscribe("n >= 0")
            publishing = asyncio.create_task(publish(local, range(200)))
            await asyncio.sleep(1)
        await asyncio.sleep(2)
        if crashes:
            crash(local, Peer(CONNECTION_POINT, 0))
        await asyncio.sleep(4)
        assert not publishing.done()
        async with local.connect("lab", durable=True) as client:
            stream = await client.subscribe("n >= 0")
            assert [(await anext(stream)).attributes["n"] for _ in range(200)] == list(range(200))
        await publishing


@pytest.mark.parametrize("reconnects", [False, True])
@simulated
async def test_a_dead_reader_releases_the_publishers(reconnects):
    async with LocalCluster(config=SMALL) as local:
        client = await local.connect("lab", durable=True, receive_window=2)
        await client.subscribe("n >= 0")
        publishing = asyncio.create_task(publish(local, range(200)))
        await asyncio.sleep(1)
        client._connection.stop(ConnectionLostError("killed"))
        for _ in range(6):
            await asyncio.sleep(2)
            if reconnects:
                await (await local.connect("lab", durable=True)).close()
        assert publishing.done()
        assert gauge(local, "dropped_quota") == 190


def test_a_blocking_backlog_does_not_exempt_the_other_subscriptions_from_the_quota():
    home = Home(Durable(queue_messages=5))
    session = home.session
    session.save_subscription(1, HeldSubscription("n > 0", parse_policy("drop_oldest"), b""))
    session.push(chunk(1, 3))
    home.attach(window=1)
    for first in range(4, 40, 6):
        session.push(chunk(first, 6, numbers=(1,)))
    assert [entry.sequence for entry in session.queue.entries.values()] == [1, 2, 3, 38, 39]
    assert len(session.progress.ready) <= 10


@simulated
async def test_an_expiring_group_is_announced_reported_and_told():
    async with LocalCluster() as local:
        async with local.connect() as client:
            await client.subscribe("n >= 0", expires=60, **GROUP)
        await publish(local, range(50))
        await asyncio.sleep(20)
        assert not warnings_in(local.status())
        await asyncio.sleep(20)
        [warning] = warnings_in(local.status())
        assert "group billing has had no reader" in warning.text
        assert "50 unread notifications expire in" in warning.text
        backlog, age, members = (one.value for one in group_series(local.status()["groups"]))
        assert (backlog, 38 <= age <= 41, members) == (50, True, 0)
        await asyncio.sleep(25)
        [fault] = faults_in(local.status())
        assert (fault.cause, fault.name) == ("lost", "group billing")
        assert "with 50 unread notifications" in fault.text
        assert gauge(local, "unread_expired") == 50
        restart_coordinator(local)
        for expected in ({"expired": 50}, {}):
            async with local.connect() as client:
                stream = await client.subscribe("n >= 0", **GROUP)
                await asyncio.sleep(2)
                assert stream.dropped == expected


@simulated
async def test_a_group_that_expires_while_empty_is_reported_too(caplog):
    async with LocalCluster() as local, local.connect() as client:
        await (await client.subscribe("n >= 0", expires=60, **GROUP)).close()
        await asyncio.sleep(65)
        assert not faults_in(local.status())
        assert ["group billing expired" in one.text for one in warnings_in(local.status())] == [True]
        await client.subscribe("n >= 0", **GROUP)
        await asyncio.sleep(1)
        assert "what was published since then is missed" in caplog.text


@simulated
async def test_every_deletion_of_unread_notifications_is_counted(caplog):
    async with LocalCluster() as local:
        async with local.connect("away", durable=True, expires=5) as client:
            await client.subscribe("n >= 0")
        async with local.connect() as client:
            await client.subscribe("n >= 0", **GROUP)
        ending = await local.connect("ending", durable=True)
        closing = await local.connect("closing", durable=True, receive_window=1)
        ordinary = await local.connect("ordinary", receive_window=1)
        streams = [await one.subscribe("n >= 0") for one in (closing, ending, ordinary)]
        await publish(local, range(20))
        await streams[0].close()
        await ending.close(end_session=True)
        await ordinary.close()
        await closing.delete_group("billing")
        await asyncio.sleep(8)
        counts = [
            gauge(local, f"unread_{one}") for one in ("expired", "deleted", "ended", "unsubscribed", "disconnected")
        ]
        assert counts == [20, 20, 20, 19, 19]
        assert not faults_in(local.status())
        assert ["group billing was deleted" in one.text for one in warnings_in(local.status())] == [True]
        async with local.connect("away", durable=True) as client:
            await asyncio.sleep(0.1)
            assert client.dropped == {"expired": 20}
        assert "away: the previous session has expired with 20 unread notifications" in caplog.text


@simulated
async def test_the_end_of_a_subscription_does_not_count_as_unread():
    async with LocalCluster() as local, local.connect("lab", durable=True, receive_window=1) as client:
        other, brief = await client.subscribe("n >= 0"), await client.subscribe("n < 0", lifetime=1)
        await publish(local, range(1))  # fills the window, so that the end stays in the queue
        await asyncio.sleep(1.5)
        await brief.close()
        await asyncio.sleep(0.1)
        assert gauge(local, "unread_unsubscribed") == 0
        await anext(other)


@pytest.mark.parametrize("awaits", [True, False])
@simulated
async def test_a_setting_releases_the_publishers_of_an_absent_reader(awaits):
    config = Config(durable=Durable(queue_messages=10, await_readers=awaits), flow=SMALL.flow)
    async with LocalCluster(config=config) as local:
        client = await local.connect("lab", durable=True)
        await client.subscribe("n >= 0")
        client._connection.stop(ConnectionLostError("killed"))
        await asyncio.sleep(0.5)
        publishing = asyncio.create_task(publish(local, range(200)))
        await asyncio.sleep(3)
        assert (publishing.done(), gauge(local, "dropped")) == ((False, 0) if awaits else (True, 190))
        await publishing
