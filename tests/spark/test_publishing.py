"""Results return to a real broker once, and no analysis takes them as readings."""

from __future__ import annotations

import asyncio
from datetime import UTC, date, datetime
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from cluster.client import connect
from cluster.output.reader import open_log
from cluster.output.rows import attributes_of
from cluster.spark import follow, number, read, text
from cluster.spark.jobs.readings import ReadingColumns
from cluster.spark.jobs.readings import readings as readings_in
from cluster.spark.publishing import publish_rows
from tests.spark.query import finish, forget_last_batch
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.output.rows import append, readings


def published(directory: Path, action) -> list[dict]:
    """Call `action` with the URL of a broker, and return all that the broker's output has afterwards."""

    async def serve() -> None:
        async with edge_broker(directory, output={"path": "output", "all": True}) as broker:
            await asyncio.to_thread(action, broker.url)

    asyncio.run(serve())
    log = open_log(directory / "output")
    return [attributes_of(row) for one in log.segments() for row in log.read(one).to_pylist()]


def instances(directory: Path) -> set[int]:
    log = open_log(directory / "output")
    return {instance for one in log.segments() for instance in log.read(one)["instance"].to_pylist()}


@conversation
async def test_a_subscriber_gets_the_batches_of_a_stream_once(tmp_path: Path) -> None:
    async with edge_broker(tmp_path) as broker, connect(broker.url) as client:
        results = await client.subscribe("n >= 0")
        for batch in (0, 1, 1, 2**29):
            rows = [pa.record_batch({"n": [batch, batch + 0.5]})]
            await asyncio.to_thread(publish_rows, rows, broker.url, name="means", batch="q", number=batch)
        found = [await anext(results) for _ in range(6)]
    assert [one.attributes["n"] for one in found] == [0, 0.5, 1, 1.5, 2**29, 2**29 + 0.5]


def test_a_batch_that_a_crash_interrupted_is_completed(spark: SparkSession, tmp_path: Path) -> None:
    start, day = datetime(2026, 1, 1, tzinfo=UTC), date(2026, 1, 1)
    rows = pa.record_batch({"mean": [1.0, 2.0, float("nan")], "start": [start] * 3, "day": [day] * 3})
    published(tmp_path, lambda url: publish_rows([rows[:2]], url, name="air_1h", batch="q", number=1))

    def again(url: str) -> None:
        publish_rows([rows], url, name="air_1h", batch="q", number=1)
        publish_rows([rows[:1]], url, name="air_1h", batch="q", number=2**29)

    same = {"start": start.timestamp(), "day": "2026-01-01", "kittiwake.result": "air_1h"}
    assert published(tmp_path, again) == [{"mean": one, **same} for one in (1.0, 2.0, None, 1.0)]
    assert len(instances(tmp_path)) == 1
    assert readings_in(read(spark, str(tmp_path / "output"), native=True), ReadingColumns()).count() == 0


@pytest.mark.slow
def test_a_stream_publishes_a_repeated_batch_once(spark: SparkSession, tmp_path: Path) -> None:
    def run(url: str, tasks: int) -> None:
        rows = follow(spark, str(tmp_path / "log")).select("sequence", text("station"), number("no2").alias("a.b"))
        writer = rows.repartition(tasks).writeStream.format("kittiwake").option("name", "copy")
        writer = writer.option("checkpointLocation", str(tmp_path / "state")).trigger(availableNow=True)
        finish(lambda: writer.start(url))

    def twice(url: str) -> None:
        spark._jvm.SparkSession.setActiveSession(spark._jsparkSession)  # Spark looks up writers by thread
        append(tmp_path / "log", 0, readings(0, 40))
        run(url, 2)
        forget_last_batch(tmp_path / "state")
        append(tmp_path / "log", 0, readings(40, 10))
        run(url, 3)

    assert [one["sequence"] for one in published(tmp_path / "broker", twice)] == list(range(50))
    assert len(instances(tmp_path / "broker")) == 1
