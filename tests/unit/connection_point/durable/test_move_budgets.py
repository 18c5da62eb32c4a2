"""A migration drops nothing, even if what moves exceeds a budget of the connection point that takes it."""

import asyncio

import pytest

from cluster.config import Config, Durable, FoldingSettings, Layers, ValidSettings
from cluster.coordinator.scaling import ScaleRequests
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, durable, take
from tests.support.cluster.faults import (
    connection_points_of,
    crash,
    gauge,
    machine_of,
)
from tests.support.conversation import conversation, simulated
from tests.support.waiting import until

CONFIG = Config(layers=Layers(connection_points=2), durable=Durable(total_bytes=150_000))


@pytest.fixture(autouse=True)
def _queues_grow_after_the_check(monkeypatch):
    monkeypatch.setattr(ScaleRequests, "_check_leavers", lambda *_, **__: None)


async def publish(local, numbers):
    async with local.connect("p") as publisher:
        for n in numbers:
            for name in ("stays", "moves"):  # equal messages would be shared, and count once
                await publisher.publish({"n": n, "to": name, "text": "x" * 10_000})


async def fill_and_move(local):
    for slot, name in enumerate(("stays", "moves")):
        async with durable(local, name, connection_point=slot) as client:
            await client.subscribe(f'to == "{name}"')
    await publish(local, range(10))
    await local.admin.scale(connection_points=1)


@conversation
async def test_nothing_is_dropped_on_arrival_or_by_later_publications_or_a_restart():
    async with LocalCluster(config=CONFIG) as local:
        await fill_and_move(local)
        await publish(local, [10, 11])
        assert gauge(local, "dropped_quota") == 0
        crash(local, HOME)
        await until(lambda: local.status()["recovered"] == 1)
        await publish(local, [12, 13])
        assert gauge(local, "durable_bytes") > 280_000
        for name in ("stays", "moves"):
            async with durable(local, name) as client:
                assert [n for n, _ in await take(await client.take_up(0), 14)] == list(range(14))
        usage = machine_of(local, HOME).parts.resident_sessions.usage
        await until(lambda: usage.limit == CONFIG.durable.total_bytes)


@conversation
async def test_the_queues_stay_bounded_after_a_move():
    async with LocalCluster(config=CONFIG) as local:
        await fill_and_move(local)
        await publish(local, range(10, 50))
        assert 250_000 < gauge(local, "durable_bytes") <= 300_000


@pytest.mark.parametrize(("limit", "count"), [("queue_bytes", 10), ("total_bytes", 9)])
@conversation
async def test_disconnecting_a_client_for_its_move_does_not_trim_its_queue(limit, count):
    config = Config(layers=CONFIG.layers, durable=Durable(**{limit: 150_000}))
    async with LocalCluster(config=config) as local, durable(local, connection_point=1) as client:
        await client.subscribe("n >= 0", policy="block")
        await publish(local, range(count))  # a quarter beyond `total_bytes`, this would wait for the client to read
        await local.admin.scale(connection_points=1)
        assert gauge(local, "durable_bytes") > 20_000 * count


@pytest.mark.full
@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_rule_state_that_arrives_evicts_none(restarts):
    config = Config(layers=CONFIG.layers, folding=FoldingSettings(bytes=100_000))
    async with LocalCluster(config=config) as local:
        for slot in range(2):
            async with durable(local, f"c{slot}", connection_point=slot) as client:
                await client.subscribe("n >= 0", when="n >= 0", per="n")

        async def report(size):
            async with local.connect("p") as publisher:
                for n in range(4):
                    await publisher.publish({"n": n, "text": "x" * size})

        await report(10_000)
        await local.admin.scale(connection_points=1)
        if restarts:
            crash(local, HOME)
            await until(lambda: local.status()["recovered"] == 1)
        await report(11_000)
        await publish(local, [4])
        await asyncio.sleep(2)
        assert gauge(local, "fold_rows") == 10
        for slot in range(2):
            async with durable(local, f"c{slot}") as client:
                await (await client.take_up(0)).close()
        rows = machine_of(local, HOME).parts.rule_runner.budgets.rows
        await until(lambda: rows.fill_with(100_000) == 1)


@simulated
async def test_retained_publications_arrive_whole_and_survive_a_restart():
    async with LocalCluster(config=Config(layers=CONFIG.layers, valid=ValidSettings(publications=4))) as local:
        for slot in range(2):
            async with local.connect(f"p{slot}", connection_point=slot) as publisher:
                for n in range(4):
                    await publisher.publish({"n": n}, valid_for=600, key=f"{slot}/{n}" if n else None)
        await local.admin.scale(connection_points=1)
        crash(local, HOME)
        await until(lambda: local.status()["recovered"] == 1)
        assert gauge(local, "valid_publications") == 8


@conversation
async def test_further_moves_add_no_budget():
    async with LocalCluster(config=CONFIG) as local:
        await fill_and_move(local)
        for _ in range(3):
            await local.admin.replace("connection_point", connection_points_of(local)[0].slot)
            await publish(local, range(20))
        assert 250_000 < gauge(local, "durable_bytes") <= 300_000
