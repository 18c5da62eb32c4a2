"""One bad or slow notification harms no other, in a worker group or a durable session."""

import asyncio
import contextlib

import pytest

from cluster.config import Config, Flow
from cluster.errors import ConnectionLostError
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, durable
from tests.support.cluster.faults import crash
from tests.support.conversation import simulated
from tests.unit.client.blocking_support import blocking_program
from tests.unit.client.groups_support import GROUP, assert_in_order, drain, groups, join, links_of, numbers, publish


async def open_stream(client, kind):
    return await client.subscribe("n >= 0", **(GROUP if kind == "group" else {"keep": True}))


@pytest.mark.parametrize("max_deliver", [2, 3, 6])
@pytest.mark.parametrize("kind", ["group", "session", "same run"])
@simulated
async def test_only_the_culprit_of_a_batch_becomes_a_dead_letter(kind, max_deliver):
    async with LocalCluster() as local:
        client, finished, failures = await durable(local, max_deliver=max_deliver), set(), 0
        stream = await open_stream(client, kind)
        await publish(local, range(61))
        with contextlib.suppress(TimeoutError):
            while True:
                batch = numbers(await asyncio.wait_for(stream.take(100), 2))
                if 40 not in batch:
                    finished.update(batch)
                    continue
                failures += 1
                await stream.close()
                if kind != "same run":
                    await client.close()
                    client = await durable(local, max_deliver=max_deliver)
                stream = await open_stream(client, kind)
        assert (finished, failures) == (set(range(61)) - {40}, max_deliver)


def test_a_blocking_stream_returns_a_failed_batch_one_by_one():
    with blocking_program() as program, program.connect(durable=True) as client:
        with client.subscribe("n >= 0", keep=True) as stream:
            program.run(program.publish(5))
            assert numbers(stream.take(2)) == [0, 1]
        with client.subscribe("n >= 0", keep=True) as stream:
            assert [numbers(stream.take()) for _ in range(3)] == [[0], [1], [2, 3, 4]]


@pytest.mark.parametrize("delay", [0, 120])
@pytest.mark.parametrize("kind", ["group", "session"])
@simulated
async def test_notifications_that_wait_for_a_retry_leave_the_window_to_the_others(kind, delay):
    async with LocalCluster() as local, durable(local, receive_window=8) as client:
        stream, refused, others = await open_stream(client, kind), set(), set()
        await publish(local, range(0, 600, 20))  # all of one key
        await publish(local, range(1000, 1040))
        async with asyncio.timeout(20):
            while len(others) < 40:
                one = await anext(stream)
                (refused if one.attributes["n"] < 1000 else others).add(one.attributes["n"])
                if one.attributes["n"] < 1000:
                    await one.refuse(delay, free_slot=True)
        assert len(refused) == 30


@simulated
async def test_a_refused_notification_keeps_its_slot_by_default():
    async with LocalCluster() as local, durable(local, manual_ack=True, receive_window=4) as client:
        stream = await client.subscribe("n >= 0")
        await publish(local, range(20))
        for one in await drain(stream):
            await one.refuse(3600)
        assert not await drain(stream)


@simulated
async def test_the_wider_window_is_bounded_and_shrinks_again():
    async with LocalCluster(config=Config(flow=Flow(queue_messages=20, receive_window=4))) as local:
        async with durable(local) as client:
            await client.subscribe("n >= 0")
        await publish(local, range(60))
        client = await durable(local, manual_ack=True, receive_window=4)
        stream, refused = await client.subscribe("n >= 0"), []
        while batch := await drain(stream):
            refused += batch
            for one in batch:
                await one.refuse(3600, free_slot=True)
        assert numbers(refused) == list(range(24))
        for one in refused[:22]:
            await one.ack()
        assert numbers(await drain(stream)) == [24, 25]  # 22 and 23 were refused beyond the limit, and keep their slots


@simulated
async def test_a_crash_flags_everything_that_the_wider_window_has_sent():
    async with LocalCluster() as local:
        client = await durable(local, manual_ack=True, receive_window=4)
        stream = await client.subscribe("n >= 0")
        await publish(local, range(20))
        for one in await drain(stream):
            await one.refuse(10, free_slot=True)
        assert numbers(await drain(stream)) == [4, 5, 6, 7]
        crash(local, HOME)
        client._connection.stop(ConnectionLostError("killed"))
        await asyncio.sleep(10)
        async with durable(local) as client:
            again = await drain(await client.subscribe("n >= 0"))
            assert numbers(one for one in again if one.redelivered) == list(range(8))


@simulated
async def test_a_busy_member_gives_up_the_partitions_that_it_is_not_working_on(caplog):
    async with LocalCluster() as local:
        _, busy = await join(local)
        _, idle = await join(local)
        await publish(local, range(100))
        job = await anext(busy)
        others = await drain(idle, 15)
        [group] = await groups(local)
        assert [len(one["partitions"]) for one in group["members"]] == [1, 3]
        assert not job.revoked
        rest = await drain(busy, 3) + await drain(idle)
        assert numbers([job, *others, *rest]) == list(range(100))
        assert_in_order([job, *others, *rest])
        assert not any(one.redelivered for one in others)
        assert [len(one["partitions"]) for one in (await groups(local))[0]["members"]] == [2, 2]
        assert caplog.messages == []


@simulated
async def test_a_busy_member_without_others_keeps_its_partitions():
    async with LocalCluster() as local:
        _, stream = await join(local)
        await publish(local, range(20))
        await anext(stream)
        await asyncio.sleep(15)
        assert len((await groups(local))[0]["members"][0]["partitions"]) == 4


@pytest.mark.parametrize("cause", ["suspended", "too slow"])
@simulated
async def test_a_member_can_tell_that_it_has_lost_its_partition(cause, caplog):
    async with LocalCluster() as local:
        client, first = await join(local, partitions=1, manual_ack=True, handling_time=5 if cause == "too slow" else 99)
        _, second = await join(local, partitions=1)
        await publish(local, range(15))
        batch = await first.take(10)
        assert not any(one.revoked for one in batch)
        for link in links_of(client, first) if cause == "suspended" else ():
            link.write = link.data_received = lambda _: None
        assert numbers(await drain(second, 20)) == list(range(15))
        assert all(one.revoked for one in batch)
        await batch[0].ack()  # a late acknowledgement is no error
    text = "was not renewed for 10 s" if cause == "suspended" else "partition 0 has exceeded handling_time (5 s)"
    assert sum(text in message for message in caplog.messages) == 1


@simulated
async def test_a_revoked_notification_that_the_program_skips_comes_again():
    async with LocalCluster() as local:
        client, stream = await join(local, partitions=1)
        await publish(local, range(4))
        batch = await stream.take(2)
        client._channel.link.abort()  # the partition's own connection stays open
        while client.connected:
            await asyncio.sleep(0)
        assert batch[0].revoked
        assert [one.attributes["n"] for one in await drain(stream, 3)] == [0, 1, 2, 3]
