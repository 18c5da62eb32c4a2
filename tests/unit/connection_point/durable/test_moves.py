"""Interrupted migrations of durable sessions between connection points, on the real state machines."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import DEFAULT, patch

from cluster.client import Client
from cluster.connection_point import channel
from cluster.coordinator.sessions import SessionRegistry
from cluster.messages import (
    AboutHandover,
    CancelMove,
    Deliver,
    DurableEnded,
    DurableHomes,
    DurableMoved,
    EpochEnd,
    FindHome,
    Peer,
    PrepareMove,
    TransferSession,
)
from cluster.testing import LocalCluster
from tests.support.cluster.durable import LEAVER, OTHER, Tap, durable, publish, take
from tests.support.cluster.faults import (
    crash,
    gauge,
    machine_of,
    session_disks,
)
from tests.support.conversation import simulated
from tests.support.rules.conditions import HIGH, rest
from tests.support.waiting import until


@asynccontextmanager
async def leaving(local: LocalCluster, **options: Any) -> AsyncIterator[tuple[Client, Client]]:
    """Yield a publisher, and a client with three queued notifications on the connection point to be removed."""
    async with local.connect("p") as publisher:
        async with durable(local, connection_point=1) as client:
            await client.subscribe("n > 0")
        await publish(publisher, 1, 2, 3)
        async with durable(local, **options) as client:
            yield publisher, client


async def finished(local: LocalCluster, publisher: Client, client: Client, first: int = 1) -> None:
    """Assert that every notification arrives exactly once and that the session has exactly one home."""
    await publish(publisher, 4)
    subscription = await client.take_up(0)
    assert await take(subscription, 5 - first) == [(n, False) for n in range(first, 5)]
    await publish(publisher, 5)
    assert await take(subscription, 1) == [(5, False)]
    assert local.status()["durable_sessions"] == 1
    await until(lambda: sum(len(disk.read().sessions) for disk in session_disks(local).values()) == 1)


@simulated
async def test_a_session_of_many_pieces() -> None:
    async with LocalCluster(connection_points=2) as local, local.connect("p") as publisher:
        tap = Tap(local)
        with patch.object(channel, "SEGMENT_BYTES", 100):
            async with durable(local, connection_point=1) as client:
                for n in range(20):
                    await client.subscribe(f"n > {n}")
            await publish(publisher, *range(1, 101))
            await local.admin.scale(connection_points=1)
        assert len(tap.seen) > 30
        async with durable(local) as client:
            assert len(client.held) == 20
            subscription = await client.take_up(0)
            for number in range(1, 20):
                await (await client.take_up(number)).close()
            assert [n for n, _ in await take(subscription, 100)] == list(range(1, 101))


@simulated
async def test_a_target_that_is_taken_back_leaves_the_session_where_it_is() -> None:
    async with LocalCluster(connection_points=2) as local, leaving(local) as (publisher, client):
        tap = Tap(local)
        tap.at[PrepareMove] = lambda: False  # lost
        operation = await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: not tap.at)
        await local.admin.abort()
        assert (await local.admin.wait(operation["number"]))["state"] == "aborted"
        await until(lambda: any(isinstance(one, CancelMove) for one in tap.seen))
        await finished(local, publisher, client)
        homes = machine_of(local, LEAVER).gauges()
        assert homes["durable_sessions"] == 1
        assert machine_of(local, OTHER).gauges()["durable_arriving"] == 0


@simulated
async def test_nothing_is_handed_over_before_all_has_come_that_was_matched() -> None:
    async with LocalCluster(connection_points=2) as local, leaving(local) as (publisher, client):
        tap = Tap(local)
        tap.held = []
        publishing = asyncio.ensure_future(publish(publisher, 4))
        await until(lambda: any(isinstance(message, Deliver) for *_, message in tap.held or []))
        operation = await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: any(isinstance(message, EpochEnd) for *_, message in tap.held or []))
        assert any(isinstance(one, PrepareMove) for one in tap.seen)
        assert not any(isinstance(one, TransferSession) for one in tap.seen), "its last notification is on its way"
        tap.let_go()
        local._schedule()
        await publishing
        assert (await local.admin.wait(operation["number"]))["state"] == "done"
        await publish(publisher, 5)
        subscription = await client.take_up(0)
        assert await take(subscription, 5) == [(n, False) for n in range(1, 6)]


@simulated
async def test_another_takes_the_session_when_the_one_that_was_asked_has_left_as_well() -> None:
    async with LocalCluster(connection_points=3) as local, local.connect("p") as publisher:
        for client_id in ("a", "b"):
            async with durable(local, client_id, connection_point=1) as client:
                await client.subscribe("n > 0")
        await publish(publisher, 1, 2, 3)
        tap = Tap(local)
        tap.lost = 2
        parts = machine_of(local, LEAVER).parts
        parts.client_moves.move(list(parts.table.sessions.values()), 2, "")
        await local.admin.scale(connection_points=1)
        assert tap.dropped
        await publish(publisher, 4)
        for client_id in ("a", "b"):
            async with durable(local, client_id) as client:
                assert await take(await client.take_up(0), 4) == [(n, False) for n in range(1, 5)]


@asynccontextmanager
async def abandoned_copy(local):
    """Yield once a migration has been aborted without the target, which holds a copy of the session, knowing it."""
    async with durable(local, connection_point=1) as client:
        await client.subscribe("n > 0")
    tap = Tap(local)
    tap.lost = LEAVER.slot
    operation = await local.admin.scale(connection_points=1, wait=False)
    await until(lambda: tap.dropped)
    tap.at[CancelMove] = lambda: False
    await local.admin.abort()
    await local.admin.wait(operation["number"])
    await until(lambda: not tap.at)
    async with durable(local, connection_point=1) as client:
        await client.close(end_session=True)
    assert gauge(local, "durable_arriving") == 1
    yield tap


def stored_sessions(local):
    return sum(len(disk.read().sessions) for disk in session_disks(local).values())


@simulated
async def test_the_copy_of_an_abandoned_move_is_discarded_when_its_source_has_left():
    async with LocalCluster(connection_points=2) as local, abandoned_copy(local):
        await local.admin.scale(connection_points=1)
        await until(lambda: gauge(local, "durable_arriving") == stored_sessions(local) == 0)


@simulated
async def test_the_copy_of_an_abandoned_move_does_not_keep_its_holder_from_leaving():
    async with LocalCluster(connection_points=2) as local, abandoned_copy(local) as tap:
        operation = await local.admin.replace("connection_point", OTHER.slot, wait=False)
        await until(lambda: machine_of(local, OTHER).parts.client_departure.is_closed)
        tap.lost = -1
        assert (await local.admin.wait(operation["number"]))["state"] == "done"
        assert stored_sessions(local) == 0


async def crashed(peer: Peer, at: type) -> None:
    """Crash `peer` when the old home sends a message of type `at`, and drop that message."""
    async with LocalCluster(connection_points=2) as local, leaving(local) as (publisher, client):
        tap = Tap(local)

        def die() -> bool:
            asyncio.get_running_loop().call_soon(crash, local, peer)
            return False

        tap.at[at] = die
        await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: not tap.at)
        await until(lambda: local.status()["recovered"] == 1)
        # A step that was not decided is given up by the crash; it is asked for again.
        await until(lambda: not local.status()["recovery"])
        await local.admin.scale(connection_points=1)
        await finished(local, publisher, client)


@simulated
async def test_the_former_home_dies_while_it_brings() -> None:
    await crashed(LEAVER, PrepareMove)


@simulated
async def test_the_next_home_dies_while_it_is_brought() -> None:
    await crashed(OTHER, PrepareMove)


@simulated
async def test_the_former_home_dies_while_it_hands_over() -> None:
    await crashed(LEAVER, TransferSession)


@simulated
async def test_the_next_home_dies_while_it_takes_over() -> None:
    await crashed(OTHER, TransferSession)


def test_the_coordinator_knows_the_home_while_two_have_the_session() -> None:
    sessions = SessionRegistry()
    sessions.update_homes(0, DurableHomes([], []))
    sessions.update_homes(1, DurableHomes(["lab"], []))
    asked = FindHome("lab", 3)
    assert sessions.find_or_assign_home(0, asked, (0, 1)) == 1
    sessions.update_homes(0, DurableMoved("lab"))
    assert sessions.find_or_assign_home(1, asked, (0, 1)) == 0
    sessions.update_homes(1, DurableHomes(["lab"], []))  # it has not heard of it yet, and its lane was down
    assert sessions.find_or_assign_home(0, asked, (0, 1)) == 1
    sessions.update_homes(1, DurableEnded("lab"))
    assert sessions.find_or_assign_home(1, asked, (0, 1)) == 0
    assert sessions.durable_count == 1
    sessions.update_homes(0, DurableEnded("lab"))
    assert sessions.durable_count == 0


@simulated
async def test_the_copy_of_a_session_that_ends_while_it_is_being_frozen_is_discarded():
    async with LocalCluster(connection_points=2) as local:
        async with durable(local, connection_point=1) as client:
            await client.subscribe("n > 0")
        tap, parts = Tap(local), machine_of(local, LEAVER).parts
        cut = parts.handovers._cut

        def expire_before_the_write(handover):
            cut(handover)
            parts.durable_sessions.end_moved(handover.cargo.session)

        parts.handovers._cut = expire_before_the_write
        await local.admin.scale(connection_points=1)
        assert [type(one) for one in tap.seen if isinstance(one, TransferSession | CancelMove)] == [CancelMove]


def held_handover(local):
    """Return the donor's `Handovers`, and the handover of its only session to slot 0, which has just replied."""
    parts = machine_of(local, LEAVER).parts
    parts.client_moves.move(list(parts.table.sessions.values()), OTHER.slot, "")
    (handover,) = parts.handovers.pending.values()
    parts.handovers.received(OTHER.slot, AboutHandover(handover.number, handover.cargo.client_id, "held"))
    return parts.handovers, handover


@simulated
async def test_a_held_session_stays_if_its_receiver_refuses_it_after_all():
    async with LocalCluster(connection_points=2) as local:
        async with durable(local, connection_point=1) as client:
            await client.subscribe("n > 0")
        await asyncio.sleep(0.1)
        handovers, handover = held_handover(local)
        assert not handover.cargo.residence.may_change
        handovers.received(OTHER.slot, AboutHandover(handover.number, handover.cargo.client_id, "refused"))
        assert not handovers.pending
        assert handover.cargo.residence.is_home


@simulated
async def test_a_former_receiver_discards_its_copy_while_the_session_is_frozen_for_another():
    async with LocalCluster(connection_points=3) as local:
        async with durable(local, connection_point=1) as client:
            await client.subscribe("n > 0")
        await asyncio.sleep(0.1)
        handovers, handover = held_handover(local)
        handovers._cut(handover)
        handovers.resume([handover.cargo])  # as after a restart
        earlier = handover.number, handover.cargo.client_id
        with patch.object(handovers._channel, "send") as send:
            for slot in (OTHER.slot, 2):
                handovers.received(slot, AboutHandover(*earlier, "held"))
        send.assert_called_once_with(2, CancelMove(*earlier))


@simulated
async def test_a_session_that_has_ended_at_its_new_home_is_not_brought_back_by_its_restarted_source() -> None:
    async with LocalCluster(connection_points=2) as local:
        async with durable(local, connection_point=1) as client:
            await client.subscribe("n > 0")
        source, home = machine_of(local, LEAVER).parts, machine_of(local, OTHER).parts
        source.client_moves._end_durable = (undeleted := []).append
        await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: undeleted)
        home.older_logins.end_durable(undeleted[0].client_id, home.login_order.floor_us)
        crash(local, LEAVER)
        await asyncio.sleep(5)
        assert stored_sessions(local) == 0
        async with durable(local) as client:
            assert not client.resumed


@simulated
async def test_a_move_ends_if_its_receiver_has_passed_the_session_on_and_left_without_a_reply() -> None:
    async with LocalCluster(connection_points=3) as local:
        async with durable(local, connection_point=0) as client:
            await client.subscribe("n > 0")
        source, receiver = (machine_of(local, OTHER._replace(slot=slot)).parts for slot in (0, 2))
        with patch.object(source.handovers, "received", wraps=source.handovers.received) as received:
            received.side_effect = lambda _, answer: None if answer.word == "taken" else DEFAULT
            source.client_moves.move(list(source.table.sessions.values()), 2, "")
            await until(lambda: len(receiver.resident_sessions))
            await local.admin.scale(connection_points=2)
        await asyncio.sleep(5)
        assert not source.client_moves.is_busy
        assert stored_sessions(local) == 1


@simulated
async def test_a_condition_that_has_moved_on_is_not_duplicated_by_its_restarted_source() -> None:
    async with LocalCluster(connection_points=3) as local:
        async with local.connect() as client:
            await client.define("high", HIGH)
            await client.publish({"station": 1, "x": 9})
        source, between, home = (machine_of(local, OTHER._replace(slot=slot)).parts for slot in range(3))
        await asyncio.sleep(1)
        source.client_moves._end_durable = (undeleted := []).append
        source.client_moves.move(list(source.table.sessions.values()), 1, "")
        await until(lambda: undeleted)
        between.client_moves.move(list(between.table.sessions.values()), 2, "")
        await until(lambda: len(home.resident_sessions) and not len(between.resident_sessions))
        crash(local, OTHER)
        await asyncio.sleep(5)
        assert stored_sessions(local) == 1
        async with local.connect() as client:
            alarms = await client.subscribe("condition == 'high'")
            await client.publish({"station": 1, "x": 0})
            assert [one.what for one in await rest(alarms)] == ["left"]
