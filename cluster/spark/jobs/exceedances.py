"""The `exceedances` job: compares averaged readings with air quality limits.

    exceedances   one row per mean above a limit
    episodes      consecutive exceedances merged into one row, with duration and peak
    compliance    one row per limit, station and year: actual and allowed exceedances

Means with too little coverage (`limits.Coverage`) are omitted. An incomplete yearly mean still appears in `compliance`,
but never counts as an exceedance. If a limit requires several consecutive hours, only episodes of that length count.

Streaming updates only the exceedances of hourly limits. Everything else needs a batch run.
"""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame, SparkSession, Window
from pyspark.sql import functions as F

from cluster.errors import ConfigError
from cluster.readings.limits import Averaging, Limits
from cluster.spark.jobs.averages import hour_periods, hourly_means, periods
from cluster.spark.jobs.closing import closing
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import COLUMNS as COLUMNS
from cluster.spark.jobs.readings import followed, readings
from cluster.spark.jobs.tables import FinishedTable, Stream, Table, upsert

EXCEEDANCES = Table("exceedances", ("limit", "station", "start"), month_of="start")
EPISODES = Table("exceedance_episodes", ("limit", "station", "start"))
COMPLIANCE = Table("exceedance_compliance", ("limit", "station", "year"))

LIMIT_COLUMNS = (
    "limit string, set string, quantity string, averaging string, value double, unit string, "
    "allowed int, consecutive int"
)


def limits_frame(spark: SparkSession, limits: Limits) -> DataFrame:
    rows = [
        (
            each.name,
            each.set,
            each.quantity,
            each.averaging,
            float(each.value),
            each.unit,
            each.allowed,
            each.consecutive,
        )
        for each in limits.limits
    ]
    return spark.createDataFrame(rows, LIMIT_COLUMNS)


def compare_with_limits(found: DataFrame, limits: Limits, timezone: str) -> DataFrame:
    """Join each hourly, daily or yearly mean with the air quality limits for it, adding the boolean column `above`."""
    wanted: set[Averaging] = {limit.averaging for limit in limits.limits}
    spoken_of = sorted({limit.quantity for limit in limits.limits})
    hours = hourly_means(found.where(F.col("quantity").isin(spoken_of))).cache()
    whole = periods(hours, wanted, timezone, limits.coverage).where(F.col("complete") | (F.col("averaging") == "year"))
    beside = F.broadcast(limits_frame(found.sparkSession, limits))
    return whole.join(beside, ["quantity", "averaging"]).withColumns(
        {"above": F.col("complete") & (F.col("mean") > F.col("value"))}
    )


def episodes(compared: DataFrame) -> DataFrame:
    """Return the episodes: consecutive averaging periods above an air quality limit, if they last long enough.

    `last` is the start of a run's last period, and `hours` its duration (whole days for eight-hour means).
    """
    above = compared.where("above")
    order = Window.partitionBy("limit", "station").orderBy("ordinal")
    islands = above.withColumn("island", F.col("ordinal") - F.row_number().over(order))
    runs = islands.groupBy("limit", "station", "island").agg(
        *(F.first(name).alias(name) for name in ("set", "quantity", "averaging", "value", "unit", "consecutive")),
        F.min_by("year", "ordinal").alias("year"),
        F.min("start").alias("start"),
        F.max("start").alias("last"),
        F.count("mean").alias("periods"),
        F.sum(F.when(F.col("averaging") == "eight_hours", 24).otherwise(F.col("hours"))).alias("hours"),
        F.max("mean").alias("peak"),
        F.avg("mean").alias("mean"),
    )
    return runs.where(F.col("periods") >= F.col("consecutive")).select(
        *("limit", "set", "quantity", "averaging", "station", "year", "start", "last"),
        *("periods", "hours", "peak", "mean", "value", "unit"),
    )


def exceedances(compared: DataFrame) -> DataFrame:
    """Return the averaged readings that exceed an air quality limit.

    If a limit requires several consecutive periods above it, shorter runs are left out.
    """
    order = Window.partitionBy("limit", "station").orderBy("ordinal")
    island = Window.partitionBy("limit", "station", "island")
    above = compared.where("above").withColumn("island", F.col("ordinal") - F.row_number().over(order))
    long_enough = above.withColumn("run", F.count("mean").over(island)).where(F.col("run") >= F.col("consecutive"))
    return long_enough.select(*_columns())


def compliance(compared: DataFrame, runs: DataFrame) -> DataFrame:
    """Return, per limit, station and year, the number and duration of exceedances and whether the limit was met.

    `coverage` is the fraction of the year's periods with data, or of its hours for a yearly mean.
    """
    counted = compared.groupBy("limit", "station", "year").agg(
        *(F.first(name).alias(name) for name in ("set", "quantity", "averaging", "value", "unit")),
        F.first("allowed").alias("allowed"),
        F.first("consecutive").alias("consecutive"),
        F.count("mean").alias("periods"),
        F.count_if(F.col("above")).alias("above"),
        F.max("mean").alias("peak"),
        F.first("coverage").alias("share"),
        F.first("complete").alias("whole"),
    )
    per_year = runs.groupBy("limit", "station", "year").agg(
        F.count("peak").alias("runs"), F.sum("hours").alias("hours_above")
    )
    days = F.date_diff(
        F.make_date(F.col("year") + 1, F.lit(1), F.lit(1)), F.make_date(F.col("year"), F.lit(1), F.lit(1))
    )
    expected = F.when(F.col("averaging") == "hour", days * 24).otherwise(days)
    times = F.when(F.col("consecutive") > 1, F.coalesce("runs", F.lit(0))).otherwise(F.col("above"))
    yearly = F.col("averaging") == "year"
    coverage = F.when(yearly, F.col("share")).otherwise(F.least(F.lit(1.0), F.col("periods") / expected))
    frame = (
        counted.join(per_year, ["limit", "station", "year"], "left")
        .withColumn("exceedances", times.cast("long"))
        .withColumn("coverage", coverage)
    )
    return frame.select(
        *("limit", "set", "quantity", "averaging", "station", "year", "periods", "coverage", "exceedances", "allowed"),
        F.coalesce("hours_above", F.lit(0)).cast("long").alias("hours_above"),
        *("peak", "value", "unit"),
        (F.col("exceedances") <= F.col("allowed")).alias("kept"),
        F.when(yearly, F.col("whole")).otherwise(F.col("coverage") >= 0.9).alias("complete"),
    )


def batch(log: DataFrame, options: JobOptions) -> list[FinishedTable]:
    limits = _given(options)
    compared = compare_with_limits(readings(log, options.columns), limits, options.columns.timezone).cache()
    runs = episodes(compared)
    return [
        FinishedTable(EXCEEDANCES, exceedances(compared)),
        FinishedTable(EPISODES, runs),
        FinishedTable(COMPLIANCE, compliance(compared, runs)),
    ]


def follow(log: DataFrame, options: JobOptions) -> list[Stream]:
    """Return a stream that updates the exceedances of single-hour limits.

    An exceedance is deleted again if a late reading lowers the hour's mean to the limit or below.
    """
    limits = _given(options)
    hourly = Limits(limits=tuple(each for each in limits.limits if each.averaging == "hour" and each.consecutive == 1))
    if not hourly.limits:
        raise ConfigError("limits: none is hourly, and streaming supports only hourly limits")
    wanted = sorted({limit.quantity for limit in hourly.limits})
    found = followed(log, options.columns).where(F.col("quantity").isin(wanted))
    beside = F.broadcast(limits_frame(log.sparkSession, hourly))
    joined = hour_periods(hourly_means(closing(found, "moment", options)), options.columns.timezone).join(
        beside, ["quantity", "averaging"]
    )
    marked = joined.withColumn("above", F.col("mean") > F.col("value"))
    return [Stream(EXCEEDANCES, marked.select(*_columns(), "above"), apply=_apply)]


def _columns() -> tuple[str, ...]:
    return (
        *("limit", "set", "quantity", "averaging", "station", "start", "hours", "day"),
        *("year", "mean", "value", "unit", "coverage"),
    )


def _apply(rows: pa.Table, number: int, folder: Path) -> None:
    bare = rows.drop_columns("above")
    upsert(folder, EXCEEDANCES, bare.filter(rows["above"]), bare.filter(pc.invert(rows["above"])))


def _given(options: JobOptions) -> Limits:
    if not options.limits.limits:
        raise ConfigError("limits: none")
    return options.limits
