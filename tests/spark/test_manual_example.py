"""Runs the manual's Spark examples unchanged."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from bench.spark import meters
from cluster.config.pipeline import TableSettings
from cluster.output.disk import LocalDisk
from cluster.output.identity import ensure_id
from cluster.output.reader import open_log
from cluster.readings.formats import list_inputs
from cluster.spark.pipeline.staging import ImportOptions, request_import
from tests.spark.query import CAME_TOO_LATE
from tests.spark.support import Lake
from tests.support import manual
from tests.support.output.pipeline_oracle import rows_of
from tests.support.output.rows import append, make_row

PAGE = "how-to/analyse-with-spark.md"
HOUR_US = 3_600_000_000
START_US = 1_735_689_600_000_000  # 2025-01-01


@pytest.fixture
def _closing_batch(spark: SparkSession, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restore Spark's defaults, with which the example's last batch writes the closed windows."""
    # In an earlier test's `foreachBatch`, `createDataFrame` makes the stream's copy of the session the active one.
    monkeypatch.setattr(SparkSession, "_activeSession", spark)
    spark.conf.unset("spark.sql.streaming.statefulOperator.allowMultiple")  # the tests of `exceedances` set it
    spark.conf.set("spark.sql.streaming.noDataMicroBatches.enabled", "true")
    yield
    spark.conf.set("spark.sql.streaming.noDataMicroBatches.enabled", "false")


def run(program: str, places: dict[str, object]) -> dict[str, Any]:
    """Run an example with absolute paths, because the JVM has its own working directory. Return its variables."""
    for name, place in places.items():
        assert f'"{name}"' in program
        program = program.replace(f'"{name}"', repr(str(place)))
    while True:
        try:
            exec(compile(program, "example", "exec"), names := {})
            return names
        except PySparkException as error:
            if CAME_TOO_LATE not in str(error):
                raise


@pytest.mark.usefixtures("_closing_batch")
def test_the_example(spark: SparkSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (program,) = manual.blocks(manual.marked(PAGE, "spark"), "python")
    assert len([line for line in program.splitlines() if line and not line.startswith("#")]) <= 20
    sent = [
        {"station": station, "station_type": kind, "time": (START_US + half * HOUR_US // 2) // 10**6, "no2": half}
        for half in range(12)
        for station, kind in (("Aguirre", "UT"), ("Retiro", "UF"))
    ]
    sent.append(sent[0] | {"no2": "21"})
    rows = [make_row(number, one, time_us=START_US + 30 * HOUR_US + number) for number, one in enumerate(sent)]
    append(tmp_path / "out", 0, rows[::2])
    append(tmp_path / "out", 1, rows[1::2])
    run(program, {name: tmp_path / name for name in ("out/", "state/", "hours/")})
    assert re.findall(r"\|\s*(\w+)\|2025-01-01\|\s*(\d+)\|\s*(\S+)\|", capsys.readouterr().out) == [
        ("Aguirre", "12", "21.0")
    ]
    hours = spark.read.parquet(str(tmp_path / "hours")).orderBy("device", "window").collect()
    # The last reading is of 05:30, so the watermark has closed the hours up to 03:00.
    assert [row["mean"] for row in hours] == [11.0, 2.5, 4.5, 0.5, 2.5, 4.5]


@pytest.mark.slow
def test_the_billing_examples(spark: SparkSession, tmp_path: Path) -> None:
    midnight_s = START_US // 10**6 + 297 * 86_400 - 7200  # 25 October in Madrid; the next day has 25 hours
    hours = range(1, 97 + 1)
    counters = {
        "good": {hour: 100 + hour for hour in hours},
        "offline": {hour: 100 + hour for hour in hours if not 12 < hour < 80},
        "replaced": {hour: 100 + hour if hour < 30 else hour - 30 for hour in hours},
        "stray": {hour: 0 if hour == 30 else 100 + hour for hour in hours},
    }
    sent = [
        {"meter": meter, "time": midnight_s + hour * 3600, "kwh": kwh}
        for meter, counter in counters.items()
        for hour, kwh in counter.items()
    ]
    lake = Lake(spark, tmp_path)
    meters.append(lake.log, pa.Table.from_pylist(sent))
    ensure_id(LocalDisk(lake.log))
    lake.start(meters=TableSettings(key="meter", every=("1d",), timezone="Europe/Madrid", stamps="end"))
    lake.run()
    # The import has another meter, a reading within the outage, and a correction.
    imported = [("old", 1, 0), ("old", 97, 96), ("offline", 49, 161), ("good", 24, 123.5), ("good", 49, "")]
    lines = [f"{meter},{midnight_s + hour * 3600},{kwh}" for meter, hour, kwh in imported]
    (path := tmp_path / "old.csv").write_text("\n".join(["meter,time,kwh", *lines]))
    files = list_inputs([path]).files
    request_import(open_log(lake.log), lake.settings, "meters", files, ImportOptions(), lambda _: None)
    lake.run()
    program = "\n".join(manual.blocks(manual.marked(PAGE, "billing"), "python"))
    names = run(program, {f"lake/{name}": f"{lake.to}/{name}" for name in ("meters", "meters_1d")})
    bills = {row.key: row for row in names["bills"].collect()}
    assert {meter: row.is_held for meter, row in bills.items()} == {
        meter: meter != "good" for meter in [*counters, "old"]
    }
    assert (bills["good"].month, bills["good"].kwh) == ("2025-10", 96)
    spread = {(row.meter, row.day.day): row.kwh for row in names["spread"].collect()}
    expected = {
        "good": [22.5, 25.5, 24, 24],
        "old": [23, 25, 24, 24],
        "offline": [11 + 49 * 12 / 37, 49 * 25 / 37, 19 * 24 / 31, 19 * 7 / 31 + 17],
    }
    for meter, days in expected.items():
        assert [spread[meter, day] for day in range(25, 29)] == pytest.approx(days, abs=1e-9, rel=0)


@pytest.mark.slow
def test_a_rebuild_with_the_derived_counter_ignores_zeros(spark: SparkSession, tmp_path: Path) -> None:
    (text,) = manual.blocks(manual.marked(PAGE, "zeros"), "yaml")
    table = msgspec.convert(msgspec.yaml.decode(text)["pipeline"]["tables"]["meters"], TableSettings)
    lake = Lake(spark, tmp_path)
    values = enumerate([100, 101, 0, 0, 104])
    lake.publish(*({"meter": "m1", "time": START_US // 10**6 + hour * 3600, "kwh": kwh} for hour, kwh in values))
    lake.start(meters=msgspec.structs.replace(table, derive={}))
    lake.run()
    assert [(row["increase"], row["resets"]) for row in rows_of(lake.to, "meters_1d")] == [(105, 1)]
    lake.start(meters=table)
    lake.rebuild("meters")
    lake.run()
    assert [(row["increase"], row["resets"]) for row in rows_of(lake.to, "meters_1d")] == [(4, 0)]
    assert [row["kwh_derived"] for row in lake.rows("meters")] == [100, 101, None, None, 104]
