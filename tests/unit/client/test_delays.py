"""The delay of a refused notification outlasts the client's connection, its run and its connection point."""

import asyncio

import msgspec
import pytest

from cluster.client.core import protocol
from cluster.messages import CONNECTION_POINT, Peer
from cluster.testing import LocalCluster
from cluster.wire.codec import encode_frame
from cluster.wire.frames import Settle
from tests.support.cluster.durable import HOME, durable
from tests.support.cluster.faults import crash, cut, machine_of
from tests.support.conversation import simulated
from tests.unit.client.groups_support import GROUP, drain, join, links_of, numbers, publish

DELAY_S = 40


async def open_stream(local, kind="session", **options):
    client = await durable(local, **options)
    return client, await client.subscribe("n >= 0", **(GROUP if kind == "group" else {"keep": True}))


def now_s():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("upheaval", ["nothing", "crash", "move"])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("kind", ["group", "session"])
@simulated
async def test_a_delay_continues_on_the_next_connection(kind, restarts, upheaval):
    async with LocalCluster(connection_points=2) as local:
        client, stream = await open_stream(local, kind, connection_point=1, max_deliver=3)
        await publish(local, [0])
        await (await anext(stream)).refuse(DELAY_S)
        due_s = now_s() + DELAY_S
        await asyncio.sleep(5)
        if restarts:
            await client.close()
        if upheaval == "crash":
            crash(local, HOME)
            await asyncio.sleep(2)
            crash(local, Peer(CONNECTION_POINT, 1))
        elif upheaval == "move":
            await local.admin.scale(connection_points=1)
        for number in (20, 40, 60):  # with the key of the refused one
            await asyncio.sleep(3)
            if restarts:
                await client.close()
                client, stream = await open_stream(local, kind, max_deliver=3)
            else:
                for link in links_of(client, stream) if kind == "group" else [client._channel.link]:
                    link._transport.abort()
            await publish(local, [number])
            assert numbers(await drain(stream, 3)) == [number]
        again = await anext(stream)
        assert (numbers([again]), again.redelivered) == ([0], True)
        assert due_s <= now_s() < due_s + 1
        assert not await drain(stream, 3)
        assert not client.dropped


@simulated
async def test_a_delay_continues_at_another_member(caplog):
    async with LocalCluster() as local:
        _, first = await join(local)
        await publish(local, range(20))
        for _ in range(20):
            await (await anext(first)).refuse(DELAY_S)
        _, second = await join(local)
        assert not await drain(second, 10)
        await first.close()
        assert not await drain(second, 20)
        assert numbers(await drain(second, 15)) == list(range(20))
        assert caplog.messages == []


@pytest.mark.parametrize("waits_s", [0, 2 * DELAY_S], ids=["delayed", "due"])
@simulated
async def test_a_cumulative_acknowledgement_spares_what_an_earlier_run_has_refused(waits_s):
    async with LocalCluster() as local:
        client, stream = await open_stream(local, manual_ack=True)
        await publish(local, [0, 1])
        await (await anext(stream)).refuse(DELAY_S)
        await client.close()
        client, stream = await open_stream(local, manual_ack=True)
        later = await anext(stream)
        assert numbers([later]) == [1]
        await asyncio.sleep(waits_s)
        await later.ack(upto=True)
        await client.close()
        client, stream = await open_stream(local, manual_ack=True)
        assert numbers(await drain(stream, DELAY_S + 1)) == [0]


@pytest.mark.parametrize("kind", ["group", "session"])
@simulated
async def test_a_restart_ends_a_backoff_unless_a_delay_was_requested(kind):
    async with LocalCluster() as local:
        client, stream = await open_stream(local, kind, manual_ack=True)
        await publish(local, [0, 20])
        for attempt in range(10):  # the last backoff is 25.6 s
            for one in (await anext(stream), await anext(stream)):
                await one.refuse(DELAY_S if attempt == 9 and numbers([one]) == [0] else 0)
        await asyncio.sleep(1)
        await client.close()
        _, stream = await open_stream(local, kind)
        assert numbers(await drain(stream, 5)) == [20]
        assert not await drain(stream, DELAY_S)
        assert numbers(await drain(stream, 25)) == [0]


@pytest.mark.parametrize("kind", ["group", "session"])
@simulated
async def test_a_refusal_that_is_lost_with_its_connection_is_repeated(kind):
    async with LocalCluster() as local:
        client, stream = await open_stream(local, kind)
        await publish(local, [0])
        one = await anext(stream)
        for link in links_of(client, stream) if kind == "group" else [client._channel.link]:
            link._transport.abort()
        await one.refuse(DELAY_S)
        assert not await drain(stream, 10)
        await client.close()
        _, stream = await open_stream(local, kind)
        assert not await drain(stream, DELAY_S - 11)
        assert numbers(await drain(stream, 2)) == [0]


@pytest.mark.parametrize(("free_slot", "others"), [(False, []), (True, [12, 13])])
@simulated
async def test_the_next_run_has_the_same_slots_and_a_crash_flags_what_it_has_received(free_slot, others):
    async with LocalCluster() as local:
        count = 12 if free_slot else 2
        client, stream = await open_stream(local, manual_ack=True, receive_window=2)
        await publish(local, range(count))
        for _ in range(count):
            await (await anext(stream)).refuse(DELAY_S, free_slot=free_slot)
        await client.close()
        await publish(local, range(12, 20))
        client, stream = await open_stream(local, manual_ack=True, receive_window=2)
        assert numbers(await drain(stream)) == others
        crash(local, HOME)
        await client.close()
        await asyncio.sleep(DELAY_S)
        _, stream = await open_stream(local)
        again = await drain(stream)
        assert numbers(again) == [*range(count), *range(12, 20)]
        assert numbers(one for one in again if one.redelivered) == [*range(count), *others]


@simulated
async def test_a_delay_continues_while_its_subscription_is_not_resumed():
    async with LocalCluster() as local:
        client, stream = await open_stream(local, receive_window=4)
        await publish(local, [0])
        await (await anext(stream)).refuse(DELAY_S)
        await client.close()
        await publish(local, range(1, 10))
        client = await durable(local, receive_window=4)
        await drain(await client.subscribe("exists other"), 20)
        stream = await client.subscribe("n >= 0")
        assert numbers(await drain(stream)) == list(range(1, 10))
        assert numbers(await drain(stream, 21)) == [0]


@pytest.mark.parametrize("acknowledges", [False, True])
@simulated
async def test_the_last_refusal_makes_a_dead_letter_only_when_it_is_due(acknowledges):
    async with LocalCluster() as local:
        client, stream = await open_stream(local, max_deliver=1)
        await publish(local, [0])
        await (one := await anext(stream)).refuse(5)
        await asyncio.sleep(2)
        if acknowledges:
            await one.ack()
        assert not await drain(stream, 5)
        assert client.dropped == ({} if acknowledges else {"max_deliver": 1})


@simulated
async def test_a_clock_that_is_set_back_prolongs_a_delay_at_most_once():
    async with LocalCluster() as local:
        client, stream = await open_stream(local)
        await publish(local, [0])
        await (await anext(stream)).refuse(DELAY_S)
        await client.close()
        await asyncio.sleep(1)
        [session] = machine_of(local, HOME).parts.table.sessions.values()
        retries = session.durable.progress.retries
        retries[1] = msgspec.structs.replace(retries[1], due_ms=retries[1].due_ms + 10**12)
        client, stream = await open_stream(local)
        assert not await drain(stream, DELAY_S - 5)
        await client.close()
        _, stream = await open_stream(local)
        assert numbers(await drain(stream, 6)) == [0]


@simulated
async def test_an_endless_delay_can_be_stored():
    async with LocalCluster() as local:
        client, stream = await open_stream(local)
        await publish(local, [0, 1])
        await (await anext(stream)).refuse(1e300)
        assert numbers(await drain(stream)) == [1]
        cut(local, client)
        assert not await drain(stream, 5)


@simulated
async def test_a_client_that_knows_no_delays_gets_a_delayed_notification_at_once_and_only_once(monkeypatch):
    def encode_without_delays(frame):
        is_hello = isinstance(frame, protocol.Hello)
        return encode_frame(msgspec.structs.replace(frame, knows_delays=False) if is_hello else frame)

    async with LocalCluster() as local:
        client, stream = await open_stream(local)
        await publish(local, [0])
        await (await anext(stream)).refuse(5)
        await client.close()
        monkeypatch.setattr(protocol, "encode_frame", encode_without_delays)
        _, stream = await open_stream(local, manual_ack=True)
        assert numbers(await drain(stream)) == [0]
        assert not await drain(stream, 10)


@simulated
async def test_delays_that_do_not_fit_the_refusals_end_the_connection():
    async with LocalCluster() as local:
        client, _ = await open_stream(local)
        client._protocol.send(Settle(b"", b"", delays_ms=bytes(8)))
        client._channel.flush()
        await asyncio.sleep(1)
        assert client._protocol.byes["malformed"] == 1
