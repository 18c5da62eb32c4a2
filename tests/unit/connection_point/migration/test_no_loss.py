"""A subscriber that moves gets each publication once, whatever it was doing and whatever is retransmitted."""

import asyncio
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from cluster.client import latest_per_key
from cluster.client.core.delivery import Delivery
from cluster.messages import COORDINATOR_PEER, EXIT_POINT, Peer, Publications
from cluster.testing import LocalCluster
from tests.support.cluster.durable import LEAVER, OTHER, QUICK, durable, publish
from tests.support.cluster.faults import crash, crash_slice, stalled_lane
from tests.support.conversation import simulated
from tests.unit.connection_point.durable.rules_support import TWO
from tests.unit.connection_point.migration.moves_support import read, send

EXIT = Peer(EXIT_POINT, 0)


@pytest.mark.parametrize(
    ("window", "count", "text"),
    [(8, 9, ""), (4096, 5000, ""), (4096, 60, "x" * 30_000)],
    ids=["small", "default", "bytes"],
)
@simulated
async def test_a_subscriber_with_a_full_window_keeps_its_backlog(window, count, text):
    async with (
        LocalCluster(config=TWO) as local,
        local.connect("p") as publisher,
        local.connect("lab", connection_point=1, receive_window=window, **QUICK) as client,
    ):
        stream = await client.subscribe("exists n")
        await publisher.publish_many({"n": n, "text": text} for n in range(count))
        await local.admin.scale(connection_points=1)
        assert await read(stream) == list(range(count))


@simulated
async def test_a_subscriber_that_is_receiving_retained_messages_gets_a_new_one_once():
    async with (
        LocalCluster(config=TWO) as local,
        local.connect("p") as publisher,
        local.connect("lab", connection_point=1, receive_window=2, **QUICK) as client,
    ):
        for n in range(5):
            await publisher.publish({"n": n}, valid_for=600)
        stream = await client.subscribe("exists n", initial="valid")
        await publisher.publish({"n": 5}, valid_for=600)
        await local.admin.scale(connection_points=1)
        assert await read(stream) == list(range(6))


@contextmanager
def late_retransmissions(local):
    held, put = [], local._assembly._put
    local._assembly._put = lambda *sent: held.append(sent) if type(sent[2]) is Publications else put(*sent)
    yield
    local._assembly._put = put
    for sent in held:
        put(*sent)
    local._schedule()


KINDS = pytest.mark.parametrize("options", [{"durable": True}, {}, {"reconnect": "migrate"}], ids=str)
RULES = pytest.mark.parametrize("rule", ["", " then only n > 0"])


@KINDS
@RULES
@pytest.mark.parametrize("queue", [8192, 1], ids=["the broker buffers", "the SDK buffers"])
@simulated
async def test_a_gap_at_the_receiver_is_filled_by_the_retransmission(options, rule, queue, caplog):
    async with (
        LocalCluster(config=replace(TWO, flow=replace(TWO.flow, queue_messages=queue))) as local,
        local.connect("p") as publisher,
        local.connect("lab", connection_point=1, **QUICK, **options) as client,
    ):
        stream = await client.subscribe("exists n" + rule)
        with stalled_lane(local, EXIT, LEAVER, is_lost=True):
            await send(publisher, 1)
            await local.admin.scale(connection_points=1, wait=False)
            await asyncio.sleep(0.2)
            await send(publisher, 2)  # only this one reaches the receiver
        with late_retransmissions(local):
            crash_slice(local, EXIT)
            await asyncio.sleep(5)
            await local.admin.scale(connection_points=1)
        await publish(publisher, 3)
        assert await read(stream) == [1, 2, 3]
        assert not [one for one in caplog.messages if "missed" in one]


@KINDS
@RULES
@simulated
async def test_a_publication_that_the_receiver_had_for_another_client_is_no_duplicate(options, rule):
    async with (
        LocalCluster(config=TWO) as local,
        local.connect("p") as publisher,
        local.connect("neighbour", connection_point=OTHER.slot) as neighbour,
        local.connect("lab", connection_point=LEAVER.slot, **QUICK, **options) as client,
    ):
        witness, stream = await neighbour.subscribe("exists n"), await client.subscribe("exists n" + rule)
        with stalled_lane(local, EXIT, LEAVER, is_lost=True):
            await send(publisher, 1)
            await send(publisher, 2)
        with late_retransmissions(local):
            crash_slice(local, EXIT)
            await asyncio.sleep(5)
            await local.admin.scale(connection_points=1)
            await asyncio.sleep(5)
        await publish(publisher, 3)
        assert await read(stream) == await read(witness) == [1, 2, 3]


@pytest.mark.parametrize("interruption", ["move", "crash"])
@simulated
async def test_a_report_of_drops_that_is_lost_with_the_connection_is_counted_later(interruption, monkeypatch):
    config = replace(TWO, durable=replace(TWO.durable, queue_messages=3))
    async with (
        LocalCluster(config=config) as local,
        local.connect("p") as publisher,
        durable(local, connection_point=LEAVER.slot, receive_window=1) as client,
    ):
        stream = await client.subscribe("exists n", policy="drop_oldest")
        with monkeypatch.context() as patch:
            patch.setattr(Delivery, "drop", lambda *_: None)
            await publish(publisher, *range(10))
            await asyncio.sleep(1)
        await local.admin.scale(connection_points=1) if interruption == "move" else crash(local, LEAVER)
        await asyncio.sleep(5)
        assert (len(await read(stream)), client.dropped) == (3, {"quota": 7})


@pytest.mark.parametrize("policy", [latest_per_key("key"), "drop_newest", "disconnect", "block"], ids=str)
@pytest.mark.parametrize("count", [10, 300])
@simulated
async def test_the_policy_does_not_apply_to_what_the_old_session_delivers(policy, count):
    async with (
        LocalCluster(config=replace(TWO, flow=replace(TWO.flow, queue_messages=100))) as local,
        local.connect("p") as publisher,
        local.connect("lab", connection_point=LEAVER.slot, **QUICK) as client,
    ):
        reading = asyncio.create_task(read(await client.subscribe("exists n", policy=policy)))
        with stalled_lane(local, LEAVER, COORDINATOR_PEER):  # the client has two sessions meanwhile
            await local.admin.scale(connection_points=1, wait=False)
            await asyncio.sleep(0.2)
            for n in range(count):
                await publisher.publish({"n": n, "key": 0})
        await local.admin.scale(connection_points=1)
        assert (await reading, client.dropped) == (list(range(count)), {})
