"""Spark finds the same readings at the same times by every way in, and dates them as sinks and the map do."""

import asyncio
import json
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from actors.services.web.output import attributes_in, microseconds_in
from cluster.output.reader import open_log
from cluster.payloads.reading_time import reading_time_s
from cluster.readings.reading import ReadingColumns
from cluster.spark import number, read, text
from cluster.spark.jobs.readings import station_readings
from tests.spark.support import ACCEPTED_S, plain, write
from tests.support.brokers.ways_in import SECTIONS, WAYS, first_accepted, send_by_every_way, stream_of
from tests.support.inputs.publications import CASES, NOW
from tests.support.web.http_api import api_of


def test_every_way_in_gives_the_same_readings(spark: SparkSession, tmp_path: Path) -> None:
    sent = stream_of(0, 30)

    async def send() -> None:
        async with api_of(tmp_path / "city", **SECTIONS) as api:
            await send_by_every_way(api, tmp_path, 0, sent)

    asyncio.run(send())
    log, accepted = open_log(tmp_path / "city" / "output"), {}
    for table in map(log.read, log.segments()):
        for one, accepted_us in zip(attributes_in(table), microseconds_in(table, "time_accepted"), strict=True):
            accepted[one["way"], one["n"]] = first_accepted(one, accepted_us / 1e6)
    columns = ReadingColumns(groups=("way",), station="truck")  # or each way would replace the readings of another
    found = station_readings(plain(tmp_path / "city" / "output").read(spark), columns, way=text("way"), n=number("n"))
    rows = found.where("quantity = 'temp'").select("way", "n", "station", "value", F.unix_micros("time")).collect()
    assert sorted(map(tuple, rows)) == sorted(
        (way, one["n"], f"{way}, {one['truck']}", one["temp"], round(one.get("time", accepted[way, one["n"]]) * 1e6))
        for way in WAYS
        for one in sent
    )
    output = str(tmp_path / "city" / "output")
    stored = read(spark, output, columns=["payload"], filter="topic matches 'single/#'", native=True)
    assert sorted(bytes(one.payload) for one in stored.collect()) == sorted(
        json.dumps(one | {"way": way}).encode() for way in ("mqtt", "edge", "link") for one in sent
    )


def test_the_time_of_a_forwarded_reading(spark: SparkSession, tmp_path: Path) -> None:
    def moved(value):
        return value - NOW + ACCEPTED_S if type(value) in (int, float) and value > NOW / 2 else value

    given = [{name: moved(value) for name, value in one.items()} | {"temp": 1.0} for one, _ in CASES]
    rows = station_readings(plain(write(tmp_path, given)).read(spark), ReadingColumns()).select(
        "offset", F.unix_micros("time")
    )
    assert sorted(map(tuple, rows.collect())) == [
        (place, round(reading_time_s(one, ACCEPTED_S) * 1e6)) for place, one in enumerate(given)
    ]
