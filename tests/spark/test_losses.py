"""The `analyse` jobs count the values and rows that they leave out."""

from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from cluster.errors import ConfigError, SparkError
from cluster.spark.jobs import delay, running, series, tables
from cluster.spark.jobs.options import JobOptions, folder_of
from tests.support.output.rows import append, expire, make_row, readings


def test_series_counts_what_it_leaves_out(spark: SparkSession, tmp_path: Path) -> None:
    sent = [{"station": "a", "unit": "C", "temp": one} for one in (20, 21.5, "90.0", "n/a", 22, None)]
    timed = [{"station": "b", "time": 1_000_000_000, "temp": one} for one in (5, 7, "n/a")]
    others = [{"quantity": "temp", "temp": True}, {"station": "a", "time": "soon"}]
    append(tmp_path / "log", 0, [make_row(0, one) for one in [*sent, *timed, *others]])
    log = running.Input(path=str(tmp_path / "log")).read(spark, series.COLUMNS)
    for _ in range(2):  # the second run must recognise the first one's files
        warnings = []
        running.run_batch("series", log, JobOptions(), tmp_path / "to", warnings.append)
        unread, unnamed, no_numbers = warnings
        assert unread.startswith("1 of 11 publications have a `time` that is not a valid time")
        assert unnamed.startswith("1 of 11 publications have no `station`")
        assert no_numbers.startswith("3 of 9 values of `temp` are not numbers")

    # A number replaces the one with the same time, and text does not.
    hours = tables.read(tmp_path / "to", series.HOURS).to_pylist()
    assert [(one["mean"], one["readings"]) for one in hours if one["station"] == "b"] == [(7.0, 1)]


@pytest.mark.slow
def test_series_without_any_number_still_warns_of_times(spark: SparkSession, tmp_path: Path) -> None:
    append(tmp_path / "log", 0, [make_row(0, {"station": "a", "time": "soon", "door": "open"})])
    log = running.Input(path=str(tmp_path / "log")).read(spark, series.COLUMNS)
    warnings = []
    running.run_batch("series", log, JobOptions(), tmp_path / "to", warnings.append)
    (unread,) = warnings
    assert unread.startswith("1 of 1 publications have a `time` that is not a valid time")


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
