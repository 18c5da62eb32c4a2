"""A streaming query reads each row exactly once, even if it is killed or its log changes while it runs."""

from pathlib import Path

import pytest
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from tests.spark import kills
from tests.spark.query import finish, forget_last_batch, start
from tests.support.output.rows import append, compact, expire, readings
from tests.support.selection import slow


@pytest.mark.parametrize("count", [1, slow(3)])
def test_killed_in_the_middle_of_a_batch(spark: SparkSession, tmp_path: Path, count: int) -> None:
    outcome = kills.run(spark, tmp_path, kills=count, seed=21)
    assert outcome.at == ["writing", "in_sink", "planned"][:count]
    assert outcome.rows > 500
    assert (outcome.lost, outcome.doubled) == (0, 0)


def test_a_restarted_query_repeats_its_batch_and_accepts_only_the_same_rows(
    spark: SparkSession, tmp_path: Path
) -> None:
    log, other, checkpoint, sink = (tmp_path / name for name in ("log", "other", "checkpoint", "sink"))

    def run(path: Path) -> None:
        finish(lambda: start(spark, path, checkpoint, sink, availableNow=True))

    append(log, 0, readings(0, 40))
    run(log)
    forget_last_batch(checkpoint)
    append(log, 0, readings(40, 40))
    compact(log, 0)
    run(log)
    assert sorted(row["offset"] for row in spark.read.parquet(str(sink)).select("offset").collect()) == list(range(80))
    append(other, 0, readings(0, 200))
    with pytest.raises(PySparkException, match="the checkpoint belongs to another log"):
        run(other)
    append(log, 0, readings(80, 40))
    append(log, 0, readings(120, 40))
    expire(log, 0, 120)
    gone = "slot 0: offset 80 is gone, retention has deleted the offsets before 120; option failOnDataLoss=false"
    with pytest.raises(PySparkException, match=gone):
        run(log)
