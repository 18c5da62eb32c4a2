"""Defined conditions on a real Ray cluster survive scaling and a kill of their connection point."""

import asyncio
import contextlib
import os
import signal
from itertools import accumulate

import pytest

from actors.launch import launch
from bench.common.process import free_ports
from cluster import connect, connect_sync
from cluster.config import ClientPort, Config, FoldingSettings, Layers
from tests.live.durable_support import pytestmark as live_marks
from tests.live.recovery_support import back, member
from tests.support.processes import PATIENT, eventually
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = live_marks


class Numbers:
    """Publishes 1, 2, 3 ... until `done`. `sums` holds the results received for each condition."""

    def __init__(self):
        self.count = 0
        self.done = False
        self.sums = {"sum": [], "sum-of-sums": []}

    async def publish(self, client):
        while not self.done:
            await client.publish_many([{"x": self.count + step} for step in range(1, 6)])
            self.count += 5

    async def read(self, subscription):
        async for one in subscription:
            sums = self.sums[one.attributes["condition"]]
            if not (one.redelivered and one.number <= len(sums)):  # skip the session's redeliveries
                sums.append(one.attributes["x"])

    async def more(self):
        before = self.count
        await eventually(lambda: len(self.sums["sum-of-sums"]) >= before + 200)


@pytest.mark.slow
def test_each_result_is_published_once_while_its_home_leaves_and_is_killed(tmp_path):
    port = free_ports(2)
    url = f"kittiwake://127.0.0.1:{port}"
    config = Config(
        name="conditions",
        data_directory=str(tmp_path),
        layers=Layers(connection_points=2),
        client_port=ClientPort(port=port),
        timing=PATIENT,
        conditions={"sum": "x is number then show sum(x) as x"},
    )
    numbers = Numbers()

    def define():
        with connect_sync(url) as client:
            client.define("sum", config.conditions["sum"])  # returns once the condition is running
            client.define("sum-of-sums", of="sum", show="sum(x) as x")
            client.undefine(client.define("passing", every=1).name)
            return [(one.name, one.kind) for one in client.conditions()]

    async def disturb(broker):
        await numbers.more()
        assert {one["connection_point"] for one in await broker.admin.conditions()} == {0, 1}
        assert (await broker.admin.scale(connection_points=1, timeout_s=WAIT_LIMIT_S))["state"] == "done"
        await numbers.more()
        former = await member(broker, "connection_point", 0)
        os.kill(former["pid"], signal.SIGKILL)
        await back(broker, "connection_point", 0, former)
        await numbers.more()
        numbers.done = True

    async def story():
        async with launch(config) as broker, contextlib.AsyncExitStack() as stack:
            assert await asyncio.to_thread(define) == [("sum", "configured"), ("sum-of-sums", "defined")]
            # Only now, because this session lands on either connection point, and would affect the placement.
            client = await stack.enter_async_context(connect(url, client_id="wall", durable=True))
            reading = asyncio.create_task(numbers.read(await client.subscribe("exists condition")))
            await asyncio.gather(numbers.publish(client), disturb(broker))
            await eventually(lambda: all(len(sums) >= numbers.count for sums in numbers.sums.values()))
            reading.cancel()
            async with connect(url) as newcomer:
                present = await anext(await newcomer.subscribe("condition == 'sum'", initial="valid"))
                assert (present.number, present.initial) == (numbers.count, True)

    asyncio.run(asyncio.wait_for(story(), 4 * WAIT_LIMIT_S))
    assert numbers.sums["sum"] == list(accumulate(range(1, numbers.count + 1)))
    assert numbers.sums["sum-of-sums"] == list(accumulate(numbers.sums["sum"]))


@pytest.mark.slow
def test_a_divided_condition_counts_each_reading_once_while_it_spreads_and_a_part_is_killed(tmp_path):
    port = free_ports(2)
    config = Config(
        name="divided",
        data_directory=str(tmp_path),
        layers=Layers(connection_points=2),
        client_port=ClientPort(port=port),
        timing=PATIENT,
        folding=FoldingSettings(divide_keys=10),
        conditions={"count": "x is number then show count() as n per station"},
    )
    counts = {station: [] for station in range(100)}
    received = set()
    rounds, done = 0, False

    async def publish(client):
        nonlocal rounds
        while not done:
            await client.publish_many([{"station": one, "x": 1} for one in counts])
            rounds += 1
            await asyncio.sleep(0.05)

    async def read(subscription):
        async for one in subscription:
            if not (one.redelivered and one.number in received):  # skip the session's redeliveries
                received.add(one.number)
                counts[one.per].append(one.attributes["n"])

    async def counted(least):
        await eventually(lambda: all(len(one) >= least for one in counts.values()))

    async def spread(broker, cores):
        while [one["share"] for one in (await broker.admin.conditions())[0]["spread"]] != [1 / cores] * cores:
            await asyncio.sleep(0.1)
        await counted(rounds + 3)

    async def disturb(broker):
        nonlocal done
        await spread(broker, 2)
        assert (await broker.admin.scale(connection_points=3, timeout_s=WAIT_LIMIT_S))["state"] == "done"
        await spread(broker, 3)
        former = await member(broker, "connection_point", 1)
        os.kill(former["pid"], signal.SIGKILL)
        await back(broker, "connection_point", 1, former)
        await spread(broker, 3)
        done = True

    async def story():
        url = f"kittiwake://127.0.0.1:{port}"
        async with launch(config) as broker, connect(url, client_id="wall", durable=True) as client:
            await client.define("count", config.conditions["count"])  # returns once the condition is running
            reading = asyncio.create_task(read(await client.subscribe("condition == 'count'")))
            await asyncio.gather(publish(client), disturb(broker))
            await counted(rounds)
            reading.cancel()
            async with connect(url) as newcomer:
                retained = await (await newcomer.subscribe("condition == 'count'", initial="valid")).caught_up()
                assert sorted((one.per, one.attributes["n"]) for one in retained) == [(one, rounds) for one in counts]

    asyncio.run(asyncio.wait_for(story(), 4 * WAIT_LIMIT_S))
    assert counts == {station: list(range(1, rounds + 1)) for station in counts}
