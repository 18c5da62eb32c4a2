"""The `series` job: hourly and daily mean, maximum, 95th percentile and coverage per station and quantity.

Windows use the readings' event time, with UTC hours and local days. The percentile is exact, with linear interpolation.
Coverage is the fraction of the expected readings that are present, capped at 1.

The table `series_values` counts the values that are no numbers, so that a sensor that starts to send "n/a" does not
vanish unnoticed.
"""

from pathlib import Path

from pyspark.sql import Column, DataFrame, Observation
from pyspark.sql import functions as F

from cluster.spark.jobs import tables
from cluster.spark.jobs.averages import hours_of
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import COLUMNS as COLUMNS
from cluster.spark.jobs.readings import station_values
from cluster.spark.jobs.tables import FinishedTable, Table

HOUR_S = 3_600
_MEASURES = ("mean", "max", "p95", "readings")
HOURS = Table("series_hours", ("station", "quantity", "start"), month_of="start")
DAYS = Table("series_days", ("station", "quantity", "day"), month_of="day")
VALUES = Table("series_values", ("attribute",))


def hourly(found: DataFrame, interval_s: float) -> DataFrame:
    """Return station, quantity, start (UTC), mean, max, p95, readings, coverage of each hour with a reading."""
    hours = found.groupBy("station", "quantity", F.window("moment", "1 hour").alias("hour")).agg(*_aggregates())
    return hours.select(
        "station", "quantity", F.col("hour.start").alias("start"), *_MEASURES, _coverage(F.lit(HOUR_S), interval_s)
    )


def daily(found: DataFrame, interval_s: float, timezone: str = "UTC") -> DataFrame:
    """Return station, quantity, day (local), mean, max, p95, readings, coverage of each day with a reading."""
    days = found.groupBy("station", "quantity", F.window("local", "1 day").alias("span")).agg(*_aggregates())
    day = F.to_date(F.col("span.start")).alias("day")
    length_s = F.lit(HOUR_S) * hours_of(F.to_date(F.col("span.start")), timezone)
    return days.select("station", "quantity", day, *_MEASURES, _coverage(length_s, interval_s))


def value_counts(values: DataFrame) -> DataFrame:
    """Return attribute, numbers, others: how often each possible quantity was a number, and other text or a boolean."""
    by_name = values.groupBy(F.col("quantity").alias("attribute"))
    return by_name.agg(F.count("value").alias("numbers"), F.count_if(F.isnull("value")).alias("others"))


def left_out(folder: Path) -> list[str]:
    """Return a warning for each quantity that also had values other than numbers."""
    counted = tables.read(folder, VALUES)
    return [
        f"{one['others']:,} of {one['numbers'] + one['others']:,} values of `{one['attribute']}` are not numbers and "
        "are left out; `kittiwake pipeline` keeps them"
        for one in ([] if counted is None else counted.to_pylist())
        if one["numbers"] and one["others"]
    ]


def batch(log: DataFrame, options: JobOptions) -> list[FinishedTable]:
    # Reading the log is expensive, so the job reads it once for its three tables and its warnings.
    times = Observation()
    values = station_values(log, options.columns, times)
    values = values.select("station", "quantity", "value", "moment", "local", "is_reading").cache()
    found = values.where("is_reading")
    return [
        FinishedTable(HOURS, hourly(found, options.interval_s), times),
        FinishedTable(DAYS, daily(found, options.interval_s, options.columns.timezone)),
        FinishedTable(VALUES, value_counts(values)),
    ]


def _aggregates() -> list[Column]:
    return [
        F.avg("value").alias("mean"),
        F.max("value").alias("max"),
        _percentile(F.sort_array(F.collect_list("value")), F.count("value"), 0.95).alias("p95"),
        F.count("value").alias("readings"),
    ]


def _percentile(ordered: Column, count: Column, share: float) -> Column:
    """Interpolate like Spark's `percentile`, which takes several times as long if there are many small groups."""
    rank = share * (count - 1)
    low, high = (F.get(ordered, one.cast("int")) for one in (F.floor(rank), F.ceil(rank)))
    weight = rank - F.floor(rank)
    return F.when(low == high, low).otherwise((1 - weight) * low + weight * high)


def _coverage(width_s: Column, interval_s: float) -> Column:
    return F.least(F.lit(1.0), F.col("readings") * F.lit(interval_s) / width_s).alias("coverage")
