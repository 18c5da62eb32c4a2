"""Compares single readings with their limits (`averaging: reading`), and measures the time out of range.

    excursions      one row per uninterrupted period above or below a limit
    time_in_range   one row per limit and station: minutes within, above, below and without data

A reading holds until the station's next reading of the same quantity. If that comes more than the limit's `gap_minutes`
later, the time between them counts as without data, and the gap ends an excursion. The last reading has no duration.
"""

from functools import reduce

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from cluster.readings.limits import Limit, Limits
from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import text
from cluster.spark.jobs.readings import station_readings
from cluster.spark.jobs.tables import Table
from cluster.spark.readings import ORDER

EXCURSIONS = Table("excursions", ("limit", "station", "start"))
TIME_IN_RANGE = Table("time_in_range", ("limit", "station"))

_LIMIT_COLUMNS = "limit string, quantity string, low double, high double, unit string, gap_minutes double"


def readings_with_limits(log: DataFrame, columns: ReadingColumns, limits: Limits) -> DataFrame:
    """Extract the readings, with the column `applying`: which of the limits with groups apply to each one."""
    names = []
    for family in _grouped(limits):
        name = F.lit(None).cast("string")
        for limit in reversed(family):  # so that the first limit whose group (`where`) matches wins
            name = F.when(_in_group(limit), limit.name).otherwise(name) if limit.where else F.lit(limit.name)
        names.append(name)
    return station_readings(log, columns, applying=F.array_compact(F.array(*names).cast("array<string>")))


def applies(limits: Limits) -> Column:
    """Return whether the row's `limit` applies to it, given its column `applying`."""
    grouped = [limit.name for family in _grouped(limits) for limit in family]
    return ~F.col("limit").isin(grouped) | F.array_contains("applying", F.col("limit"))


def _grouped(limits: Limits) -> list[list[Limit]]:
    return [family for family in limits.families() if family[0].where]


def _in_group(limit: Limit) -> Column:
    tests: list[Column] = [
        F.coalesce(text(name), F.col("flags")[name].cast("string")).isin(sorted(values))
        for name, values in limit.group.items()
    ]
    return reduce(lambda left, right: left & right, tests)


def compare(found: DataFrame, limits: Limits) -> DataFrame:
    """Join each reading with its limits. `side` is 1 above a limit, -1 below it and 0 within it.

    `minutes` is the time to the next reading, and `holds` is whether that is within `gap_minutes`. `begins` marks the
    first reading of an uninterrupted run on one side.
    """
    own = [limit for limit in limits.limits if limit.averaging == "reading"]
    rows = [(one.name, one.quantity, *one.bounds, one.unit, float(one.gap_minutes)) for one in own]
    wanted = F.col("quantity").isin(sorted({limit.quantity for limit in own})) & F.col("station").isNotNull()
    order = Window.partitionBy("station", "quantity").orderBy("time", *ORDER)
    timed = found.where(wanted).withColumns({"next": F.lead("time").over(order), "ordinal": F.row_number().over(order)})
    limit_rows = F.broadcast(found.sparkSession.createDataFrame(rows, _LIMIT_COLUMNS))
    joined = timed.join(limit_rows, "quantity").where(applies(limits))
    gap = (F.unix_micros("next") - F.unix_micros("time")) / 60e6
    holds = F.coalesce(gap <= F.col("gap_minutes"), F.lit(False))
    value = F.col("value")
    compared = joined.withColumns(
        {
            "side": F.when(value > F.col("high"), 1).when(value < F.col("low"), -1).otherwise(0),
            "holds": holds,
            "minutes": F.coalesce(gap, F.lit(0.0)),
            "end": F.when(holds, F.col("next")).otherwise(F.col("time")),
        }
    )
    limit_order = Window.partitionBy("limit", "station").orderBy("ordinal")
    continues = (
        F.lag("holds").over(limit_order)
        & (F.lag("side").over(limit_order) == F.col("side"))
        & (F.lag("ordinal").over(limit_order) == F.col("ordinal") - 1)
    )
    return compared.withColumn("begins", ~F.coalesce(continues, F.lit(False)))


def excursions(compared: DataFrame) -> DataFrame:
    """Return the periods out of range. `peak` is the reading furthest from the limit, and times are in UTC."""
    order = Window.partitionBy("limit", "station").orderBy("ordinal")
    outside = compared.where(F.col("side") != 0).withColumn("run", F.count_if("begins").over(order))
    runs = outside.groupBy("limit", "station", "run", "quantity", "low", "high", "unit").agg(
        F.min("time").alias("start"),
        F.max("end").alias("end"),
        _minutes(F.col("holds")).alias("minutes"),
        F.count("value").alias("readings"),
        F.max_by("value", F.col("side") * F.col("value")).alias("peak"),
    )
    return runs.drop("run")


def time_in_range(compared: DataFrame) -> DataFrame:
    """Return each station's minutes within, above and below each limit, with its extreme readings."""
    side, holds = F.col("side"), F.col("holds")
    return compared.groupBy("limit", "station", "quantity", "low", "high", "unit").agg(
        F.count_if(F.col("begins") & (side != 0)).alias("excursions"),
        _minutes(holds & (side == 0)).alias("minutes_within"),
        _minutes(holds & (side > 0)).alias("minutes_above"),
        _minutes(holds & (side < 0)).alias("minutes_below"),
        _minutes(~holds).alias("minutes_without_data"),
        F.min("value").alias("lowest"),
        F.max("value").alias("highest"),
    )


def _minutes(counted: Column) -> Column:
    return F.round(F.sum(F.when(counted, F.col("minutes")).otherwise(0.0)), 6)
