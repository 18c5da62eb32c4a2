"""The `analyse` jobs count the values and rows that they leave out."""

from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from cluster.errors import ConfigError, SparkError
from cluster.spark.jobs import delay, running, series, tables
from cluster.spark.jobs.options import JobOptions, folder_of
from tests.support.output.rows import append, expire, make_row, readings


def test_series_counts_values_of_another_type(spark: SparkSession, tmp_path: Path) -> None:
    sent = [{"station": "a", "unit": "C", "temp": one} for one in (20, 21.5, "90.0", "n/a", 22, None)]
    append(tmp_path / "log", 0, [make_row(0, one) for one in [*sent, {"quantity": "temp", "temp": True}]])
    log = running.Input(path=str(tmp_path / "log")).read(spark, series.COLUMNS)
    for _ in range(2):  # the second run must recognise the first one's files
        tables.write(tables.FinishedTable(series.VALUES, series.value_counts(log, JobOptions().columns)), tmp_path)
    (warning,) = series.left_out(tmp_path)
    assert warning.startswith("2 of 6 values of `temp` are not numbers")


def test_a_uri_is_not_taken_for_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="kittiwake pipeline"):
        folder_of("s3://bucket/results")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_job_that_retention_has_overtaken_resumes(spark: SparkSession, tmp_path: Path) -> None:
    log, folder = tmp_path / "log", tmp_path / "to"

    def run(**options: str) -> None:
        source = running.Input(path=str(log), options=options)
        running.follow(running.start("delay", spark, source, JobOptions(), folder, trigger_s=None), id, bool)

    append(log, 0, readings(0, 10))
    run()
    for first in (10, 20):
        append(log, 0, readings(first, 10))
    expire(log, 0, 20)
    with pytest.raises(SparkError, match="--skip-lost"):
        run()
    assert running.overtaken(running.Input(path=str(log)), "delay", folder) == 10
    run(failOnDataLoss="false")
    assert sum(tables.read(folder, delay.MINUTES)["publications"].to_pylist()) == 20
