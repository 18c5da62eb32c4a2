"""Runs the manual's Spark example unchanged."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from cluster.readings.generator import CityGenerator
from tests.spark.query import CAME_TOO_LATE
from tests.support import manual
from tests.support.output.rows import append, make_row

HOUR_US = 3_600_000_000
START_US = 1_735_689_600_000_000  # 2025-01-01


@pytest.fixture
def _closing_batch(spark: SparkSession) -> Iterator[None]:
    """Restore Spark's default, with which the example's last batch writes the closed windows."""
    spark.conf.set("spark.sql.streaming.noDataMicroBatches.enabled", "true")
    yield
    spark.conf.set("spark.sql.streaming.noDataMicroBatches.enabled", "false")


@pytest.mark.usefixtures("_closing_batch")
def test_the_example(spark: SparkSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (program,) = manual.blocks(manual.marked("how-to/analyse-with-spark.md", "spark"), "python")
    assert len([line for line in program.splitlines() if line and not line.startswith("#")]) <= 20
    rows = [
        make_row(number, reading, time_us=START_US + number * HOUR_US // 100)
        for number, reading in enumerate(CityGenerator(600, seed=3))
    ]
    append(tmp_path / "out", 0, rows[::2])
    append(tmp_path / "out", 1, rows[1::2])
    for name in ("out/", "state/", "hours/"):  # the JVM resolves relative paths from its own directory
        assert f'"{name}"' in program
        program = program.replace(f'"{name}"', repr(str(tmp_path / name)))
    while True:
        try:
            exec(compile(program, "example", "exec"), {})
            break
        except PySparkException as error:
            if CAME_TOO_LATE not in str(error):
                raise
    said = capsys.readouterr().out
    high = [row for row in rows if row.attributes["station_type"] == "UT" and _no2(row.attributes.get("no2")) > 15]
    stations = {str(row.attributes["station"]) for row in high}
    assert stations
    for station in stations:
        count = sum(row.attributes["station"] == station for row in high)
        assert re.search(rf"\|\s*{re.escape(station)}\|\s*{count}\|", said)
    hours = spark.read.parquet(str(tmp_path / "hours")).collect()
    # The last hour is not over: the watermark has not passed its end.
    assert sum(row["count"] for row in hours) == 500


def _no2(value: object) -> float:
    return value if isinstance(value, float) else float("-inf")
