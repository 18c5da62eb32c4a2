"""Tests the SDK's documented guarantees under network faults, with real state machines and continuous traffic.

A publisher recovers automatically, and every acknowledged publication is delivered once and in order. A non-durable
subscriber receives notifications once and in order, and misses none while connected. After a reconnect, its
subscriptions are restored before any of its own publications are sent.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable

import pytest

from cluster.client import Client
from cluster.config import Config, Timing
from cluster.errors import ConnectionLostError
from cluster.testing import LocalCluster
from cluster.wire import frames
from cluster.wire.codec import decode_client_frame
from tests.faults.link_support import CUTTING, LASTING, LAYERS, PATIENT, doubles, reading, way_to
from tests.support.conversation import conversation
from tests.support.fault_proxy import FaultProxy
from tests.support.waiting import until

NERVOUS = Config(layers=LAYERS, timing=Timing(client_heartbeat_ms=50))
"""A configuration with a short heartbeat, which detects half-open connections quickly."""
QUICK = {"backoff_s": (0.002, 0.01), "connect_timeout_s": 30.0}
BURST = 20
ROUNDS = 12
"""The number of faults injected per test."""


def config_for(name: str) -> Config:
    """Return the configuration for a fault. A short heartbeat would also drop connections that are merely slow."""
    return NERVOUS if name == "half-open" else PATIENT


def through(proxy: FaultProxy, client_id: str) -> Client:
    """Return a client that connects only through the proxy."""

    async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
        transport, _ = await asyncio.get_running_loop().create_connection(factory, "127.0.0.1", proxy.port)
        return transport

    return Client([connector], client_id=client_id, rng=random.Random(client_id), **QUICK)  # type: ignore[arg-type]


# A publisher -----------------------------------------------------------------------------------------------------


@pytest.mark.full(after=1)
@pytest.mark.parametrize("name", [*LASTING, *CUTTING])
@pytest.mark.parametrize("places", [(0,), (0, 1)], ids=["same", "changing"])
def test_what_is_acknowledged_through_a_bad_link_is_delivered_once_and_in_order(
    name: str, places: tuple[int, ...]
) -> None:
    act = LASTING.get(name) or CUTTING[name]

    @conversation
    async def story() -> None:
        rng = random.Random(f"{name} {places}")
        got: list[int] = []
        acknowledged: list[int] = []
        done = False
        async with LocalCluster(config=config_for(name)) as local, FaultProxy(way_to(local, *places), rng=rng) as proxy:
            # With the short heartbeat, a pause of this process disconnects the subscriber too.
            subscriber = await local.connect("subscriber", connection_point=1, durable=name == "half-open")
            publisher = await through(proxy, "publisher")
            stream = await subscriber.subscribe("n >= 0")

            async def publish() -> None:
                while not done:
                    first = len(acknowledged)
                    await publisher.publish_many({"n": number} for number in range(first, first + BURST))
                    acknowledged.extend(range(first, first + BURST))
                    await asyncio.sleep(0)

            async with reading(stream, got):
                publishing = asyncio.create_task(publish())
                for number in range(ROUNDS):
                    before = publisher.reconnections
                    await act(proxy, rng)
                    if name in CUTTING:
                        await until(lambda before=before: publisher.reconnections > before)  # type: ignore[misc]
                    else:
                        mark = len(acknowledged)
                        await until(lambda mark=mark: len(acknowledged) > mark)  # type: ignore[misc]
                    if number % 3 == 2:
                        proxy.heal()
                proxy.heal()
                done = True
                await publishing
                await until(lambda: len(got) >= len(acknowledged))
            assert got == acknowledged, "lost, doubled or out of order"
            assert publisher.unacknowledged == 0
            assert name != "late doubles" or places == (0,) or doubles(local) > 0, "nothing came twice"
            if name in CUTTING:
                assert publisher.reconnections >= ROUNDS
            else:
                assert publisher.reconnections == 0
            await publisher.close()
            await subscriber.close()

    story()


@conversation
async def test_frames_that_come_again_after_a_reconnect_are_dropped() -> None:
    async with LocalCluster(config=PATIENT) as local, FaultProxy(way_to(local, 0, 1)) as proxy:
        subscriber = await local.connect("subscriber")
        publisher = await through(proxy, "publisher")
        stream = await subscriber.subscribe("n >= 0")
        got: list[int] = []
        async with reading(stream, got):
            for begin in range(0, 200, 20):
                await publisher.publish_many({"n": number} for number in range(begin, begin + 20))
                before = publisher.reconnections
                count = proxy.replay(3, only=lambda body: isinstance(decode_client_frame(body), frames.Publish))
                assert count > 0, "there was nothing to say again"
                proxy.reset()
                await until(lambda before=before: publisher.reconnections > before)  # type: ignore[misc]
            await publisher.publish({"n": 200})
            await until(lambda: len(got) >= 201)
        assert got == list(range(201))
        assert doubles(local) >= 10, "none of the frames arrived again"
        await publisher.close()
        await subscriber.close()


@conversation
async def test_a_client_that_may_not_reconnect_ends_and_reports_why() -> None:
    async with LocalCluster(config=NERVOUS) as local, FaultProxy(way_to(local, 0)) as proxy:

        async def connector(factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
            transport, _ = await asyncio.get_running_loop().create_connection(factory, "127.0.0.1", proxy.port)
            return transport

        client = await Client([connector], client_id="once", reconnect=False)
        await client.publish({"n": 1})
        proxy.go_silent()
        with pytest.raises(ConnectionLostError, match=r"nothing was heard of the broker for 0\.15 s"):
            await client.publish({"n": 2})
        assert client.closed
        await client.close()


# A subscriber ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", LASTING)
def test_a_slow_or_sliced_link_loses_a_subscriber_nothing(name: str) -> None:
    @conversation
    async def story() -> None:
        rng = random.Random(name)
        async with LocalCluster(config=config_for(name)) as local, FaultProxy(way_to(local, 0), rng=rng) as proxy:
            subscriber = await through(proxy, "subscriber")
            publisher = await local.connect("publisher", connection_point=1)
            stream = await subscriber.subscribe("n >= 0")
            got: list[int] = []
            async with reading(stream, got):
                for begin in range(0, ROUNDS * BURST, BURST):
                    await LASTING[name](proxy, rng)
                    await publisher.publish_many({"n": number} for number in range(begin, begin + BURST))
                proxy.heal()
                await until(lambda: len(got) >= ROUNDS * BURST)
            assert got == list(range(ROUNDS * BURST))
            assert subscriber.reconnections == 0
            await publisher.close()
            await subscriber.close()

    story()


@pytest.mark.slow(after=2)
@pytest.mark.full
@pytest.mark.parametrize("name", [name for name in CUTTING if name != "late doubles"])
def test_a_subscriber_that_reconnects_misses_nothing_from_its_own_next_publication_on(name: str) -> None:
    @conversation
    async def story() -> None:
        rng = random.Random(name)
        async with LocalCluster(config=config_for(name)) as local, FaultProxy(way_to(local, 0, 1), rng=rng) as proxy:
            subscriber = await through(proxy, "subscriber")
            publisher = await local.connect("publisher", connection_point=1)
            stream = await subscriber.subscribe("n >= 0 or probe > 0")
            probes = await subscriber.subscribe("probe > 0")
            wanted = await subscriber.subscribe("n < 0")
            await wanted.update("n >= 0 and n < 100000")
            ids = {stream.id, wanted.id}
            got: list[int] = []
            next_number = 0
            required: list[int] = []
            done = False

            async def publish() -> None:
                nonlocal next_number
                while not done:
                    await publisher.publish({"n": next_number})
                    next_number += 1
                    await asyncio.sleep(0)

            async def read() -> None:
                async for notification in wanted:
                    assert set(notification.subscription_ids) == ids
                    got.append(int(notification.attributes["n"] or 0))

            reader, publishing = asyncio.create_task(read()), asyncio.create_task(publish())
            drained = asyncio.create_task(drain(stream))
            for number in range(1, ROUNDS + 1):
                before = subscriber.reconnections
                await CUTTING[name](proxy, rng)
                await until(lambda before=before: subscriber.reconnections > before)  # type: ignore[misc]
                proxy.heal()
                await until(lambda: subscriber.connected)
                at = subscriber.reconnections
                await subscriber.publish({"probe": number})
                first = next_number + 1  # the previous one may have been in flight
                last = first + BURST

                def over(last: int = last, at: int = at) -> bool:
                    return bool(got and got[-1] > last) or subscriber.reconnections > at

                await until(over)
                if subscriber.reconnections == at:  # otherwise it was disconnected again
                    required += range(first, last)
            done = True
            await publishing
            await publisher.publish({"n": next_number})
            await until(lambda: got[-1:] == [next_number])
            assert got == sorted(set(got)), "doubled, or out of order"
            assert set(required) <= set(got), f"missing: {sorted(set(required) - set(got))}"
            assert len(required) >= BURST * 3, "the connections did not last"
            assert (stream.closed, probes.closed, wanted.filter) == (False, False, "n >= 0 and n < 100000")
            for task in (reader, drained):
                task.cancel()
            await publisher.close()
            await subscriber.close()

    story()


async def drain(stream: AsyncIterator[object]) -> None:
    async for _ in stream:
        pass
