"""Rule state in durable sessions survives reconnects, client restarts, crashes and migrations."""

import msgspec
import pytest

from cluster.connection_point.journal import SaveRule, SaveSession
from cluster.errors import RefusedError
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, QUICK, durable, publish
from tests.support.cluster.faults import (
    crash,
    cut,
    gauge,
    machine_of,
    session_disks,
)
from tests.support.conversation import simulated
from tests.support.waiting import until
from tests.unit.connection_point.durable.rules_support import SUM, TWO, totals
from tests.unit.connection_point.rules.rules_support import SOON, take, users


@simulated
async def test_a_sum_goes_on_over_programs_connections_and_a_crash() -> None:
    async with LocalCluster(config=SOON) as local, local.connect("p", **QUICK) as publisher:
        async with durable(local) as client:
            await client.subscribe(SUM)
            await client.subscribe("n > 0")
        await publish(publisher, 1, 2)
        crash(local, HOME)
        await publish(publisher, 4)
        async with durable(local) as client:
            summed, plain = await client.subscribe("n > 0", show="sum(n) as total"), await client.subscribe("n > 0")
            cut(local, client)
            await publish(publisher, 8)
            found = [(one.what, one.number, one.attributes["total"]) for one in await take(summed, 4)]
            assert found == [("report", 1, 1), ("report", 2, 3), ("report", 3, 7), ("report", 4, 15)]
            assert [(one.number, one.attributes["n"]) for one in await take(plain, 4)] == [(0, n) for n in (1, 2, 4, 8)]


@simulated
async def test_an_alarm_that_began_before_a_crash_is_delivered_after_it() -> None:
    async with LocalCluster(config=SOON) as local, durable(local) as client:
        alarms = await client.subscribe("n > 0", when="n > 5", lasting=0.1, per="all")
        await publish(client, 9)
        crash(local, HOME)
        (alarm,) = await take(alarms, 1)
        assert (alarm.what, alarm.number, alarm.attributes) == ("entered", 1, {"n": 9})
        await alarms.current()
        assert [(one.what, one.number, one.initial) for one in await take(alarms, 1)] == [("entered", 2, True)]


@simulated
async def test_the_state_moves_with_the_session_and_is_on_disk_at_its_new_home() -> None:
    async with (
        LocalCluster(config=TWO) as local,
        local.connect("p", **QUICK) as publisher,
        durable(local, connection_point=1) as client,
    ):
        summed = await client.subscribe(SUM)
        await client.subscribe("n > 0", every="31d")
        for _ in range(100):
            await publisher.publish({"n": 1, "text": "x" * 1000})  # held by `every`: several pieces
        before = gauge(local, "fold_bytes")
        await local.admin.scale(connection_points=1)
        crash(local, HOME)
        await publish(publisher, 0)
        assert gauge(local, "fold_bytes") == before > 100_000
        await publish(publisher, 1)
        assert await totals(summed, 101) == list(range(1, 102))


@simulated
async def test_retained_messages_are_processed_once() -> None:
    async with LocalCluster(config=SOON) as local, durable(local) as client:
        for n in (1, 2):
            await client.publish({"n": n}, valid_for=60)
        summed = await client.subscribe(SUM, initial="valid")
        crash(local, HOME)
        await publish(client, 4)
        found = [(one.attributes["total"], one.initial) for one in await take(summed, 3)]
        assert found == [(1, True), (3, True), (7, False)]


@simulated
async def test_nothing_is_left_on_disk_of_a_closed_subscription() -> None:
    async with LocalCluster(config=SOON) as local, durable(local) as client:
        summed = await client.subscribe(SUM)
        await publish(client, 1)
        disk = session_disks(local)[HOME]
        assert disk.read().sessions[0].rule_states
        await summed.close()
        assert not disk.read().sessions[0].rule_states
        assert gauge(local, "folds") == gauge(local, "fold_bytes") == 0


def newer_format(saved):
    """Return a write that gives a saved row a format unknown to this release."""
    key = next(key for key, _, _ in saved.rule_states[0] if key.startswith(b"r"))
    return SaveRule(saved.session, 0, [], [(key, 0, msgspec.msgpack.encode([99, 0, 0, 0]))])


def older_release(saved):
    """Return the write of a release without durable rules, whose sessions have 18 fields."""
    return SaveSession(saved.session, msgspec.msgpack.encode(msgspec.msgpack.decode(saved.state)[:18]))


@pytest.mark.parametrize("written", [newer_format, older_release])
@simulated
async def test_a_state_that_another_release_has_spoilt_is_restarted(written) -> None:
    async with LocalCluster(config=SOON) as local, local.connect("p", **QUICK) as publisher:
        async with durable(local) as client:
            await client.subscribe(SUM)
        await publish(publisher, 1)
        disk = session_disks(local)[HOME]
        disk._write(written(disk.read().sessions[0]))
        crash(local, HOME)
        await publish(publisher, 2)
        assert gauge(local, "fold_restarts") == 1
        crash(local, HOME)
        await publish(publisher, 4)
        async with durable(local) as client:
            assert await totals(await client.subscribe(SUM), 4) == [1, "restarted", 2, 6]


@simulated
async def test_each_later_program_learns_that_a_rule_has_ended() -> None:
    rule = "n > 0 then when how_many(n) > 100 per all"
    async with LocalCluster(config=SOON) as local, local.connect("p", **QUICK) as publisher:
        async with durable(local) as client:
            await client.subscribe(rule)
        await publish(publisher, *range(1, 22))
        async with durable(local) as client:
            await until(lambda: bool(client._protocol.delivery.unsettled.ends))
        crash(local, HOME)
        await publish(publisher, 1)
        async with durable(local) as client:
            await until(lambda: bool(client._protocol.delivery.unsettled.ends))
            with pytest.raises(RefusedError, match="counts 20 at most"):
                await anext(await client.subscribe(rule))
            await until(lambda: not gauge(local, "folds"))


@pytest.mark.parametrize(("later", "expected"), [("n < 50", [20, 21]), ("n < 10", ["restarted", 1])])
@simulated
async def test_queued_results_are_delivered_only_if_the_permission_is_unchanged(later, expected) -> None:
    async with (
        LocalCluster(config=SOON, users=users("n < 50")) as local,
        local.connect("station", user="station", **QUICK) as station,
    ):
        async with durable(local, "ann", user="ann") as client:
            await client.subscribe(SUM)
        await publish(station, 20)
        await local.change_users(users(later))
        crash(local, HOME)
        await publish(station, 70, 1)
        async with durable(local, "ann", user="ann") as client:
            assert await totals(await client.subscribe(SUM), 2) == expected


@simulated
async def test_a_restarted_program_resumes_its_rule_even_if_it_requests_retained_messages() -> None:
    async with LocalCluster(config=SOON) as local, local.connect("p") as publisher:
        await publisher.publish({"n": 1}, valid_for=60)
        async with durable(local) as client:
            await client.subscribe(SUM, initial="valid")
        await publish(publisher, 2)
        async with durable(local) as client:
            assert await totals(await client.subscribe(SUM, initial="valid"), 2) == [1, 3]
            assert gauge(local, "folds") == 1


@simulated
async def test_reports_that_were_set_aside_come_once_after_a_crash() -> None:
    """The reports share a publisher and sequence, the pair that normally identifies duplicates on disk."""
    async with LocalCluster(config=SOON) as local, local.connect("p", **QUICK) as publisher:
        async with durable(local) as client:
            await client.subscribe("n > 0")
            await client.subscribe(SUM)
        await publish(publisher, 1, 2)
        session = machine_of(local, HOME).parts.resident_sessions.find("lab")
        assert session.set_aside([1]) == 2
        await publish(publisher, 4)
        session.set_aside([])
        await publish(publisher, 8)
        crash(local, HOME)
        await publish(publisher, 16)
        async with durable(local) as client:
            found = await take(await client.subscribe(SUM), 5)
            assert [(one.number, one.attributes["total"]) for one in found] == list(enumerate([1, 3, 7, 15, 31], 1))
