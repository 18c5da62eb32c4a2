"""A durable session counts a notification as delivered only once the application has seen it."""

import asyncio
import json

import pytest

from cluster import connect_sync
from cluster.connection_point.durable import delivery_progress
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, durable, take
from tests.support.cluster.faults import (
    crash,
    cut,
    gauge,
    is_serving,
    machine_of,
    session_disks,
)
from tests.support.conversation import conversation
from tests.support.waiting import until


async def queue_up(local, count, *filters):
    async with durable(local) as client:
        for text in filters or ["n > 0"]:
            await client.subscribe(text)
    async with local.connect("p") as publisher:
        await publisher.publish_many({"n": n} for n in range(1, count + 1))


def dead_letters(local):
    letters = map(json.loads, session_disks(local)[HOME].dead_letters)
    return [(letter["attributes"]["n"], letter["deliveries"]) for letter in letters]


async def run_blocking(local, job, **options):
    """Run `job(client)` in a thread, with a blocking client of the durable session."""
    url = local.url

    def run():
        with connect_sync(url, client_id="lab", durable=True, **options) as client:
            return job(client)

    try:
        return await asyncio.to_thread(run)
    finally:
        await until(lambda: gauge(local, "connections") == 0)


@conversation
async def test_a_job_that_reads_a_few_per_run_gets_everything():
    async with LocalCluster() as local:
        await queue_up(local, 31)
        for first in range(1, 31, 6):
            async with durable(local, max_deliver=2) as client:
                got = await take(await client.subscribe("n > 0"), 7)
            assert [n for n, _ in got] == list(range(first, first + 7))
        assert dead_letters(local) == []


@pytest.mark.parametrize("manual_ack", [False, True])
@conversation
async def test_a_blocking_job_that_reads_a_few_per_run_gets_everything(manual_ack):
    def job(client):
        subscription = client.subscribe("n > 0")
        got = []
        for _ in range(7):
            if got and manual_ack:
                client.ack(got[-1])
            got.append(subscription.get(timeout_s=60))
        return [one.attributes["n"] for one in got]

    async with LocalCluster() as local:
        await queue_up(local, 31)
        for first in range(1, 31, 6):
            got = await run_blocking(local, job, max_deliver=2, manual_ack=manual_ack)
            assert got == list(range(first, first + 7))
        assert dead_letters(local) == []


@conversation
async def test_closing_a_blocking_stream_acknowledges_only_what_it_has_handed_out():
    def job(client):
        with client.notifications() as everything:
            return [everything.get(timeout_s=60).attributes["n"] for _ in range(3)]

    async with LocalCluster() as local:
        await queue_up(local, 9)
        assert [await run_blocking(local, job) for _ in range(3)] == [[1, 2, 3], [4, 5, 6], [7, 8, 9]]


@conversation
async def test_a_blocking_batch_is_acknowledged_when_the_next_is_requested():
    def job(client):
        subscription = client.subscribe("n > 0")
        assert str(subscription.fit()) == str(client.fit(subscription.id))
        return [[one.attributes["n"] for one in subscription.take(3, timeout_s=60)] for _ in range(2)]

    async with LocalCluster() as local:
        await queue_up(local, 9)
        assert [await run_blocking(local, job) for _ in range(2)] == [[[1, 2, 3], [4, 5, 6]], [[4, 5, 6], [7, 8, 9]]]


@conversation
async def test_a_reading_that_crashes_the_program_is_the_only_dead_letter():
    seen = []
    async with LocalCluster() as local:
        await queue_up(local, 8)
        while 8 not in seen:
            async with durable(local, max_deliver=3, reconnect=False) as client:
                async for one in await client.subscribe("n > 0"):
                    seen.append(one.attributes["n"])
                    if seen[-1] in (5, 8):
                        client._channel.link._transport.close()  # like a process that dies: nothing more is written
                        break
        assert dead_letters(local) == [(5, 3)]
        assert seen.count(5) in (3, 4), "a crash may come before the report of the first delivery"
        assert seen[-3:] == [6, 7, 8]


@pytest.mark.full(after=1)
@pytest.mark.parametrize("fault", ["close", "cut", "crash"])
@conversation
async def test_what_the_program_never_saw_is_no_dead_letter(fault):
    async with LocalCluster() as local:
        await queue_up(local, 3)
        for _ in range(3):
            async with durable(local, max_deliver=1, reconnect=False) as client:
                subscription = await client.subscribe("n > 0")
                await until(lambda queue=subscription._queue: len(queue) == 3 or dead_letters(local))
                if fault == "cut":
                    cut(local, client)
                elif fault == "crash":
                    crash(local, HOME)
            await until(lambda: is_serving(local, HOME))
        assert dead_letters(local) == []
        async with durable(local) as client:
            assert await take(await client.subscribe("n > 0"), 3) == [(1, True), (2, True), (3, True)]


@conversation
async def test_a_notification_in_two_streams_is_one_delivery():
    async with LocalCluster() as local:
        await queue_up(local, 1, "n > 0", "n < 9")
        for letters in ([], [(1, 2)]):
            async with durable(local, max_deliver=2) as client:
                for text in ("n > 0", "n < 9"):
                    await anext(await client.subscribe(text))
                    client._channel.report_consumed()
            await until(lambda: gauge(local, "connections") == gauge(local, "unstored_portions") == 0)
            assert dead_letters(local) == letters


@conversation
async def test_later_notifications_go_on_while_a_refused_one_waits(monkeypatch):
    monkeypatch.setattr(delivery_progress, "RETRY_MS", 60_000)
    async with LocalCluster() as local, local.connect("p") as publisher, durable(local) as client:
        subscription = await client.subscribe("n > 0")
        await publisher.publish({"n": 1})
        for _ in range(2):
            await (await anext(subscription)).refuse()
        await publisher.publish({"n": 2})
        assert await take(subscription, 1) == [(2, False)]


@pytest.mark.parametrize("refused_first", [False, True])
@conversation
async def test_a_refused_notification_is_not_kept_for_a_closed_subscription(monkeypatch, refused_first):
    monkeypatch.setattr(delivery_progress, "RETRY_MS", 60_000)
    async with LocalCluster() as local, local.connect("p") as publisher, durable(local) as client:
        subscription = await client.subscribe("n > 0")
        await publisher.publish({"n": 1})
        await (await anext(subscription)).refuse()
        notification = await anext(subscription)
        steps = [notification.refuse, subscription.close]
        for step in steps if refused_first else reversed(steps):
            await step()
        sessions = machine_of(local, HOME).parts.table.sessions.values()
        (session,) = [one.durable for one in sessions if one.durable is not None]
        await until(lambda: session.unsettled == 0)


@pytest.mark.parametrize("subscribes", [False, True])
@conversation
async def test_the_client_wide_stream_begins_with_the_backlog(subscribes):
    async with LocalCluster() as local:
        await queue_up(local, 4, "n > 0", "n > 2")
        async with durable(local) as client, local.connect("p") as publisher:
            await until(lambda: client._protocol.delivery.received == 4)
            if subscribes:
                await client.subscribe("n > 2")
            everything = client.notifications()
            await publisher.publish({"n": 5})
            assert [one.attributes["n"] for one in await everything.take(4)] == [1, 2, 3, 4]
            assert await take(everything, 1) == [(5, False)]
            await everything.close()
            await until(lambda: gauge(local, "durable_bytes") == 0)


@conversation
async def test_what_a_closed_subscription_had_in_flight_is_not_kept_for_the_next_connection():
    async with LocalCluster() as local:
        await queue_up(local, 3)
        async with durable(local, manual_ack=True) as client:
            stream = await client.subscribe("n > 0")
            await take(stream, 3)
            await stream.close()
        while (row := (await local.admin.clients(client.client_id))["clients"][0])["connected"]:
            await asyncio.sleep(0)
        assert row["waiting"] == 0
