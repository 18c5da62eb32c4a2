"""Batch reads of a whole log or parts of it in Spark, compared with Spark's built-in Parquet reader."""

from pathlib import Path

import pytest
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from cluster.language.filter import parse
from cluster.output.reader import open_log
from cluster.output.rows import attributes_of
from cluster.spark import flag, number, text
from tests.spark.support import collected, ours
from tests.support.output.rows import append, compact, make_row, readings

WRITTEN = [*readings(0, 400), *readings(400, 100), *readings(500, 300)]


@pytest.mark.quick
def test_spark_reads_what_was_written(spark: SparkSession, two_days: Path) -> None:
    frame = ours(spark, two_days)
    rows = collected(frame)
    assert [row["sequence"] for row in rows] == [row.sequence for row in WRITTEN]
    assert [attributes_of(row.asDict()) for row in rows] == [row.attributes for row in WRITTEN]
    assert [row["subscriptions"] for row in rows] == [row.subscriptions for row in WRITTEN]
    plain = spark.read.parquet(str(two_days))
    assert plain.columns == frame.columns
    assert collected(plain) == rows


def test_a_query_does_not_change_its_dataframe(spark: SparkSession, tmp_path: Path) -> None:
    append(tmp_path, 0, readings(0, 30))
    append(tmp_path, 0, readings(30, 30))
    frame = spark.read.format("kittiwake").schema("date date, offset bigint").load(str(tmp_path))
    assert frame.where("offset < 10").count() == 10
    append(tmp_path, 0, readings(60, 30))
    compact(tmp_path, 0)
    assert frame.count() == 60


def test_our_filter_is_the_matchers(spark: SparkSession, two_days: Path) -> None:
    text = "no2 > 40 and counter != 9007199254740993 and within(lat, lon, (40.4, -3.8), (40.4, -3.6), (40.46, -3.6))"
    rows = collected(ours(spark, two_days, filter=text))
    assert [row["sequence"] for row in rows] == [row.sequence for row in WRITTEN if parse(text).matches(row.attributes)]
    assert 0 < len(rows) < 400


def test_attribute_columns_have_plain_names(spark: SparkSession, tmp_path: Path) -> None:
    sent = [{"truck": 7, "temp": 4, "door": True}, {"truck": "7", "temp": 9.5, "door": "ajar", "a.b": 1}]
    append(tmp_path, 0, [make_row(place, one) for place, one in enumerate(sent)])
    frame = ours(spark, tmp_path)
    rows = frame.select(text("truck"), number("temp"), flag("door"), number("a.b")).collect()
    assert [row.asDict() for row in rows] == [
        {"truck": "7", "temp": 4.0, "door": True, "a.b": None},
        {"truck": "7", "temp": 9.5, "door": None, "a.b": 1.0},
    ]
    grouped = frame.where(number("temp") > 0).orderBy(number("temp")).groupBy(text("truck")).count()
    assert [row.asDict() for row in grouped.collect()] == [{"truck": "7", "count": 2}]


def test_a_wrong_option_is_named(spark: SparkSession, two_days: Path) -> None:
    with pytest.raises(PySparkException, match="unknown option startingoffset"):
        ours(spark, two_days, startingOffset="latest").count()


def test_damage_is_named_and_never_served(spark: SparkSession, tmp_path: Path) -> None:
    append(tmp_path, 0, readings(0, 50))
    segment = open_log(tmp_path).segments()[0]
    file = tmp_path / segment.path
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(PySparkException, match=segment.path):
        ours(spark, tmp_path).count()
