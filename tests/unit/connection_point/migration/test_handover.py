"""What holds for every handover: its documented states, its barrier, and the batches in which sessions follow."""

import asyncio
import re
from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest

from cluster.connection_point.migration import client_moves, handover, session_receiver
from cluster.connection_point.queue import residence
from cluster.connection_point.queue.recent_publishers import LISTED_IN_MEMORY
from cluster.messages import COORDINATOR_PEER, EXIT_POINT, Acknowledge, Peer, Received, RoundEnded, TransferSession
from cluster.mqtt.packets import PublishPacket
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.cluster.durable import LEAVER, OTHER, QUICK, Tap, durable, publish
from tests.support.cluster.faults import crash, crash_slice, cut, gauge, machine_of
from tests.support.conversation import simulated
from tests.support.mqtt.site import PERSISTENT, Site
from tests.support.waiting import until
from tests.unit.connection_point.migration.moves_support import read, send


@pytest.mark.parametrize(
    ("heading", "states"),
    [("step", handover.Step), ("residence", residence.State), ("copy", session_receiver.CopyState)],
)
def test_the_manual_lists_the_states_of_the_code(heading, states):
    tables = (manual.ROOT / "docs/internals/handover.md").read_text().split("\n\n")
    (table,) = [one for one in tables if one.startswith(f"| {heading} |")]
    assert re.findall(r"^\| `(\w+)`", table, re.MULTILINE) == [one.name for one in states]


def test_a_session_may_change_or_end_only_where_no_copy_depends_on_it():
    def answers(one):
        return one.may_change, one.may_end

    leaving, arriving = residence.Residence(), residence.Residence()
    assert answers(leaving) == (True, True)
    leaving.offer(1, 7)
    assert answers(leaving) == (False, True)
    leaving.cut()
    assert answers(leaving) == (False, False)
    with pytest.raises(AssertionError, match="from CUTTING to HOME"):
        leaving.stay()
    arriving.arrive(0, 7)
    assert answers(arriving) == (False, False)
    arriving.take_over()
    assert answers(arriving) == (True, False)
    arriving.confirm()
    assert answers(arriving) == (True, True)


@simulated
async def test_a_shared_subscription_gets_nothing_twice_if_the_donor_crashes_after_the_cut():
    async with LocalCluster(connection_points=2) as local, local.connect("p", connection_point=0) as publisher:
        async with durable(local, connection_point=LEAVER.slot) as client:
            await client.subscribe("exists n", policy="shared(workers)")
        await asyncio.sleep(0.1)
        parts, tap = machine_of(local, LEAVER).parts, Tap(local)
        parts.view_barrier.request = Mock()
        parts.client_moves.move(list(parts.table.sessions.values()), OTHER.slot, "")
        await until(lambda: parts.view_barrier.waiting)
        await publish(publisher, 1, 2)  # both connection points queue these
        tap.at[TransferSession] = bool
        del parts.view_barrier.request
        await until(lambda: not tap.at)
        crash(local, LEAVER)
        await until(lambda: len(machine_of(local, OTHER).parts.resident_sessions))
        await publish(publisher, 3)
        async with durable(local) as client:
            assert await read(await client.take_up(0)) == [1, 2, 3]


@simulated
async def test_a_batch_needs_one_barrier_which_visits_no_other_session():
    class Unlisted(dict):
        values = items = __iter__ = None

    async with LocalCluster(connection_points=2) as local:
        for client_id in "abc":
            async with durable(local, client_id, connection_point=LEAVER.slot) as client:
                await client.subscribe("exists n")
        await asyncio.sleep(0.1)
        assembly, parts = local._assembly, machine_of(local, LEAVER).parts
        epoch, moving = parts.membership.view.epoch, list(parts.table.sessions.values())[:2]
        parts.table.sessions = Unlisted(parts.table.sessions)
        parts.client_moves.move(moving, OTHER.slot, "")
        assembly.feed(LEAVER, RoundEnded())
        while assembly.touched or assembly.lanes or assembly.unsynced():  # without a tick, which has its own sweeps
            for peer in sorted(assembly.touched):
                assembly.drain(peer)
            for lane in list(assembly.lanes):
                assembly.deliver(*lane)
            for peer in assembly.unsynced():
                assembly.sync(peer)
        parts.table.sessions = dict(dict.items(parts.table.sessions))
        assert (gauge(local, "clients_moved"), parts.membership.view.epoch) == (2, epoch + 1)


@simulated
async def test_subscribers_with_many_publishers_share_one_copy_of_the_watermarks():
    async with LocalCluster(connection_points=2) as local, AsyncExitStack() as stack:
        enter, counts = stack.enter_async_context, []
        for name in "abc":
            client = await enter(local.connect(name, connection_point=LEAVER.slot, **QUICK))
            counts.append(await client.subscribe("exists n then show count() as n within 1h"))
        publishers = [await enter(local.connect(f"p{one}", connection_point=0)) for one in range(LISTED_IN_MEMORY + 1)]
        donor, put = machine_of(local, LEAVER).parts, local._assembly._put
        local._assembly._put = lambda *sent: None if isinstance(sent[2], Acknowledge) else put(*sent)
        for publisher in publishers:
            await send(publisher, 1)
        for instance in range(5000):  # with this many, the offers after the first wait for each other
            donor.watermarks.raise_to(("other", instance), 1)
        await local.admin.scale(connection_points=1)
        marks = [machine_of(local, OTHER).parts.table.by_client_id[name].queue.marks for name in "abc"]
        assert [(len(one), one.upto(("other", 1))) for one in marks] == 3 * [(0, 1)]
        assert len({id(one.base) for one in marks}) < 3
        local._assembly._put = put
        crash_slice(local, Peer(EXIT_POINT, 0))  # all publishers retransmit
        await publish(publishers[0], 2)
        for stream in counts:
            assert await read(stream) == list(range(1, len(publishers) + 2))


@simulated
async def test_an_sdk_client_that_loses_its_new_connection_after_the_cut_still_receives_on_the_old_one():
    async with (
        LocalCluster(connection_points=2) as local,
        local.connect("p", connection_point=0) as publisher,
        local.connect("lab", connection_point=LEAVER.slot, **QUICK) as client,
    ):
        stream, tap = await client.subscribe("exists n"), Tap(local)
        tap.at[TransferSession] = lambda: setattr(tap, "lost", OTHER.slot)
        await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: not tap.at)
        cut(local, client)
        await publish(publisher, 1, 2, 3)
        await asyncio.sleep(1)
        tap.lost = -1
        await local.admin.scale(connection_points=1)
        await publish(publisher, 4)
        assert await read(stream) == [1, 2, 3, 4]


def forwarded(site):
    return sum(site.assembly.roles[peer].gauges()["forwarded_clients"] for peer in site.assembly.connection_points())


def return_elsewhere(site, name, *topics, home=0):
    site.device(name, *topics, slot=home, **PERSISTENT).drop()
    return site.device(name, slot=1 - home, **PERSISTENT)


def test_a_session_without_subscriptions_follows_its_socket_without_a_barrier(monkeypatch):
    monkeypatch.setattr(client_moves, "FOLLOW_PERIOD_US", 10**18)
    site = Site()
    return_elsewhere(site, "first", "water/#")
    site.run_until(lambda: not forwarded(site))
    epoch = site.assembly.coordinator.status()["epoch"]
    return_elsewhere(site, "sensor")
    site.wait(3)
    assert (forwarded(site), site.assembly.coordinator.status()["epoch"]) == (0, epoch)


def test_a_wave_of_the_matchers_does_not_pass_for_a_barrier():
    site = Site()
    site.device("screen", "t", slot=1, **PERSISTENT).drop()
    donor = site.assembly.roles[site.assembly.connection_points()[1]].machine.parts
    donor.view_barrier.request = Mock()
    donor.client_moves.move(list(donor.table.sessions.values()), 0, "")
    site.run_until(lambda: donor.view_barrier.waiting)
    site.scale(matchers=3)
    site.run_until(lambda: len(donor.membership.view.matchers) == 3)
    del donor.view_barrier.request
    site.run_until(lambda: not donor.table.sessions)


def test_a_device_whose_session_arrives_during_its_login_is_not_forwarded(monkeypatch):
    site, replies = Site(), []
    site.device("sensor", **PERSISTENT).drop()
    points = site.assembly.connection_points()
    donor, receiver = (site.assembly.roles[peer].machine.parts for peer in points)
    with monkeypatch.context() as patch:
        patch.setattr(receiver.login, "home_found", replies.append)
        site.device("sensor", slot=1, **PERSISTENT)
    donor.client_moves.move(list(donor.table.sessions.values()), 1, "")
    site.run_until(lambda: not donor.table.sessions)
    site.assembly.feed(points[1], Received(COORDINATOR_PEER, *replies))
    assert (replies[0].home, forwarded(site), list(receiver.table.by_client_id)) == (0, 0, ["sensor"])


def test_subscribers_follow_their_sockets_in_common_batches():
    site = Site()
    epoch = site.assembly.coordinator.status()["epoch"]
    began_ms = site.now_ms
    for number in range(30):
        return_elsewhere(site, f"d{number}", "air/#", home=number % 2)
        site.wait(0.6)
    site.run_until(lambda: not forwarded(site))
    periods = 1 + 1000 * (site.now_ms - began_ms) // client_moves.FOLLOW_PERIOD_US
    assert site.assembly.coordinator.status()["epoch"] - epoch <= 2 * periods < 10


@pytest.mark.parametrize(("returning", "after_s", "overtake"), [(2, 0, False), (3, 0, True), (3, 11, False)])
def test_only_many_forwarded_clients_overtake_a_slow_batch(monkeypatch, returning, after_s, overtake):
    monkeypatch.setattr(client_moves, "URGENT_CLIENTS", 3)
    site = Site()
    donor = site.assembly.roles[site.assembly.connection_points()[0]].machine.parts
    donor.view_barrier.request = Mock()  # so the subscriber's handover does not end
    return_elsewhere(site, "subscriber", "air/#")
    site.run_until(lambda: donor.view_barrier.waiting)
    site.wait(after_s)
    for number in range(returning):
        return_elsewhere(site, f"d{number}")
    site.wait(4)
    assert (forwarded(site) < 1 + returning) == overtake


def test_a_busy_subscriber_does_not_wait_for_the_next_batch(monkeypatch):
    monkeypatch.setattr(client_moves, "FOLLOW_PERIOD_US", 10**18)
    site = Site()
    return_elsewhere(site, "first", "water/#")
    site.run_until(lambda: not forwarded(site))
    subscriber, sensor = return_elsewhere(site, "backend", "air/#"), site.device("sensor")
    site.wait(30)
    assert forwarded(site) == 1
    for _ in range(client_moves.URGENT_MESSAGES):
        sensor.say(PublishPacket("air/1", b"1"))
    site.wait(5)
    assert (forwarded(site), len(subscriber.messages())) == (0, client_moves.URGENT_MESSAGES)
