"""Spark streaming watermarks that tolerate sensor stations with wrong clocks.

With a single watermark, one station whose clock is months ahead would close the windows of all others. So stations are
hashed into GROUPS, each with its own watermark, and Spark uses the lowest. Implausible timestamps advance no watermark
(their column `believed` is false; see `readings.py`).
Each reading also advances the other groups' watermarks to FAR_DAYS earlier, so an empty group cannot keep windows open
forever.

The window column has no watermark of its own, but carries Spark's watermark metadata.
"""

from typing import Final

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from cluster.spark.jobs.options import JobOptions

GROUPS: Final = 4
FAR_DAYS: Final = 400
WATERMARK: Final = "spark.watermarkDelayMs"
"""The metadata key by which Spark marks a column as watermarked."""


def closing(readings: DataFrame, time: str, options: JobOptions) -> DataFrame:
    """Add Spark watermarks to a stream of sensor readings, so that windows over the column `time` can close."""
    # With multiple stateful operators allowed, Spark would reject more than one watermark.
    readings.sparkSession.conf.set("spark.sql.streaming.statefulOperator.allowMultiple", "false")
    delay_s = options.watermark_s + options.columns.ahead_s  # timestamps may be up to `ahead_s` in the future
    group = F.pmod(F.hash("station"), F.lit(GROUPS))
    earlier = F.col(time) - F.make_dt_interval(days=F.lit(FAR_DAYS))
    for number in range(GROUPS):
        group_time = F.when(F.col("believed"), F.when(group == number, F.col(time)).otherwise(earlier))
        latest = f"latest_{number}"
        readings = readings.withColumn(latest, F.coalesce(group_time, F.timestamp_seconds(F.lit(0))))
        readings = readings.withWatermark(latest, f"{delay_s} seconds")
    return readings.withColumn(time, F.col(time).alias(time, metadata={WATERMARK: 1000 * delay_s}))
