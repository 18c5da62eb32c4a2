"""The `exceedances` job: compares readings and their means with limits.

    exceedances   one row per mean beyond a limit
    episodes      consecutive exceedances merged into one row, with duration and peak
    compliance    one row per limit, station and year: actual and allowed exceedances

Limits on single readings add the tables of `excursions.py`. For a band, `value` is the bound nearer to the mean.

Means with too little coverage (`limits.Coverage`) are omitted. An incomplete yearly mean still appears in `compliance`,
but never counts as an exceedance. If a limit requires several consecutive hours, only episodes of that length count.

Streaming updates only the exceedances of hourly limits without groups. Everything else needs a batch run.
"""

from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as F

from cluster.errors import ConfigError
from cluster.readings.limits import Averaging, Limits
from cluster.spark.jobs import excursions
from cluster.spark.jobs.averages import hour_periods, hourly_means, periods
from cluster.spark.jobs.closing import closing
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import COLUMNS as COLUMNS
from cluster.spark.jobs.readings import followed
from cluster.spark.jobs.tables import FinishedTable, Stream, Table, upsert

EXCEEDANCES = Table("exceedances", ("limit", "station", "start"), month_of="start")
EPISODES = Table("exceedance_episodes", ("limit", "station", "start"))
COMPLIANCE = Table("exceedance_compliance", ("limit", "station", "year"))

LIMIT_COLUMNS = (
    "limit string, set string, quantity string, averaging string, low double, value double, unit string, "
    "allowed int, consecutive int"
)


def limits_frame(spark: SparkSession, limits: Limits) -> DataFrame:
    rows = [
        (each.name, each.set, each.quantity, each.averaging, *each.bounds, each.unit, each.allowed, each.consecutive)
        for each in limits.limits
        if each.averaging != "reading"
    ]
    return spark.createDataFrame(rows, LIMIT_COLUMNS)


def compare_with_limits(readings: DataFrame, limits: Limits, timezone: str) -> DataFrame:
    """Join each hourly, daily or yearly mean with its limits. The column `above` is true beyond either bound.

    If limits have groups, `readings` must come from `excursions.readings_with_limits`. A station's means then belong to
    the group of its newest reading.
    """
    of_means = [limit for limit in limits.limits if limit.averaging != "reading"]
    wanted: set[Averaging] = {limit.averaging for limit in of_means} or {"hour"}
    readings = readings.where(F.col("quantity").isin(sorted({limit.quantity for limit in of_means})))
    hours = hourly_means(readings).cache()
    whole = periods(hours, wanted, timezone, limits.coverage).where(F.col("complete") | (F.col("averaging") == "year"))
    joined = whole.join(F.broadcast(limits_frame(readings.sparkSession, limits)), ["quantity", "averaging"])
    if any(limit.where for limit in of_means):
        newest = readings.groupBy("station", "quantity").agg(F.max_by("applying", "time").alias("applying"))
        joined = joined.join(newest, ["station", "quantity"]).where(excursions.applies(limits))
    return _with_excess(joined)


def _with_excess(joined: DataFrame) -> DataFrame:
    """Add each mean's distance beyond the nearer bound (`excess`), and make that bound the `value`."""
    over, under = F.col("mean") - F.col("value"), F.col("low") - F.col("mean")
    excess = F.greatest(over, under)
    nearer = F.when(over == excess, F.col("value")).otherwise(F.col("low"))
    return joined.withColumns({"excess": excess, "above": F.col("complete") & (excess > 0), "value": nearer})


def _peak() -> list[Column]:
    """Return the aggregates for the worst mean and its bound."""
    return [F.max_by("mean", "excess").alias("peak"), F.max_by("value", "excess").alias("value")]


def _islands(compared: DataFrame) -> DataFrame:
    """Return the means beyond their limit, with a column `island` that is equal within a run of adjacent periods."""
    order = Window.partitionBy("limit", "station").orderBy("ordinal")
    # The ordinals 4, 5, 9 minus the row numbers 1, 2, 3 give the islands 3, 3, 6.
    return compared.where("above").withColumn("island", F.col("ordinal") - F.row_number().over(order))


def episodes(compared: DataFrame) -> DataFrame:
    """Return the episodes: consecutive averaging periods above an air quality limit, if they last long enough.

    `last` is the start of a run's last period, and `hours` its duration (whole days for eight-hour means).
    """
    islands = _islands(compared)
    runs = islands.groupBy("limit", "station", "island").agg(
        *(F.first(name).alias(name) for name in ("set", "quantity", "averaging", "unit", "consecutive")),
        F.min_by("year", "ordinal").alias("year"),
        F.min("start").alias("start"),
        F.max("start").alias("last"),
        F.count("mean").alias("periods"),
        F.sum(F.when(F.col("averaging") == "eight_hours", 24).otherwise(F.col("hours"))).alias("hours"),
        *_peak(),
        F.avg("mean").alias("mean"),
    )
    return runs.where(F.col("periods") >= F.col("consecutive")).select(
        *("limit", "set", "quantity", "averaging", "station", "year", "start", "last"),
        *("periods", "hours", "peak", "mean", "value", "unit"),
    )


def exceedances(compared: DataFrame) -> DataFrame:
    """Return the means beyond a limit, except runs that have fewer consecutive periods than the limit requires."""
    island = Window.partitionBy("limit", "station", "island")
    above = _islands(compared)
    long_enough = above.withColumn("run", F.count("mean").over(island)).where(F.col("run") >= F.col("consecutive"))
    return long_enough.select(*_columns())


def compliance(compared: DataFrame, runs: DataFrame) -> DataFrame:
    """Return, per limit, station and year, the number and duration of exceedances and whether the limit was met.

    `coverage` is the fraction of the year's periods with data, or of its hours for a yearly mean.
    """
    counted = compared.groupBy("limit", "station", "year").agg(
        *(F.first(name).alias(name) for name in ("set", "quantity", "averaging", "unit")),
        F.first("allowed").alias("allowed"),
        F.first("consecutive").alias("consecutive"),
        F.count("mean").alias("periods"),
        F.count_if(F.col("above")).alias("above"),
        *_peak(),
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
    limits = _required_limits(options)
    readings = excursions.readings_with_limits(log, options.columns, limits)
    compared = compare_with_limits(readings, limits, options.columns.timezone).cache()
    runs = episodes(compared)
    tables = [
        FinishedTable(EXCEEDANCES, exceedances(compared)),
        FinishedTable(EPISODES, runs),
        FinishedTable(COMPLIANCE, compliance(compared, runs)),
    ]
    if any(limit.averaging == "reading" for limit in limits.limits):
        single = excursions.compare(readings, limits).cache()
        tables.append(FinishedTable(excursions.EXCURSIONS, excursions.excursions(single)))
        tables.append(FinishedTable(excursions.TIME_IN_RANGE, excursions.time_in_range(single)))
    return tables


def follow(log: DataFrame, options: JobOptions) -> list[Stream]:
    """Return a stream that updates the exceedances of single-hour limits.

    An exceedance is deleted again if a late reading lowers the hour's mean to the limit or below.
    """
    limits = _required_limits(options)
    ungrouped = [family[0] for family in limits.families() if not family[0].where]
    hourly = Limits(limits=tuple(each for each in ungrouped if each.averaging == "hour" and each.consecutive == 1))
    if not hourly.limits:
        raise ConfigError("limits: none is hourly, and streaming supports only hourly limits without groups")
    quantities = sorted({limit.quantity for limit in hourly.limits})
    readings = followed(log, options.columns).where(F.col("quantity").isin(quantities))
    limit_rows = F.broadcast(limits_frame(log.sparkSession, hourly))
    joined = hour_periods(hourly_means(closing(readings, "moment", options)), options.columns.timezone).join(
        limit_rows, ["quantity", "averaging"]
    )
    marked = _with_excess(joined)
    return [Stream(EXCEEDANCES, marked.select(*_columns(), "above"), apply=_upsert_exceedances)]


def _columns() -> tuple[str, ...]:
    return (
        *("limit", "set", "quantity", "averaging", "station", "start", "hours", "day"),
        *("year", "mean", "value", "unit", "coverage"),
    )


def _upsert_exceedances(rows: pa.Table, number: int, folder: Path) -> None:
    bare = rows.drop_columns("above")
    upsert(folder, EXCEEDANCES, bare.filter(rows["above"]), bare.filter(pc.invert(rows["above"])))


def _required_limits(options: JobOptions) -> Limits:
    if not options.limits.limits:
        raise ConfigError("limits: none")
    return options.limits
