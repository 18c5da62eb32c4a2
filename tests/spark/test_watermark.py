"""A query with a watermark counts every row while it catches up across a scale-out."""

from pathlib import Path

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as f

from tests.spark.query import finish
from tests.support.output.rows import NOON_US, append, make_row


@pytest.mark.slow
def test_a_watermark_drops_no_row_after_a_scale_out(spark: SparkSession, tmp_path: Path) -> None:
    log, counts = tmp_path / "log", {}
    rows = [make_row(number, {}, time_us=NOON_US + 12_500 * number) for number in range(2000)]
    append(log, 0, rows[:1200] + rows[1200::2])
    append(log, 1, rows[1201::2])
    frame = spark.readStream.format("kittiwake").options(maxOffsetsPerTrigger=400, columns="time_accepted")
    windows = frame.load(str(log)).withWatermark("time_accepted", "3 seconds")
    writer = windows.groupBy(f.window("time_accepted", "1 second")).count().writeStream.outputMode("update")
    writer = writer.foreachBatch(lambda batch, _: counts.update(batch.collect()))
    finish(writer.option("checkpointLocation", str(tmp_path / "state")).trigger(availableNow=True).start)
    assert sum(counts.values()) == 2000
