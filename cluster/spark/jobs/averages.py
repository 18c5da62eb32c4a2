"""Computes the averages that air quality limits refer to, from hourly means.

Hours are UTC hours with at least one reading. Days and years are local, so a day may have 23 or 25 hours. An eight-hour
running mean is computed for every hour, and belongs to the day on which it ends. Following Directive 2008/50/EC, annex
XI, both the running mean and its daily maximum need the coverage `coverage.eight_hours` (75 %).

A period has the columns averaging, station, quantity, start (UTC), hours (its length), ordinal (consecutive for
adjacent periods), day, year, mean, coverage and complete.
"""

from functools import reduce

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from cluster.readings.limits import Averaging, Coverage
from cluster.spark.readings import latest_values

HOURS_A_DAY = 24  # except on daylight saving changes
HOUR_S = 3_600
PLACE = ("station", "quantity")  # the columns that identify one series


def hours_of(day: Column, timezone: str) -> Column:
    """Return the length of a local day in hours."""

    def midnight_s(date: Column) -> Column:
        return F.unix_seconds(F.to_utc_timestamp(date.cast("timestamp"), timezone))

    return (midnight_s(F.date_add(day, 1)) - midnight_s(day)) / HOUR_S


def hourly_means(readings: DataFrame) -> DataFrame:
    """Return station, quantity, start and mean for each hour with a reading. Works on streams too."""
    groups = readings.groupBy(*PLACE, F.window("moment", "1 hour").alias("hour"))
    if readings.isStreaming:  # a stream still has the readings that later ones replace
        total = F.aggregate("values", F.lit(0.0), lambda before, value: before + value)
        hours = latest_values(groups).withColumn("mean", total / F.size("values"))
    else:
        hours = groups.agg(F.avg("value").alias("mean"))
    return hours.select(*PLACE, F.col("hour.start").alias("start"), "mean")


def hour_periods(hours: DataFrame, timezone: str) -> DataFrame:
    """Convert hourly means to the table layout that all averaging periods share. Works on streams too."""
    local = F.from_utc_timestamp("start", timezone)
    return hours.select(
        F.lit("hour").alias("averaging"),
        *PLACE,
        "start",
        F.lit(1).alias("hours"),
        (F.unix_seconds("start") / HOUR_S).cast("long").alias("ordinal"),
        F.to_date(local).alias("day"),
        F.year(local).alias("year"),
        "mean",
        F.lit(1.0).alias("coverage"),
        F.lit(True).alias("complete"),
    )


def eight_hour_periods(hours: DataFrame, timezone: str, coverage: Coverage) -> DataFrame:
    """Return each day's highest eight-hour running mean, and the fraction of the day that has data (coverage)."""
    spans = hours.groupBy(*PLACE).agg(F.min("start").alias("first"), F.max("start").alias("last"))
    every = spans.select(*PLACE, F.explode(F.sequence("first", "last", F.expr("INTERVAL 1 HOUR"))).alias("start"))
    dense = every.join(hours, [*PLACE, "start"], "left")
    eight = Window.partitionBy(*PLACE).orderBy("start").rowsBetween(-7, 0)
    running = dense.select(
        *PLACE,
        "start",
        F.avg("mean").over(eight).alias("mean"),
        F.count("mean").over(eight).alias("values"),
        F.to_date(F.from_utc_timestamp("start", timezone)).alias("day"),
    ).where(F.col("values") >= 8 * coverage.eight_hours)
    days = running.groupBy(*PLACE, "day").agg(
        F.max("mean").alias("mean"), F.max_by("start", "mean").alias("last"), F.count("mean").alias("means")
    )
    share = F.least(F.lit(1.0), F.col("means") / hours_of(F.col("day"), timezone))
    return _periods(
        days, "eight_hours", F.col("last") - F.expr("INTERVAL 7 HOURS"), F.lit(8), share, coverage.eight_hours
    )


def day_periods(hours: DataFrame, timezone: str, coverage: Coverage) -> DataFrame:
    """Return the daily means of the hourly means, and the fraction of each day's hours that have data (coverage)."""
    day = F.to_date(F.from_utc_timestamp("start", timezone)).alias("day")
    days = hours.groupBy(*PLACE, day).agg(F.avg("mean").alias("mean"), F.count("mean").alias("values"))
    start = F.to_utc_timestamp(F.col("day").cast("timestamp"), timezone)
    share = F.least(F.lit(1.0), F.col("values") / hours_of(F.col("day"), timezone))
    return _periods(days, "day", start, hours_of(F.col("day"), timezone), share, coverage.day)


def year_periods(hours: DataFrame, timezone: str, coverage: Coverage) -> DataFrame:
    """Return the yearly means of the hourly means. Years with too few measured hours are marked incomplete."""
    year = F.year(F.from_utc_timestamp("start", timezone)).alias("year")
    years = hours.groupBy(*PLACE, year).agg(F.avg("mean").alias("mean"), F.count("mean").alias("values"))
    day = F.make_date("year", F.lit(1), F.lit(1))
    days = F.date_diff(F.make_date(F.col("year") + 1, F.lit(1), F.lit(1)), day)
    share = F.least(F.lit(1.0), F.col("values") / (days * HOURS_A_DAY))
    frame = years.withColumn("day", day)
    start = F.to_utc_timestamp(F.col("day").cast("timestamp"), timezone)
    return _periods(frame, "year", start, days * HOURS_A_DAY, share, coverage.year, ordinal=F.col("year"))


def periods(hours: DataFrame, averagings: set[Averaging], timezone: str, coverage: Coverage) -> DataFrame:
    """Return one table with the means of all requested kinds (hour, eight hours, day, year). Needs at least one."""
    frames = []
    if "hour" in averagings:
        frames.append(hour_periods(hours, timezone))
    if "eight_hours" in averagings:
        frames.append(eight_hour_periods(hours, timezone, coverage))
    if "day" in averagings:
        frames.append(day_periods(hours, timezone, coverage))
    if "year" in averagings:
        frames.append(year_periods(hours, timezone, coverage))
    return reduce(lambda left, right: left.unionByName(right), frames)


def _periods(
    frame: DataFrame,
    averaging: Averaging,
    start: Column,
    hours: Column,
    share: Column,
    needed: float,
    ordinal: Column | None = None,
) -> DataFrame:
    number = F.unix_date("day") if ordinal is None else ordinal
    return frame.select(
        F.lit(averaging).alias("averaging"),
        *PLACE,
        start.alias("start"),
        hours.cast("int").alias("hours"),
        number.cast("long").alias("ordinal"),
        "day",
        F.year("day").alias("year"),
        "mean",
        share.alias("coverage"),
        (share >= needed).alias("complete"),
    )
