"""At `durable.total_bytes`, the largest queues pay, offline ones first, and a reader that keeps up loses nothing."""

import asyncio
from contextlib import AsyncExitStack

import msgpack
import msgspec
import pytest

from cluster.config import Config, Durable, Flow
from cluster.connection_point.durable import usage
from cluster.connection_point.durable.entries import Entries, ordinary_envelope
from cluster.connection_point.durable.entry_ranges import EntryRanges
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import SaveDeliveries
from cluster.connection_point.machine import ConnectionPoint
from cluster.health.verdict import faults_in
from cluster.messages import Log, Reload
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, durable
from tests.support.cluster.durable_home import Home, chunk
from tests.support.cluster.faults import crash, gauge, machine_of
from tests.support.conversation import simulated
from tests.support.waiting import until

TOTAL = 320_000
CONFIG = Config(durable=Durable(total_bytes=TOTAL), flow=Flow(queue_bytes=100_000, flight_bytes=10_000))
GROUP = {"per": "to", "durable": True, "partitions": 1}
USERS = {
    "roles": {"any": {"publish": "all", "receive": "all"}, "some": {"receive": 'to starts_with "alarms"'}},
    "users": {"ana": {"role": "any"}, "bob": {"role": "any"}, "eve": {"role": "some"}},
}


async def leave(local, name, to=None, **options):
    """Create a session that subscribes to the messages for `to`, and disconnect it."""
    async with durable(local, name, **options) as client:
        await client.subscribe(f'to == "{to or name}"')


async def send(local, to, count, size=1000, **options):
    async with local.connect(**options) as publisher:
        for n in range(count):
            await publisher.publish({"to": to, "n": n, "text": "x" * size})


async def forget(local, sessions, **options):
    """Fill the budget with the queues of sessions that have gone away."""
    names = [f"forgotten-{number}" for number in range(sessions)]
    for name in names:
        await leave(local, f"/{name}" if options else name, name, **options)
    for name in names:
        await send(local, name, TOTAL // sessions // 1000 + 1, **options)
    assert gauge(local, "dropped_quota")


async def read(stream, count, pause_s=0.0):
    numbers = []
    async with asyncio.timeout(25 + count * pause_s):
        for _ in range(count):
            numbers.append((await anext(stream)).attributes["n"])
            await asyncio.sleep(pause_s)
    return numbers


def sessions_of(local):
    return {one.client_id: one for one in machine_of(local, HOME).parts.resident_sessions}


def losers(local):
    return {name for name, one in sessions_of(local).items() if one.losses.unreported or one.losses.reported}


@pytest.mark.parametrize("window", [1, 10, 1000])
@pytest.mark.parametrize("policy", ["drop_oldest", "block"])
@simulated
async def test_a_connected_subscriber_loses_nothing_to_forgotten_sessions(window, policy):
    async with LocalCluster(config=CONFIG) as local, durable(local, "alarms", receive_window=window) as client:
        stream = await client.subscribe('to == "alarms"', policy=policy)
        await forget(local, 16)
        reading = asyncio.create_task(read(stream, 60, 0.1))
        await send(local, "alarms", 60)  # that is three times a forgotten queue
        assert await reading == list(range(60))
        assert gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_a_small_offline_queue_loses_nothing_while_larger_ones_exist():
    async with LocalCluster(config=CONFIG) as local:
        await leave(local, "alarms")
        await forget(local, 16)
        await send(local, "alarms", 60, size=100)
        await asyncio.sleep(70)
        await send(local, "forgotten-0", 50)
        assert "alarms" not in losers(local)
        assert sessions_of(local)["alarms"].unsettled == 60
        assert TOTAL - 2000 < gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_a_queue_that_outgrows_the_others_pays_for_itself():
    async with LocalCluster(config=CONFIG) as local:
        await leave(local, "camera")
        await forget(local, 16)
        await send(local, "camera", 30)
        before = {name: one.unsettled for name, one in sessions_of(local).items()}
        await send(local, "camera", 100)
        assert all(before[name] - one.unsettled <= 1 for name, one in sessions_of(local).items())


@simulated
async def test_a_fleet_that_shares_one_file_does_not_pay_for_forgotten_sessions():
    async with LocalCluster(config=CONFIG) as local:
        for number in range(30):
            await leave(local, f"device-{number}", "fleet")
        await forget(local, 16)
        await send(local, "fleet", 1, size=60_000)  # three times a forgotten queue
        await send(local, "fleet", 20, size=10)
        assert all(name.startswith("forgotten") for name in losers(local))
        assert gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_forgotten_sessions_that_share_their_messages_pay_together():
    async with LocalCluster(config=CONFIG) as local:
        await leave(local, "alarms")
        for number in range(16):
            await leave(local, f"forgotten-{number}", "camera")
        await send(local, "camera", 40, size=10_000)
        await send(local, "alarms", 60, size=100)
        assert "alarms" not in losers(local)
        assert 0.9 * TOTAL < gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_one_users_many_sessions_do_not_make_another_user_pay():
    async with LocalCluster(config=CONFIG, users=USERS) as local:
        await leave(local, "/1", "bob", user="bob")
        await send(local, "bob", 100, user="bob")  # the largest queue by far
        await forget(local, 32, user="ana")
        assert all(name.startswith("ana/") for name in losers(local))
        assert gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_a_restricted_subscriber_with_a_window_of_one_loses_nothing():
    async with (
        LocalCluster(config=CONFIG, users=USERS) as local,
        durable(local, "/1", user="eve", receive_window=1) as client,
    ):
        stream = await client.subscribe('to == "alarms"')
        await forget(local, 16, user="ana")
        reading = asyncio.create_task(read(stream, 60, 0.1))
        await send(local, "alarms", 60, user="bob")
        assert await reading == list(range(60))


@simulated
async def test_connected_readers_that_are_far_behind_pay_before_a_small_offline_queue():
    async with LocalCluster(config=CONFIG) as local, AsyncExitStack() as stack:
        await leave(local, "alarms")
        await send(local, "alarms", 10)
        for name in ("a", "b"):
            client = await stack.enter_async_context(durable(local, name, receive_window=1))
            stream = await client.subscribe(f'to == "{name}"', policy="drop_oldest")
            stack.callback(asyncio.create_task(read(stream, 250, 0.5)).cancel)
            await send(local, name, 250)
        assert losers(local) == {"a", "b"}
        assert gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_the_queue_of_a_subscription_that_nobody_reads_pays_like_an_offline_one():
    async with LocalCluster(config=CONFIG) as local:
        await leave(local, "lab", "unread")
        async with durable(local, "lab", receive_window=1) as client:
            stream = await client.subscribe('to == "alarms"')
            await send(local, "alarms", 1)
            await send(local, "unread", 5)
            assert await read(stream, 1) == [0]
            reading = asyncio.create_task(read(stream, 1))
            await asyncio.sleep(10)
            assert sessions_of(local)["lab"].aside
            await send(local, "unread", 400)
            await send(local, "alarms", 1)
            assert await reading == [0]
            assert gauge(local, "dropped_quota") > 90
            assert gauge(local, "durable_bytes") <= TOTAL


@pytest.mark.parametrize("policy", ["drop_oldest", "block"])
@simulated
async def test_publishers_wait_while_only_connected_queues_fill_the_budget(policy):
    async with LocalCluster(config=CONFIG) as local, AsyncExitStack() as stack:
        await leave(local, "alarms")
        streams, names = [], [f"reader-{number}" for number in range(8)]
        for name in names:
            client = await stack.enter_async_context(durable(local, name, receive_window=1))
            streams.append(await client.subscribe(f'to == "{name}"', policy=policy))
        reading = asyncio.gather(*(read(one, 80, 0.2) for one in streams))
        sending = [asyncio.create_task(send(local, name, 80)) for name in names]
        await asyncio.sleep(3)
        assert not any(one.done() for one in sending)
        assert gauge(local, "durable_bytes") < 1.1 * TOTAL
        await send(local, "alarms", 5)  # its publisher does not wait
        assert await reading == 8 * [list(range(80))]
        await asyncio.gather(*sending)
        assert (gauge(local, "dropped"), gauge(local, "held_runs")) == (0, 0)


@simulated
async def test_an_expected_reader_makes_its_publishers_wait_until_another_queue_is_read():
    async with LocalCluster(config=CONFIG) as local:
        for name in ("a", "b"):  # a group's member is expected back after any close
            async with local.connect() as client:
                await client.subscribe(f'to == "{name}"', group=name, **GROUP)
        await send(local, "a", 100)
        sending = asyncio.create_task(send(local, "b", 250))
        await asyncio.sleep(3)
        assert not sending.done()
        async with local.connect() as client:
            await read(await client.subscribe('to == "a"', group="a", **GROUP), 100)
        async with asyncio.timeout(5):
            await sending
        assert gauge(local, "dropped") == 0


@simulated
async def test_the_loser_the_log_and_the_status_learn_who_paid(monkeypatch):
    lines, handle = [], ConnectionPoint.handle

    def handle_and_record(self, event):
        instructions = handle(self, event)
        lines.extend(one.text for one in instructions if isinstance(one, Log))
        return instructions

    monkeypatch.setattr(ConnectionPoint, "handle", handle_and_record)
    async with LocalCluster(config=CONFIG) as local:
        await leave(local, "camera")
        await leave(local, "alarms")
        await send(local, "camera", 280)
        await send(local, "alarms", 50)
        await asyncio.sleep(3)
        lost = 280 - sessions_of(local)["camera"].unsettled
        assert gauge(local, "dropped_quota") == lost > 0
        assert "dropped at durable.total_bytes: client 'camera'" in "".join(lines)
        (fault,) = (one for one in faults_in(local.status()) if one.name == "durable.total_bytes")
        assert f"client 'camera' has lost {lost}" in fault.text
        async with durable(local, "camera") as client:
            assert await read(await client.subscribe('to == "camera"'), 1) == [lost]
            assert client.dropped["quota"] == lost


@simulated
async def test_queues_are_measured_only_at_the_limit_and_not_for_each_message(monkeypatch):
    measured, cost = [], EntryRanges.cost
    monkeypatch.setattr(EntryRanges, "cost", lambda self: measured.append(self) or cost(self))
    async with LocalCluster(config=CONFIG) as local:
        for number in range(100):
            await leave(local, f"idle-{number}", "idle")
        await leave(local, "camera")
        await send(local, "idle", 1)
        await send(local, "camera", 250)
        assert not measured
        async with local.connect() as publisher:
            for n in range(250):
                await publisher.publish({"to": "camera", "n": n, "text": "x" * 1000})
        assert 100 < len(measured) < 500


def test_a_start_deletes_nothing_of_queues_that_were_carried_beyond_the_limit():
    home = Home()
    home.session.push(chunk(1, 100))
    home.journal.write(SaveDeliveries(home.session.number, msgpack.packb({0: 7000})))  # as 0.26 marked a moved queue
    home.sync()
    home.config = Durable(total_bytes=2000)
    home.crash()
    home.room.adjust()
    assert (home.session.unsettled, home.session.progress.deliveries) == (100, {})
    assert home.room.messages.bytes <= home.room.limit


def test_a_queue_that_was_carried_before_an_upgrade_keeps_its_space_until_it_is_read():
    home = Home()
    home.session.push(chunk(1, 100))
    home.journal.write(SaveDeliveries(home.session.number, msgpack.packb({0: 7000})))
    home.sync()
    home.config = Durable(total_bytes=(setting := home.room.messages.bytes - 1))
    for _ in range(2):
        home.crash()
        assert home.room.limit == 2 * setting
        home.sync()
    home.session.push(chunk(101, 110))
    home.session.settlement.shrink(setting)
    home.sync()
    home.crash()
    assert setting < home.room.limit == home.room.messages.bytes < 2 * setting


@simulated
async def test_a_restart_of_a_full_connection_point_adds_no_budget():
    async with LocalCluster(config=CONFIG) as local:
        await forget(local, 4)
        crash(local, HOME)
        await until(lambda: local.status()["recovered"] == 1)
        await send(local, "forgotten-0", 100)
        assert 0.9 * TOTAL < gauge(local, "durable_bytes") <= TOTAL


@simulated
async def test_a_restart_while_publishers_wait_for_the_limit_adds_no_budget():
    async with LocalCluster(config=CONFIG) as local:
        for name in ("a", "b"):
            async with local.connect() as client:
                await client.subscribe(f'to == "{name}"', group=name, **GROUP)
        await send(local, "a", 100)
        sending = asyncio.create_task(send(local, "b", 250))
        await asyncio.sleep(3)
        assert gauge(local, "durable_bytes") > TOTAL
        crash(local, HOME)
        await until(lambda: local.status()["recovered"] == 1)
        await asyncio.sleep(5)
        assert gauge(local, "durable_bytes") < 1.02 * TOTAL
        async with local.connect() as client:
            assert await read(await client.subscribe('to == "a"', group="a", **GROUP), 100) == list(range(100))
        await sending
        assert gauge(local, "dropped") == 0


@simulated
async def test_a_lowered_limit_takes_effect_in_steps(monkeypatch):
    monkeypatch.setattr(usage, "LOWERING_BYTES", TOTAL // 8)
    async with LocalCluster(config=CONFIG) as local:
        await forget(local, 4)
        changes = msgspec.json.encode({"durable": {"total_bytes": TOTAL // 4}})
        machine_of(local, HOME).reloading.apply(Reload(1, changes))
        await asyncio.sleep(2)
        assert TOTAL // 2 < gauge(local, "durable_bytes") < 0.8 * TOTAL
        await asyncio.sleep(6)
        assert gauge(local, "durable_bytes") <= TOTAL // 4


def test_the_cost_of_a_long_queue_includes_a_few_large_messages():
    home = Home()
    other = DurableSession(6, "other", home.journal, home.room, home.config, home.flow, 4096)
    for session in (home.session, other):
        session.push(chunk(1, 501))
    large = home.room.messages.add([(("camera", 1, 1), 1, bytes(1_000_000))])
    other.queue.push(Entries.of(large, [ordinary_envelope(bytes(4))]))
    other.push(chunk(1000, 500))
    costs = [one.queue.entries.cost() for one in (home.session, other)]
    assert costs[1] > 1_000_000 > 30 * costs[0]
    assert sum(costs) == pytest.approx(home.room.messages.bytes, rel=0.01)
