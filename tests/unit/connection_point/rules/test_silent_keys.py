"""Silent keys make space for new ones."""

import asyncio

import msgspec
import pytest

from cluster.config import Config
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.rules.conditions import valid


@pytest.mark.full
@simulated
async def test_old_silence_gives_way_before_it_fills_the_retained_results():
    config = msgspec.convert({"folding": {"forget_s": 100}, "valid": {"publications": 16}}, Config)
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("quiet", silent="1s", per="k")
        for keys, wait_s in ((range(4), 190), (range(4, 8), 10)):
            await client.publish_many([{"k": key} for key in keys])
            await asyncio.sleep(wait_s)
        retained = sorted((one.what, one.attributes["k"]) for one in await valid(client, "quiet"))
        assert retained == [("silent", key) for key in range(4, 8)]
