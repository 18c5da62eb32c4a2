"""A key's older values, which were matched for a client's other filters, precede its retained message."""

import asyncio
import contextlib

import pytest

from cluster.config import Config, Layers
from cluster.connection_point.retained.searches import Searches
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Peer
from cluster.mqtt.packets import PublishPacket, SubscribePacket, TopicRequest
from cluster.testing import LocalCluster
from tests.support.cluster.faults import crash, machine_of, stalled_lane
from tests.support.conversation import simulated
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.site import PERSISTENT

HOME = Peer(CONNECTION_POINT, 0)
PHONE, FRIDGE = 1, 2
both_queues = pytest.mark.parametrize("durable", [False, True], ids=["in memory", "on disk"])


def subscribe(*topics):
    return SubscribePacket(1, tuple(TopicRequest(topic, 0) for topic in topics))


@both_queues
@pytest.mark.parametrize("topics", [["fridge/1"], ["fridge/1?value < 8"], ["door/1", "fridge/#", "lamp/1"]], ids=str)
def test_an_mqtt_client_ends_on_the_newest_value(durable, topics):
    for steps in range(14):
        fleet = Fleet(2, **(PERSISTENT if durable else {}))
        fleet.send({PHONE: subscribe("fridge/1?value > 8")})
        fleet.wait(100)
        for value in (9, 10, 5):
            fleet.send({FRIDGE: PublishPacket("fridge/1", b"%d" % value, 1, True, packet_id=value)})
        for _ in range(steps):
            fleet.step()
        fleet.send({PHONE: subscribe(*topics)})
        fleet.wait(200)
        assert [int(one.payload) for one in fleet.got(PHONE)] == [9, 10, 5], steps


@contextlib.asynccontextmanager
async def kitchen(durable, **options):
    """Yield a cluster, a subscriber to `n > 8` with the stream of all its notifications, and a publisher."""
    async with (
        LocalCluster(config=Config(layers=Layers(connection_points=2))) as cluster,
        cluster.connect("wall", durable=durable, **options) as wall,
        cluster.connect("fridge", connection_point=1) as fridge,
    ):
        stream = wall.notifications()
        await wall.subscribe("n > 8")
        yield cluster, wall, stream, fridge


def late_deliveries(cluster):
    """Hold the notifications, which the confirmation of a subscription then overtakes."""
    return stalled_lane(cluster, Peer(EXIT_POINT, 0), HOME)


@contextlib.contextmanager
def late_search(cluster):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Searches, "ask_more", lambda *_: False)
        yield
    machine_of(cluster, HOME).parts.retained.searches.restart()
    cluster._schedule()


async def publish_soon(client, *values, key="fridge"):
    """Return once these retained values are matched, without waiting for their acknowledgements."""
    publishing = [asyncio.ensure_future(client.publish({"n": n}, valid_for=600, key=key)) for n in values]
    await asyncio.sleep(0.1)
    return asyncio.gather(*publishing)


async def read(stream):
    """Return the values that arrive until none has come for five seconds."""
    got = []
    with contextlib.suppress(TimeoutError):
        while True:
            got.append((await asyncio.wait_for(anext(stream), 5)).attributes["n"])
    return got


@both_queues
@pytest.mark.parametrize("window", [1, 1000])
@simulated
async def test_a_program_ends_on_the_newest_value(durable, window):
    async with kitchen(durable, receive_window=window) as (cluster, wall, stream, fridge):
        with late_deliveries(cluster):
            published = await publish_soon(fridge, 9, 10, 5)
            await wall.subscribe("n > 0", initial="valid")
        assert await read(stream) == [9, 10, 5]
        await published


@both_queues
@simulated
async def test_a_programs_backlog_precedes_the_retained_message(durable):
    async with kitchen(durable, receive_window=1) as (_, wall, stream, fridge):
        await (await publish_soon(fridge, 9, 10, 11, 5))
        await wall.subscribe("n > 0", initial="valid")
        assert await read(stream) == [9, 10, 11, 5]


@both_queues
@simulated
async def test_a_change_of_context_ends_on_the_newest_value(durable):
    async with kitchen(durable) as (cluster, wall, stream, fridge):
        await wall.set_context(limit=8)
        await wall.subscribe("n > $limit", initial="valid")
        with late_deliveries(cluster):
            published = await publish_soon(fridge, 9, 10, 5)
            await wall.set_context(limit=0)
        assert await read(stream) == [9, 10, 5]
        await published


@both_queues
@simulated
async def test_the_order_holds_while_another_subscription_gets_its_retained_messages(durable):
    async with kitchen(durable) as (cluster, wall, stream, fridge):
        await (await publish_soon(fridge, 100, key="oven"))
        assert await read(stream) == [100]
        with late_search(cluster):
            await wall.subscribe("n >= 10", initial="valid")
            with late_deliveries(cluster):
                published = await publish_soon(fridge, 9, 10, 5)
                await wall.subscribe("n < 8", initial="valid")
        assert await read(stream) == [100, 9, 10, 5]
        await published


@both_queues
@simulated
async def test_a_newer_value_for_another_filter_follows_the_retained_message(durable):
    async with kitchen(durable) as (cluster, wall, stream, fridge), cluster.connect("oven") as oven:
        await (await publish_soon(fridge, 5))
        with stalled_lane(cluster, Peer(CONNECTION_POINT, 1), HOME):  # which carries the result of the search
            await wall.subscribe("n < 8", initial="valid")
            await asyncio.sleep(0.1)
            published = [await publish_soon(fridge, 9), await publish_soon(oven, 100, key="oven")]
        assert await read(stream) == [5, 9, 100]
        await asyncio.gather(*published)


@simulated
async def test_values_that_have_passed_retained_messages_are_stored_once():
    async with kitchen(durable=True) as (cluster, wall, stream, fridge):
        with late_search(cluster), late_deliveries(cluster):
            published = await publish_soon(fridge, 9, 10, 5)
            await wall.subscribe("n > 0", initial="valid")
        await published
        await asyncio.sleep(1)
        crash(cluster, HOME)
        assert await read(stream) == [9, 10, 5]
        assert not any(one.queue.unsettled for one in machine_of(cluster, HOME).parts.table.sessions.values())
