"""A durable subscription that the broker has ended keeps its backlog until the application has read it."""

import asyncio
import contextlib

import pytest

from cluster import connect
from cluster.client import streams
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.waiting import until

SESSION = {"client_id": "reader", "durable": True, "receive_window": 8}
STORED = {"path": "output", "all": True}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(streams, "ENDED_IDLE_S", 3600)


async def subscribe(client):
    return await client.subscribe("n >= 0", since="1h", before="now", partial=True)


async def ended_subscription(client):
    await client.publish_many({"n": n} for n in range(6))
    subscription = await subscribe(client)
    await until(lambda: subscription.closed)
    await client.publish({"n": 6})  # only a new subscription would receive it
    return subscription


async def rest_of(subscription):
    return [one.attributes["n"] async for one in subscription]


async def read_another_stream(client):
    """Read more than a window, and go on waiting until the client has paused the unread subscription."""
    async with await client.subscribe("m >= 0", keep=False) as other:
        await client.publish_many({"m": m} for m in range(20))
        assert [(await anext(other)).attributes["m"] for _ in range(20)] == list(range(20))
        waiting = asyncio.ensure_future(anext(other, None))
        await until(lambda: client._protocol.delivery.set_aside_any)
    await waiting


@pytest.mark.parametrize("is_paused", [False, True])
@conversation
async def test_the_next_program_reads_the_backlog_and_then_the_subscription_is_closed(tmp_path, is_paused):
    async with edge_broker(tmp_path, output=STORED) as broker:
        async with connect(broker.url, **SESSION) as client:
            await ended_subscription(client)
        async with connect(broker.url, **SESSION) as client:
            if is_paused:
                await read_another_stream(client)
            assert await rest_of(await subscribe(client)) == [0, 1, 2, 3, 4, 5]
        async with connect(broker.url, **SESSION) as client:
            assert not client.held


@conversation
async def test_an_unread_backlog_is_paused_and_can_be_read_later(tmp_path):
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url, **SESSION) as client:
        subscription = await ended_subscription(client)
        await read_another_stream(client)
        assert await rest_of(subscription) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("failing", [2, 5])
@conversation
async def test_an_exception_keeps_the_rest_of_the_backlog(tmp_path, failing):
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url, **SESSION) as client:
        with contextlib.suppress(ValueError):
            async with await ended_subscription(client) as subscription:
                async for one in subscription:
                    if one.attributes["n"] == failing:
                        raise ValueError("the handler has failed")
        assert await rest_of(await subscribe(client)) == list(range(failing, 6))


@pytest.mark.parametrize("count", [1, 6])
@conversation
async def test_a_stream_that_is_left_without_closing_frees_its_subscription(tmp_path, monkeypatch, count):
    monkeypatch.setattr(streams, "ENDED_IDLE_S", 0.05)
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url, **SESSION) as client:
        subscription = await ended_subscription(client)
        await subscription.take(count)
        await until(lambda: not client._protocol.requests.count)
        assert await rest_of(subscription) == list(range(count, 6))


@conversation
async def test_an_exception_keeps_the_last_batch_with_manual_acknowledgements(tmp_path):
    stored = edge_broker(tmp_path, output=STORED)
    async with stored as broker, connect(broker.url, manual_ack=True, **SESSION) as client:
        with contextlib.suppress(ValueError):
            async with await ended_subscription(client) as subscription:
                await (await subscription.take())[0].ack()
                raise ValueError("the handler has failed")
        assert await rest_of(await subscribe(client)) == [1, 2, 3, 4, 5]
