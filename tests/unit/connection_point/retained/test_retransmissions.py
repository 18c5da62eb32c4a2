"""A new subscription gets a retained message whose retransmission the matched output keeps from being delivered."""

import asyncio
import contextlib

import pytest

from cluster.config import Config, Layers, OutputSettings
from cluster.connection_point.retained.searches import Searches
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Peer
from cluster.testing import LocalCluster
from tests.support.cluster.contents import matched_rows
from tests.support.cluster.faults import crash, crash_slice, machine_of, stalled_lane
from tests.support.conversation import simulated

HOME, EXIT = Peer(CONNECTION_POINT, 0), Peer(EXIT_POINT, 0)
CONFIG = Config(layers=Layers(connection_points=2), output=OutputSettings(path="output"))
VALUES = [("oven", 100), ("fridge", 9), ("fridge", 10), ("fridge", 5), ("lamp", 3), ("door", 200)]


@contextlib.asynccontextmanager
async def after_a_crash(text, *, durable):
    """Yield a subscription that was opened before a crash, and whose search has been held back until the block ends.

    Only the values above 8 had matched anything, and all values have been retransmitted.
    """
    async with (
        LocalCluster(config=CONFIG) as cluster,
        cluster.connect("alarm") as alarm,
        cluster.connect("wall", durable=durable) as wall,
        cluster.connect("kitchen", connection_point=1) as kitchen,
    ):
        await alarm.subscribe("n > 8")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Searches, "ask_more", lambda *_: False)
            with stalled_lane(cluster, EXIT, HOME, is_lost=True):
                sent = [kitchen.publish({"n": n, "key": key}, valid_for=600, key=key) for key, n in VALUES]
                published = asyncio.gather(*sent)
                await asyncio.sleep(0.1)
                subscription = await wall.subscribe(text, initial="valid")
                crash_slice(cluster, EXIT)
            await published
            got = []
            yield cluster, got
        machine_of(cluster, HOME).parts.retained.searches.restart()
        cluster._schedule()
        with contextlib.suppress(TimeoutError):
            while True:
                got.append(await asyncio.wait_for(anext(subscription), 5))
        assert [row.sequence for *_, row in matched_rows(cluster._assembly.matched_disk)] == [1, 2, 3, 6]


@pytest.mark.parametrize("queue", ["in memory", "on disk", "restored"])
@simulated
async def test_a_subscription_gets_each_keys_newest_value_and_no_older_one(queue):
    async with after_a_crash("n > 0", durable=queue != "in memory") as (cluster, got):
        if queue == "restored":
            crash(cluster, HOME)
            await asyncio.sleep(10)
    assert [(one.attributes["n"], one.initial) for one in got] == [(100, True), (5, True), (3, True), (200, False)]


@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_a_rule_ends_on_the_newest_value(durable):
    async with after_a_crash("key == 'fridge' then show last(n) as n", durable=durable) as (_, got):
        pass
    assert [one.attributes["n"] for one in got] == [5]
