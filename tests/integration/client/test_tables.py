"""The blocking client publishes tables and iterables from different threads, with the same errors."""

import asyncio
import math

import polars as pl
import pytest

from cluster.client import connect_sync
from cluster.errors import RejectedError
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation


@conversation
async def test_an_invalid_row_does_not_hide_an_outage(tmp_path):
    async with edge_broker(tmp_path) as broker:
        client = await asyncio.to_thread(connect_sync, broker.url, timeout_s=0.05)
    try:
        with pytest.raises(TimeoutError, match="the first 0 rows were published"):
            client.publish_many([{"v": 1}, {"v": math.inf}])
    finally:
        client.close(0)


@conversation
async def test_the_blocking_client_names_the_row_too(tmp_path):
    def publish(rows):
        with connect_sync(broker.url) as client, pytest.raises(RejectedError, match="row 2; the first 2") as caught:
            client.publish_many(rows)
        assert (list(caught.value.rows), caught.value.published, client.acknowledged) == ([2], 2, 2)

    frame = pl.DataFrame({"v": [1.0, None, math.inf, 4.0]})
    async with edge_broker(tmp_path) as broker:
        for rows in (frame, frame.to_dicts()):
            await asyncio.to_thread(publish, rows)
