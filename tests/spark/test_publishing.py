"""Results return to a real broker once, and no analysis takes them as readings."""

import asyncio
import contextlib
from datetime import UTC, date, datetime
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession
from pyspark.sql.types import StructType

from cluster.client import connect
from cluster.client.address import parse_url
from cluster.errors import ConnectionLostError
from cluster.output.reader import open_log
from cluster.output.rows import attributes_of
from cluster.readings.reading import ReadingColumns
from cluster.spark import follow, number, read, text
from cluster.spark.jobs.readings import station_readings
from cluster.spark.publishing import publish_rows
from cluster.spark.writer import BatchWriter, TaskRows
from tests.spark.query import finish, forget_last_batch
from tests.support.brokers.edge import edge_broker, write_users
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
    assert station_readings(read(spark, str(tmp_path / "output"), native=True), ReadingColumns()).count() == 0


@conversation
async def test_a_user_publishes_results(tmp_path: Path) -> None:
    write_users(tmp_path, ana={"publish": "all", "receive": "all"})
    login = {"user": "ana", "password": "ana"}
    async with edge_broker(tmp_path) as broker, connect(broker.url, **login) as client:
        results = await client.subscribe()
        await asyncio.to_thread(publish_rows, [pa.record_batch({"n": [1]})], broker.url, name="m", batch="q", **login)
        assert (await anext(results)).publisher == "ana/spark-m"


@pytest.mark.slow
@conversation
async def test_the_timeout_limits_an_outage_during_and_before_a_batch(tmp_path: Path) -> None:
    tasks = [TaskRows("", [pa.record_batch({"n": range(500_000)})])]
    async with edge_broker(tmp_path) as broker, connect(broker.url) as client:
        first = await client.subscribe("n == 0")
        writer = BatchWriter({"path": broker.url, "timeout": "1s"}, StructType(), False)
        commit = asyncio.create_task(asyncio.to_thread(writer.commit, tasks))
        await anext(first)
    with pytest.raises(TimeoutError, match="rows were published"):
        await commit
    with pytest.raises(ConnectionLostError, match="within 1 s"):
        await asyncio.to_thread(writer.commit, tasks)


def test_a_dataframe_is_published_in_order_with_its_times(spark: SparkSession, tmp_path: Path) -> None:
    def write(url: str) -> None:
        spark._jvm.SparkSession.setActiveSession(spark._jsparkSession)  # Spark looks up writers by thread
        values = "timestamp'2025-06-01 14:00:00' as t", "double('inf') as v", "interval 90 seconds as d"
        frame = spark.range(3, 0, -1, numPartitions=4).selectExpr("id", *values)
        frame.write.format("kittiwake").mode("append").save(url)

    zone = spark.conf.get("spark.sql.session.timeZone")
    spark.conf.set("spark.sql.session.timeZone", "Europe/Madrid")
    try:
        assert published(tmp_path, write) == [{"id": n, "t": 1748779200.0, "v": None, "d": 90.0} for n in (3, 2, 1)]
    finally:
        spark.conf.set("spark.sql.session.timeZone", zone)


@pytest.mark.slow
def test_a_stream_outlasts_a_restart_of_the_broker(spark: SparkSession, tmp_path: Path) -> None:
    async def restart() -> None:
        append(tmp_path / "log", 0, readings(0, 10))
        writer = follow(spark, str(tmp_path / "log"), columns=["sequence"]).writeStream.format("kittiwake")
        output = {"path": "output", "all": True}
        with contextlib.ExitStack() as stopping:
            async with edge_broker(tmp_path / "broker", output=output) as broker:
                query = writer.start(broker.url, name="copy", checkpointLocation=str(tmp_path / "state"))
                stopping.callback(query.stop)
                await asyncio.to_thread(query.processAllAvailable)
                ((_, port),) = parse_url(broker.url)
            append(tmp_path / "log", 0, readings(10, 10))
            assert not query.awaitTermination(20)  # twice the time for which the SDK tries to connect by default
            async with edge_broker(tmp_path / "broker", output=output, client_port={"port": port}):
                await asyncio.to_thread(query.processAllAvailable)

    asyncio.run(restart())
    assert [one["sequence"] for one in published(tmp_path / "broker", lambda _: None)] == list(range(20))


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
