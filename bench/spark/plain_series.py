"""The peer of `series.py`, as a Spark user would write it: python -m bench.spark.plain_series LOG RESULTS TIMEZONE

It uses Kittiwake only to find Java and to start a local session with the same memory.
"""

import sys

from pyspark.sql import Column
from pyspark.sql import functions as F

from cluster.spark import session

STEP_S = 900
_RANK = "0.95D * (readings - 1)"
P95 = f"sorted[int({_RANK})] + ({_RANK}) % 1 * (sorted[int(ceil({_RANK}))] - sorted[int({_RANK})])"
"""Spark's own `percentile` would make this peer several times slower."""


def main(log: str, results: str, timezone: str) -> None:
    spark = session("plain series", **{"spark.driver.memory": "2g"})
    found = (
        spark.read.parquet(log)
        .selectExpr(
            "strings.meter AS station",
            "timestamp_micros(bigint(integers.time) * 1000000 - 1) AS moment",
            "numbers.kwh AS kwh",
            "numbers.volts AS volts",
            "double(integers.wh) AS wh",
            "double(integers.status) AS status",
        )
        .unpivot(["station", "moment"], ["kwh", "wh", "volts", "status"], "quantity", "value")
    )

    def write(table: str, name: str, window: Column, length_s: Column) -> None:
        windows = found.groupBy("station", "quantity", window.alias(name)).agg(
            F.avg("value").alias("mean"),
            F.max("value").alias("max"),
            F.sort_array(F.collect_list("value")).alias("sorted"),
            F.count("value").alias("readings"),
        )
        coverage = F.least(F.lit(1.0), F.col("readings") * STEP_S / length_s)
        windows = windows.withColumns(
            {"p95": F.expr(P95), "coverage": coverage, "month": F.date_format(name, "yyyy-MM")}
        )
        windows.drop("sorted").write.parquet(f"{results}/{table}", mode="overwrite", partitionBy="month")

    def midnight_s(day: Column) -> Column:
        return F.unix_seconds(F.to_utc_timestamp(day.cast("timestamp"), timezone))

    day_s = midnight_s(F.date_add("day", 1)) - midnight_s(F.col("day"))
    write("series_hours", "start", F.date_trunc("hour", "moment"), F.lit(3600))
    write("series_days", "day", F.to_date(F.from_utc_timestamp("moment", timezone)), day_s)
    spark.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
