"""`stop` ends the loops after the current notification, and a backlog does not freeze the event loop."""

import asyncio
import contextlib
import inspect

import pytest

from cluster.errors import ConnectionLostError
from cluster.testing import LocalCluster
from tests.support.cluster.durable import durable, take
from tests.support.conversation import simulated
from tests.support.waiting import until
from tests.unit.client.blocking_support import blocking_program


async def next_run(local, count):
    async with durable(local) as client:
        assert client.held == {0: "n >= 0"}
        return [n for n, _ in await take(await client.subscribe("n >= 0"), count)]


@pytest.mark.parametrize("manual_ack", [False, True])
@pytest.mark.parametrize("form", ["loop", "block", "wide"])
@simulated
async def test_the_next_run_starts_after_the_current_notification(form, manual_ack, caplog):
    async with LocalCluster() as local:
        async with durable(local, manual_ack=manual_ack) as client, contextlib.AsyncExitStack() as blocks:
            opening, handled = client.subscribe("n >= 0"), []
            stream = await (opening if form == "loop" else blocks.enter_async_context(opening))
            if form == "wide":
                stream = await blocks.enter_async_context(client.notifications())
            await client.publish_many({"n": n} for n in range(20))
            async for one in stream:
                if one.attributes["n"] == 3:
                    client.stop()
                await client.publish({"handled": True})
                handled.append(one.attributes["n"])
                if manual_ack:
                    await one.ack()
        assert (handled, await stream.take()) == ([0, 1, 2, 3], [])
        assert await next_run(local, 16) == list(range(4, 20))
    assert caplog.messages == []


@simulated
async def test_a_handler_that_is_cancelled_after_the_stop_is_not_acknowledged():
    async def work():
        async for _ in stream:
            await asyncio.sleep(1)

    async with LocalCluster() as local:
        async with durable(local) as client, client.subscribe("n >= 0") as stream:
            await client.publish_many({"n": n} for n in range(3))
            working = asyncio.create_task(work())
            await asyncio.sleep(1.5)
            client.stop()
            working.cancel()
        assert await next_run(local, 1) == [1]


@pytest.mark.parametrize("in_block", [False, True])
def test_a_blocking_loop_leaves_what_it_has_fetched(in_block):
    with blocking_program() as program:
        with program.connect(durable=True) as client:
            stream = client.subscribe("n >= 0")
            program.run(program.publish(20))
            with stream if in_block else contextlib.nullcontext():
                for one in stream:
                    if one.attributes["n"] == 3:
                        client.stop()
                assert (one.attributes["n"], stream.pending, stream.take()) == (3, 16, [])
        assert program.run(next_run(program.local, 16)) == list(range(4, 20))


def test_close_still_unsubscribes_after_a_stop():
    with blocking_program() as program:
        with program.connect(durable=True) as client:
            stream = client.subscribe("n >= 0")
            client.stop()
            stream.close()
        with program.connect(durable=True) as client:
            assert client.held == {}


@simulated
async def test_waiting_loops_end_and_a_loss_is_logged(caplog):
    async def read(iterable):
        return len([one async for one in iterable])

    async with LocalCluster() as local, local.connect("lab") as client:
        unread = await client.subscribe("n >= 0")
        await client.publish_many({"n": n} for n in range(5))
        iterables = await client.subscribe("n < 0"), await client.advertise(station=1), client.sources()
        loops = asyncio.gather(*map(read, iterables))
        await asyncio.sleep(0.2)
        client.stop()
        assert (await loops)[0] == 0
    assert caplog.messages == [f"lab: {unread!r} is not durable, so the stop discards 5 unread notifications"]


@simulated
async def test_an_outage_does_not_hold_up_a_stop():
    async with LocalCluster() as local:
        client = await local.connect()
        stream = await client.subscribe()
    async with client, stream:
        await until(lambda: not client.connected)
        subscribing = asyncio.gather(client.subscribe(), client.subscribe(group="billing"))
        client.stop()
        assert await stream.take() == []
        with pytest.raises(ConnectionLostError, match="closed"):
            await client.publish({})
        assert [await one.take() for one in await subscribing] == [[], []]


@pytest.mark.parametrize("read", [anext, lambda stream: stream.take(1)])
@simulated
async def test_a_timeout_interrupts_a_backlog_and_loses_nothing(read):
    async with LocalCluster() as local, local.connect() as client, client.subscribe() as stream:
        await client.publish_many({"n": n} for n in range(100))
        await until(lambda: stream.pending == 100)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.095):
                while await read(stream):
                    asyncio.get_running_loop()._clock.now += 0.01  # the handler computes
        assert (await anext(stream)).attributes == {"n": 10}


@simulated
async def test_a_retry_with_retained_messages_resumes_its_subscription():
    async with LocalCluster() as local, durable(local) as client:
        await client.publish_many(({"n": n} for n in range(4)), valid_for=60)
        for first in range(3):
            with contextlib.suppress(LookupError):
                async with client.subscribe("n >= 0", initial="valid") as stream:
                    assert [n for n, _ in await take(stream, 2)] == [first, first + 1]
                    raise LookupError
            assert client.held == {0: "n >= 0"}


@simulated
async def test_subscribe_is_still_a_coroutine_function():
    async with LocalCluster() as local, local.connect() as client:
        assert inspect.iscoroutinefunction(client.subscribe)
        assert (await asyncio.create_task(client.subscribe("n > 1"))).filter == "n > 1"


@simulated
async def test_the_calls_that_open_a_stream_return_coroutines():
    async with LocalCluster() as local:
        async with durable(local) as client:
            await client.subscribe("n > 0")
        async with durable(local) as client:
            for call in client.take_up(0), client.subscribe("n > 1"), client.subscribe_many(["n > 2"]):
                assert inspect.iscoroutine(call)
                assert inspect.getcoroutinestate(call) == inspect.CORO_CREATED
                assert (await asyncio.ensure_future(call)).pending == 0
