"""Leaving a stream's `with` block, also by an exception, keeps a durable subscription and its queue."""

import asyncio
import contextlib
import random

import pytest

from cluster.client import subscriber
from cluster.client.core import unread
from cluster.errors import ConfigError
from cluster.testing import LocalCluster
from tests.support.cluster.durable import durable, take
from tests.support.cluster.faults import cut
from tests.support.cluster.invariants import check_positions
from tests.support.conversation import simulated
from tests.support.waiting import until
from tests.unit.client.blocking_support import blocking_program


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(unread, "LONG_LOOKS", 10)
    monkeypatch.setattr(subscriber, "HELD_S", 0.5)


async def publish(local, count, name="n"):
    async with local.connect() as publisher:
        await publisher.publish_many({name: n} for n in range(count))


async def fail(stream, count, error=LookupError):
    """Read `count` notifications inside the stream's block, raise, and return their numbers."""
    with contextlib.suppress(error):
        async with stream:
            got = await numbers(stream, count)
            raise error
    return got


async def numbers(stream, count):
    return [n for n, _ in await take(stream, count)]


@pytest.mark.parametrize("error", [LookupError, asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit])
@simulated
async def test_the_next_run_starts_with_the_notification_that_failed(error, caplog):
    async with LocalCluster() as local:
        with contextlib.suppress(error):
            async with durable(local) as client, await client.subscribe("n >= 0") as stream:
                await publish(local, 100)
                await take(stream, 4)
                raise error
        async with durable(local) as client:
            assert client.held == {0: "n >= 0"}
            assert await numbers(await client.subscribe("n >= 0"), 97) == list(range(3, 100))
    assert caplog.messages == []


@pytest.mark.parametrize("wide", [False, True])
@pytest.mark.parametrize("same_run", [False, True])
def test_a_blocking_stream_keeps_what_it_has_fetched(wide, same_run):
    def open_stream(client):
        subscription = client.subscribe("n >= 0")
        return client.notifications() if wide else subscription

    with blocking_program() as program:
        client = program.connect(durable=True)
        with contextlib.suppress(KeyboardInterrupt), open_stream(client) as stream:
            program.run(program.publish(100))
            assert [stream.get().attributes["n"] for _ in range(4)] == [0, 1, 2, 3]
            raise KeyboardInterrupt
        if not same_run:
            client.close()
            client = program.connect(durable=True)
        with client:
            stream = client.notifications() if wide else open_stream(client)
            assert [stream.get(timeout_s=1).attributes["n"] for _ in range(97)] == list(range(3, 100))


@pytest.mark.parametrize("kind", ["one", "passive", "group", "wide"])
@pytest.mark.parametrize("manual_ack", [False, True])
@simulated
async def test_the_same_client_resumes_with_what_is_unacknowledged(kind, manual_ack):
    async def open_stream():
        if kind == "group":
            return await client.subscribe_many(["n >= 0", "n > 1"])
        return client.notifications() if kind == "wide" else await client.subscribe("n >= 0", wakes=kind == "one")

    async with LocalCluster() as local, durable(local, manual_ack=manual_ack, receive_window=4) as client:
        if kind == "wide":
            await client.subscribe("n >= 0")
        stream = await open_stream()
        await publish(local, 20)
        await (await anext(stream)).ack()
        assert await fail(stream, 3) == [1, 2, 3]
        assert [one async for one in stream] == []
        await stream.close()
        stream = await open_stream()
        for n in range(1 if manual_ack else 3, 20):
            one = await anext(stream)
            assert (one.attributes["n"], one.redelivered) == (n, n <= 3)
            await one.ack()
        assert client.held == {}


@pytest.mark.parametrize("manual_ack", [False, True])
@simulated
async def test_other_streams_continue_and_the_queue_survives(manual_ack):
    async with LocalCluster() as local, durable(local, receive_window=4, held="close", manual_ack=manual_ack) as client:
        other = await client.subscribe("m >= 0")
        for _ in range(2):  # the second time, the held subscriptions have been set aside before
            stream = await client.subscribe("n >= 0")
            await publish(local, 10)
            await publish(local, 10, "m")
            with contextlib.suppress(LookupError):
                async with stream:
                    await stream.take(4)
                    await asyncio.sleep(0.3)
                    raise LookupError
            for _ in range(10):
                await (await anext(other)).ack()
        await asyncio.sleep(1)
        stream = await client.subscribe("n >= 0")
        for n in [*range(10), *range(10)]:
            one = await anext(stream)
            assert one.attributes["n"] == n
            await one.ack()


@simulated
async def test_a_notification_that_always_fails_becomes_a_dead_letter():
    async with LocalCluster() as local, durable(local, max_deliver=3) as client:
        stream = await client.subscribe("n >= 0")
        await publish(local, 2)
        for _ in range(3):
            assert await fail(stream, 1) == [0]
            stream = await client.subscribe("n >= 0")
        assert await numbers(stream, 1) == [1]
        await until(lambda: client.dropped == {"max_deliver": 1})


@pytest.mark.full(after=6)
@pytest.mark.parametrize("seed", range(40))
@simulated
async def test_workers_that_fail_at_random_lose_nothing(seed):
    """Two workers of one client fail around pauses, returns to the broker and reconnects."""
    rng = random.Random(seed)
    manual_ack = seed % 2 == 1
    first = 30 if manual_ack else 10  # `ack` would settle a shared notification for both workers

    async def work(stream, missing):
        while True:
            with contextlib.suppress(LookupError):
                async with stream:
                    async for one in stream:
                        if rng.random() < 0.1:
                            await disturb(stream)
                            raise LookupError
                        missing.discard(one.attributes["n"])
                        if manual_ack:
                            await one.ack()
            await asyncio.sleep(rng.choice([0, 0, 0.7, 1.3]))
            stream = await client.subscribe(stream.filter)

    async def disturb(stream):
        await asyncio.sleep(rng.choice([0, 0, 1.3]))
        if rng.random() < 0.3 and client.connected and not stream._inbox.aside:
            client._protocol._send_set_aside([stream._inbox])  # the reply is still due when the worker fails
        if rng.random() < 0.2 and client.connected:
            cut(local, client)

    async with LocalCluster() as local, durable(local, receive_window=4, manual_ack=manual_ack) as client:
        streams = [await client.subscribe(text) for text in ("n < 30", f"n >= {first}")]
        wanted = [set(range(30)), set(range(first, 40))]
        await publish(local, 40)
        workers = [asyncio.create_task(work(*each)) for each in zip(streams, wanted, strict=True)]
        while any(wanted) and not any(worker.done() for worker in workers):
            await asyncio.sleep(0.1)
        check_positions(client._protocol.delivery.positions)
        for worker in workers:
            worker.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await worker
        assert not any(wanted)


@pytest.mark.parametrize("opening", ["subscribe", "subscribe_many", "take_up"])
@simulated
async def test_a_break_keeps_the_queue(opening, caplog):
    async with LocalCluster() as local:
        async with durable(local) as client:
            await client.subscribe("n >= 0")
        await publish(local, 100)
        argument = {"subscribe": "n >= 0", "subscribe_many": ["n >= 0"], "take_up": 0}[opening]
        async with durable(local) as client, getattr(client, opening)(argument) as stream:
            async for one in stream:
                if one.attributes["n"] == 9:
                    break
        async with durable(local) as client:
            assert client.held == {0: "n >= 0"}
            assert await numbers(await client.subscribe("n >= 0"), 91) == list(range(9, 100))
    assert caplog.messages == []


@pytest.mark.parametrize("closes", ["never", "in the block", "after the block"])
def test_only_an_explicit_close_deletes_a_blocking_clients_queue(closes):
    with blocking_program() as program:
        with program.connect(durable=True) as client:
            with client.subscribe("n >= 0") as stream:
                program.run(program.publish(100))
                assert [stream.get().attributes["n"] for _ in range(10)] == list(range(10))
                if closes == "in the block":
                    stream.close()
            if closes == "after the block":
                stream.close()
        with program.connect(durable=True) as client:
            assert client.held == ({0: "n >= 0"} if closes == "never" else {})
            if client.held:
                stream = client.subscribe("n >= 0")
                assert [stream.get(timeout_s=1).attributes["n"] for _ in range(91)] == list(range(9, 100))


@simulated
async def test_a_late_close_spares_a_subscription_that_was_resumed_meanwhile():
    async with LocalCluster() as local, durable(local) as client:
        async with client.subscribe("n >= 0") as first:
            await publish(local, 3)
        async with client.subscribe("n >= 0"):
            await first.close()
        await first.close()
        assert await numbers(await client.subscribe("n >= 0"), 3) == [0, 1, 2]


def test_closing_a_blocking_client_ends_its_durable_loop():
    with blocking_program() as program:
        got = []
        with program.connect(durable=True) as client:
            stream = client.subscribe("n >= 0")
            program.run(program.publish(400))
            for one in stream:
                got.append(one.attributes["n"])
                if len(got) == 10:
                    client.close()  # as a signal handler does, in the loop's own thread
        assert got == list(range(10))
        with program.connect(durable=True) as client:
            assert client.subscribe("n >= 0").get(timeout_s=1).attributes["n"] == 9


@pytest.mark.parametrize("options", [{}, {"group": "g", "per": "k", "partitions": 1}], ids=["session", "group"])
@simulated
async def test_closing_a_client_ends_its_durable_loop(options):
    async with LocalCluster() as local, durable(local) as client:
        stream = await client.subscribe("n >= 0", **options)
        await publish(local, 200)
        assert await numbers(stream, 10) == list(range(10))
        await client.close()
        assert [one async for one in stream] == []


@simulated
async def test_without_keep_the_block_unsubscribes_and_warns_of_unread_notifications(caplog):
    async with LocalCluster() as local:
        async with (
            durable(local) as client,
            await client.subscribe("n < 0", keep=False),
            await client.subscribe("n >= 0", keep=False) as stream,
        ):
            await publish(local, 100)
            await take(stream, 4)
        async with durable(local) as client:
            assert client.held == {}
    (warning,) = caplog.messages
    assert "lab: closing Subscription(id=1, filter='n >= 0', policy='block') discards 96 unread" in warning


@pytest.mark.parametrize("opening", ["subscribe", "subscribe_many", "take_up"])
@pytest.mark.parametrize("ending", ["block", "close"])
@simulated
async def test_with_keep_an_orderly_close_keeps_the_queue_and_acknowledges_nothing(opening, ending, caplog):
    async with LocalCluster() as local:
        async with durable(local) as client:
            await client.subscribe("n >= 0")
        await publish(local, 100)
        async with durable(local, held="close") as client:
            argument = {"subscribe": "n >= 0", "subscribe_many": ["n >= 0"], "take_up": 0}[opening]
            stream = await getattr(client, opening)(argument, keep=True)
            await take(stream, 4)
            await (stream.__aexit__(None, None, None) if ending == "block" else stream.close())
            assert [one async for one in stream] == []
            await asyncio.sleep(1)
            assert client.held == {0: "n >= 0"}
        async with durable(local) as client:
            assert await numbers(await client.subscribe("n >= 0"), 97) == list(range(3, 100))
        async with local.connect() as client:
            with pytest.raises(ConfigError, match="keep is for durable"):
                await client.subscribe("n >= 0", keep=True)
    assert caplog.messages == []


@simulated
async def test_an_exception_still_unsubscribes_in_an_ordinary_session(caplog):
    async with LocalCluster() as local, local.connect() as client:
        stream = await client.subscribe("n >= 0")
        await publish(local, 10)
        await fail(stream, 1)
        assert (client.held, client._protocol.requests.open_count, caplog.messages) == ({}, 0, [])


@pytest.mark.parametrize("held", ["keep", "close"])
@simulated
async def test_each_interrupted_subscription_that_is_not_resumed_is_logged(held, caplog):
    async with LocalCluster() as local, durable(local, held=held) as client:
        await client.subscribe("m >= 0")
        for text in ["n > 0", "n > 1", *10 * ["n > 2"]]:  # the later failures must not postpone the warnings
            await fail(await client.subscribe(text), 0)
            await asyncio.sleep(0.2)
        assert len(client.held) == 3
    assert [message.partition(" after")[0] for message in caplog.messages] == [
        "lab: nobody has resumed subscription 1 (n > 0)",
        "lab: nobody has resumed subscription 2 (n > 1)",
    ]
