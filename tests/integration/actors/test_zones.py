"""Conditions with `in_zone` on a real broker: the stored past, and a backup."""

import asyncio
import shutil

import pytest

from actors.broker.edge.broker import single_process_broker
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from cluster import connect
from cluster.config import load_config
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.rules.zones import IN_PORT, IN_TOWN, IN_YARD, PORT, TOWN, YARD, watching

pytestmark = pytest.mark.full


async def events(results, count):
    return [(one.what, *one.per) for one in [await anext(results) for _ in range(count)]]


@pytest.mark.parametrize(
    ("clause", "expected"),
    [
        ("since 1h", [("entered", "v", "town"), ("entered", "v", "yard"), ("left", "v", "yard")]),
        ("warm 1h", [("entered", "v", "town")]),
    ],
)
@conversation
async def test_a_condition_reads_the_past_and_continues_live(tmp_path, clause, expected):
    async with edge_broker(tmp_path, output={"path": "output", "all": True}) as broker, connect(broker.url) as client:
        await client.publish_many([{"van": "v", **IN_YARD}, {"van": "v", **IN_TOWN}], ack="stored")
        results = await client.subscribe("condition == 'z'")
        await client.define("z", watching(YARD, TOWN, PORT, rest=f"per van {clause}"))
        assert await events(results, len(expected)) == expected
        await client.publish({"van": "v", **IN_PORT})
        assert await events(results, 2) == [("left", "v", "town"), ("entered", "v", "port")]


@conversation
async def test_a_backup_has_the_zones_and_who_is_in_them(tmp_path):
    (original := tmp_path / "original").mkdir()
    (path := original / "broker.yaml").write_text("data_directory: data\nclient_port: {port: 0}\nmetrics: {port: 0}")
    async with single_process_broker(load_config(path)) as broker, connect(broker.url) as client:
        await client.define("z", watching(YARD, TOWN, PORT))
        results = await client.subscribe("condition == 'z'")
        await client.publish({"van": "v", **IN_YARD})
        await events(results, 2)
        await asyncio.to_thread(make_backup, load_config(path), path, tmp_path / "b.zip")
    shutil.rmtree(original)
    restore_backup(tmp_path / "b.zip", tmp_path / "new")
    restored = single_process_broker(load_config(tmp_path / "new" / "broker.yaml"))
    async with restored as broker, connect(broker.url) as client:
        assert list(await broker.admin.zones("z")) == [PORT, TOWN, YARD]
        results = await client.subscribe("condition == 'z'")
        await client.publish({"van": "v", **IN_PORT})
        live = (one async for one in results if one.what == "left" or "port" in one.per)  # `entered` may be repeated
        assert await events(live, 3) == [("left", "v", "town"), ("left", "v", "yard"), ("entered", "v", "port")]
