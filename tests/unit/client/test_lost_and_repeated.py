"""Shows those exceptions of docs/reference/guarantees.md that need the SDK."""

import asyncio

import pytest

from cluster.client.core import served
from cluster.config import config_from
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, Peer
from cluster.testing import LocalCluster
from tests.support.cluster.durable import QUICK, durable, publish
from tests.support.cluster.faults import connection_points_of, crash, cut, machine_of, stalled_lane
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest
from tests.support.waiting import until

FIRST, SECOND, EXIT = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1), Peer(EXIT_POINT, 0)


async def numbers(stream):
    await asyncio.sleep(2)
    return [one.attributes["n"] for one in await rest(stream)]


@pytest.mark.parametrize(("is_durable", "count"), [(False, 1), (True, 2)])
@simulated
async def test_a_rule_loses_its_state_with_an_ordinary_session(is_durable, count):
    async with LocalCluster() as local, durable(local, durable=is_durable) as lab, local.connect() as sensor:
        counts = await lab.subscribe("exists x then show count() as n within 1h")
        await sensor.publish({"x": 1})
        assert await numbers(counts) == [1]
        cut(local, lab)
        await asyncio.sleep(1)
        await sensor.publish({"x": 1})
        assert (await rest(counts))[-1].attributes["n"] == count


@simulated
async def test_a_crash_leaves_a_condition_its_waiting_results_beyond_the_quota():
    config = config_from({"layers": {"connection_points": 2}, "durable": {"queue_messages": 4}})
    async with LocalCluster(config=config) as local:
        async with local.connect() as definer:
            await definer.define("echo", only="n >= 0")
        (home,) = (peer for peer in (FIRST, SECOND) if list(machine_of(local, peer).parts.resident_sessions))
        async with local.connect(connection_point=1 - home.slot) as client:
            results = await client.subscribe("condition == 'echo'")
            with stalled_lane(local, home, Peer(ACCESS_POINT, 0), is_lost=True):
                await client.publish_many(({"n": n} for n in range(20)), ack="none")
                await asyncio.sleep(1)
                assert [one.unsettled for one in machine_of(local, home).parts.resident_sessions] == [20]
                crash(local, home)
            assert await numbers(results) == list(range(20))


@pytest.mark.parametrize(("ack", "expected"), [("none", []), ("matched", [1])])
@simulated
async def test_a_crash_loses_a_publication_whose_publisher_does_not_wait(ack, expected):
    async with LocalCluster(connection_points=2) as local, local.connect(connection_point=0) as lab:
        stream, sensor = await lab.subscribe(), await local.connect(connection_point=1, **QUICK)

        async def publish_and_exit():
            await sensor.publish({"n": 1}, ack=ack)
            await sensor.close(timeout_s=0)

        with stalled_lane(local, SECOND, Peer(ACCESS_POINT, 0), is_lost=True):
            publishing = asyncio.create_task(publish_and_exit())
            await asyncio.sleep(0.1)
            crash(local, SECOND)
        await publishing
        assert await numbers(stream) == expected


@pytest.mark.parametrize(("event", "expected"), [("nothing", []), ("crash", [1]), ("move", [1])])
@simulated
async def test_a_change_of_context_fetches_a_retained_message_again_after_a_crash_or_a_move(event, expected):
    async with LocalCluster(connection_points=2) as local, durable(local, connection_point=1) as lab:
        async with local.connect(connection_point=0) as sensor:
            await sensor.publish({"n": 1}, valid_for=600)
        await lab.set_context(wanted=1)
        stream = await lab.subscribe("n == $wanted", initial="valid")
        assert await numbers(stream) == [1]
        await lab.set_context(wanted=2)
        if event == "crash":
            crash(local, SECOND)
        elif event == "move":
            await local.admin.scale(connection_points=1)
        await asyncio.sleep(2)
        await lab.set_context(wanted=1)
        assert await numbers(stream) == expected


@pytest.mark.parametrize(("limit", "expected"), [(1, [1]), (2, [])])
@simulated
async def test_a_subscription_with_since_repeats_the_publishers_that_it_has_forgotten(monkeypatch, limit, expected):
    monkeypatch.setattr(served, "PAST_PUBLISHERS_KEPT", limit)
    config = config_from({"output": {"path": "output", "all": True}})
    async with LocalCluster(config=config) as local, local.connect(**QUICK) as lab:
        stream = await lab.subscribe("exists n", since="now")
        await asyncio.sleep(0.1)
        async with local.connect() as first, local.connect() as second:
            await publish(first, 1)
            await publish(second, 2)
            assert [(await anext(stream)).attributes["n"] for _ in range(2)] == [1, 2]
            cut(local, lab)
            assert await numbers(stream) == expected


@simulated
async def test_a_late_retransmission_reaches_a_partition_that_has_moved():
    config = config_from({"layers": {"connection_points": 2}, "durable": {"publisher_away_s": 2}})
    async with LocalCluster(config=config) as local, local.connect(connection_point=0, **QUICK) as lab:
        neighbour = await lab.subscribe("exists n")
        member = await local.connect(connection_point=1, **QUICK)
        group = await member.subscribe("exists n", group="g", per="n", durable=True, partitions=2)
        sensor = await local.connect("sensor", instance=7, connection_point=1)
        with stalled_lane(local, EXIT, SECOND, is_lost=True):
            await sensor.publish_many([{"n": n} for n in range(12)], ack="none")
            await asyncio.sleep(0.1)
            await sensor.close(timeout_s=0)
            crash(local, SECOND)
        early = set(await numbers(group))
        assert len(early) < 12
        await local.admin.scale(connection_points=1)
        await until(lambda: len(connection_points_of(local)) == 1)
        await asyncio.sleep(30)
        async with local.connect("sensor", instance=7) as returned:
            await returned.publish_many([{"n": n} for n in range(12)])
        assert early | set(await numbers(group)) == set(range(12))
        assert await numbers(neighbour) == list(range(12))
        await member.close()
