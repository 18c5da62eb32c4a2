"""Jobs handle stations' name and time formats, wrong clocks, and 23-hour days."""

import itertools
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from cluster.payloads.reading_time import reading_time_s
from cluster.readings.limits import Limit, Limits
from cluster.readings.reading import ReadingColumns
from cluster.spark import number, text
from cluster.spark.jobs import exceedances, running, series, tables
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import Times, station_readings
from tests.spark import made
from tests.spark.support import ACCEPTED_S, plain, write

NOON = 1_772_366_400
"""1 March 2026, 12:00 UTC. The broker's acceptance times are half a year later."""


TIMES: list[tuple[Any, float]] = [
    (NOON, NOON),
    (NOON * 1_000, NOON),
    (NOON * 1_000_000, NOON),
    (NOON * 1_000_000_000, NOON),
    (NOON + 0.25, NOON + 0.25),
    (NOON * 1e3, NOON),
    (str(NOON), NOON),
    ("2026-03-01T12:00:00Z", NOON),
    ("2026-03-01 12:00", NOON),
    (" 2026/03/01 12:00:30 ", NOON + 30),
    ("2026-03-01T13:00:00.5+01:00", NOON + 0.5),
    ("2026-03-01T13:00:00+0100", NOON),
    ("2026-03-01T13:00+01:00", NOON),
    ("2026-03-01t12:00z", NOON),
    ("2026-03-01T13:00:00+01:00[Europe/Madrid]", NOON),
    ("2026-03-01 13:00:00.25 +0100 CET", NOON + 0.25),
    ("2026.3.1 12:00:00 UTC", NOON),
    ("20260301T120000Z", NOON),
    ("2026-03-01_12:00:00,5", NOON + 0.5),
    ("2026-03-01", NOON - 12 * 3600),
    ("0001-01-01T00:00:00+01:00", ACCEPTED_S),
    ("12:00", ACCEPTED_S),
    ("at noon", ACCEPTED_S),
    (1e300, ACCEPTED_S),
    (2**64 - 1, ACCEPTED_S),
    (ACCEPTED_S + 92 * 86_400, ACCEPTED_S),
    (ACCEPTED_S + 3_000, ACCEPTED_S + 3_000),
    (None, ACCEPTED_S),
]


def test_zone_names_and_the_publishers_clock_count_only_on_request(spark: SparkSession, tmp_path: Path) -> None:
    times = ["2026-03-01 13:00:00 CET", "2026-03-01T13:00:00 Europe/Madrid", "12:00", None]
    log = plain(write(tmp_path, [{"no2": 1.0, "time": time} for time in times])).read(spark, series.COLUMNS)
    log = log.withColumn("time_published", F.timestamp_seconds(F.lit(NOON + 7)))
    for is_on, right in ((False, [ACCEPTED_S] * 4), (True, [NOON, NOON, NOON + 7, NOON + 7])):
        found = station_readings(log, ReadingColumns(zone_names=is_on, time_published=is_on))
        assert [one for _, one in sorted(found.select("offset", F.unix_seconds("time")).collect())] == right


def test_times_as_stations_write_them(spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = plain(write(tmp_path, [{"no2": 1.0, "time": time} for time, _ in TIMES])).read(spark)
    columns = ReadingColumns()
    rows = station_readings(log, columns).select("offset", F.unix_micros("time")).collect()
    assert {offset: us / 1e6 for offset, us in map(tuple, rows)} == {
        place: right for place, (_, right) in enumerate(TIMES)
    }
    counted = running.count_times(log, columns)
    assert counted == Times(publications=len(TIMES), without=1, unread=4, ahead=2, unnamed=len(TIMES))
    assert [reading_time_s({"time": time}, ACCEPTED_S) for time, _ in TIMES] == [right for _, right in TIMES]
    said: list[str] = []
    monkeypatch.setattr(series, "batch", lambda log, options: [])
    running.run_batch("series", log, JobOptions(), tmp_path, said.append)
    assert said == [
        "4 of 28 publications have a `time` that is not a valid time; the acceptance time is used instead",
        "2 of 28 publications have a `time` more than 3,600 s after they were accepted; "
        "the acceptance time is used instead",
        "28 of 28 publications have no `station`, so they count as one station; name the attribute with --station",
    ]


def test_spark_and_the_broker_accept_the_same_text(spark: SparkSession, tmp_path: Path) -> None:
    days = "2026-03-01", "2026/3/1", "2026.03-1", "20260301", "2026-02-30", "2026-W09-7", "01/03/2026", "1772366400"
    clocks = "T12", " 9:05", "_9:05:07", "-1205", "t120507,25", "T12:05:07.123456789", " 12:5", "T24:00", "T23:59:60"
    zones = "", "z", " UTC", " CET", " Europe/Madrid", "-01", " -0130 NST", "GMT+01:00", "+1", "+19:00", "+01:00:30"
    texts = [
        *days,
        *map("".join, itertools.product(days, clocks, zones)),
        "\t2026-03-01\n",
        "000000012",
        "1772366400.5",
    ]
    log = plain(write(tmp_path, [{"no2": 1.0, "time": one} for one in texts])).read(spark)
    rows = station_readings(log, ReadingColumns()).select("offset", F.unix_micros("time")).collect()
    found = {texts[offset]: us for offset, us in map(tuple, rows)}
    assert found == {one: round(reading_time_s({"time": one}, ACCEPTED_S) * 1e6) for one in texts}
    assert (found["2026/3/1 9:05 UTC"], found["2026-03-01T12 CET"]) == ((NOON - 10_500) * 10**6, made.ACCEPTED_US)


def test_one_way_to_ask_for_the_number_and_for_the_text_of_an_attribute(spark: SparkSession, tmp_path: Path) -> None:
    given = [{"station": 28, "t": 20}, {"station": 28.0, "t": 21.5}, {"station": "28", "t": 26}, {"station": "roof"}]
    log = plain(write(tmp_path, given)).read(spark)
    found = log.groupBy(text("station").alias("station")).agg(F.max(number("t")), F.avg(number("t")))
    assert sorted(map(tuple, found.collect())) == [("28", 26.0, 22.5), ("roof", None, None)]


AHEAD_S = {"ahead": 92 * 86_400, "far ahead": 366 * 86_400}
"""Clock errors by station. The smaller one still leaves readings before their acceptance time, as in a replay."""


def city() -> list[dict[str, Any]]:
    """Return ten-minute readings over a 23-hour day from five numbered stations and two with fast clocks."""
    begin = int(datetime(2026, 3, 28, 23, tzinfo=UTC).timestamp())  # midnight in Berlin
    found: list[dict[str, Any]] = []
    for step in range(1, 23 * 6 + 1):
        time = begin + 600 * step
        found += [{"station": name, "time": time, "no2": 10 * name} for name in range(1, 6)]
        if step == 3:
            found += [{"station": name, "time": time + off_s, "no2": 99.0} for name, off_s in AHEAD_S.items()]
    return found


@pytest.mark.slow
def test_clocks_that_are_ahead_do_not_silence_the_others(spark: SparkSession, tmp_path: Path) -> None:
    out = write(tmp_path / "out", city(), rows_each=250)
    limits = Limits(limits=(Limit(name="any", set="A", quantity="no2", averaging="hour", value=1),))
    options = JobOptions(columns=ReadingColumns(timezone="Europe/Berlin"), limits=limits)
    source = plain(out, maxFilesPerTrigger="1")
    seen: dict[str, running.Progress] = {}
    queries = running.start("exceedances", spark, source, options, tmp_path, trigger_s=None)
    running.follow(queries, seen.update, lambda: False)
    assert [(one.late, one.times.ahead, one.times.publications) for one in seen.values()] == [(0, 1, 692)]
    hours = tables.read(tmp_path, exceedances.EXCEEDANCES).to_pylist()
    for name in range(1, 6):
        assert [row["mean"] for row in hours if row["station"] == str(name)] == [10.0 * name] * 23


@pytest.mark.slow
def test_a_day_of_23_hours_is_covered(spark: SparkSession, tmp_path: Path) -> None:
    options = JobOptions(columns=ReadingColumns(timezone="Europe/Berlin"), interval_s=600)
    running.run_batch("series", plain(write(tmp_path / "out", city())).read(spark), options, tmp_path)
    hours, whole_days = (tables.read(tmp_path, which).to_pylist() for which in (series.HOURS, series.DAYS))
    days = {(row["station"], row["day"]): row for row in whole_days}
    for name in range(1, 6):
        row = days[str(name), date(2026, 3, 29)]
        assert (row["quantity"], row["mean"], row["readings"], row["coverage"]) == ("no2", 10.0 * name, 138, 1.0)
        own = [row for row in hours if row["station"] == str(name)]
        assert [(row["mean"], row["readings"], row["coverage"]) for row in own] == [(10.0 * name, 6, 1.0)] * 23
    assert len(days) == 7
