"""The benchmark of Spark at a small size."""

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from bench.spark import billing, cost, series, year
from bench.spark import command as bench


@pytest.mark.slow
def test_it_measures_and_counts(spark: SparkSession, tmp_path: Path) -> None:
    small = ["--rows", "1500", "--slots", "2", "--repeats", "1", "--trigger-s", "1", "--warm-up-s", "0"]
    live = ["--stream-rate", "300", "--stream-s", "4", "--write-s", "0", "--table-rows", "0"]
    values = bench.measure(spark, bench.parser().parse_args([*small, *live, "--folder", str(tmp_path)]))
    assert (values["rows"], values["lost"], values["doubled"]) == (1500 + 1200, 0, 0)
    assert values["ours_rows_per_second"] > 0
    assert values["parquet_rows_per_second"] > 0
    assert values["streaming_rows_per_second"] > 0
    assert 5 < values["bytes_per_row"] < 500
    assert set(values["shapes"]) == {"all", "named", "sums", "unnamed"}
    for found in values["shapes"].values():
        assert found["ratio"] > 0
        assert len(found["ours_s"]) == len(found["parquet_s"]) == 1
    delay = values["streaming_delay_s"]
    assert delay["rows"] == 1200
    assert 0 < delay["p50"] <= delay["p95"] <= delay["max"]
    assert 0 < delay["segments"]["left"] <= delay["segments"]["sealed"]
    assert values["segment_age_s"] == 1
    assert set(values["bars"]) == {"read_ratio", "named_read_ratio", "streaming_delay_p95_s"}
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_it_measures_the_tables(spark: SparkSession, tmp_path: Path) -> None:
    small = ["--only-tables", "--table-rows", "2000", "--table-rounds", "1", "--repeats", "1"]
    values = bench.measure(spark, bench.parser().parse_args([*small, "--folder", str(tmp_path)]))
    assert (values["rows"], values["lost"], values["doubled"]) == (20_000, 0, 0)
    assert set(values["tables"]["station_hour"]) == {"spark", "duckdb", "polars"}
    assert values["tables"]["files_per_day"] == 2
    assert len(values["bars"]) == 4


@pytest.mark.slow
def test_it_measures_the_cost(capsys: pytest.CaptureFixture[str]) -> None:
    cost.main(["small", "bulk", "--warm-up-s", "1", "--seconds", "3", "--rows", "2000", "--repeats", "1"])
    found = json.loads(capsys.readouterr().out)
    assert all(value > 0 for part in ("small", "bulk") for value in found[part]["ours"].values())


@pytest.mark.soak
def test_it_measures_the_work_on_meters(capsys: pytest.CaptureFixture[str]) -> None:
    billing.main(["--rows", "2000", "--meters", "200"])
    found = json.loads(capsys.readouterr().out)
    assert found["ours"]["erased_devices"] == 100
    assert all(value > 0 for value in found["ours"].values())


@pytest.mark.slow
def test_faulty_meters_can_be_billed(capsys: pytest.CaptureFixture[str]) -> None:
    assert year.main(["--meters", "20", "--days", "100", "--orders", "2"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["exact"] > 10 * found["marked"] > 0


def test_losses_and_duplicates_are_counted() -> None:
    found = pa.table({"slot": np.array([0, 0, 0, 1, 1]), "offset": np.array([0, 1, 1, 0, 5])})
    count = bench.Count()
    count.compare({0: 3, 1: 2, 2: 4}, found)
    assert (count.lost, count.doubled) == (1 + 4, 1)


@pytest.mark.slow
def test_analyse_series_gives_the_tables_of_plain_spark(capsys: pytest.CaptureFixture[str]) -> None:
    series.main(["--rows", "500", "--repeats", "1"])
    [found] = json.loads(capsys.readouterr().out)["sizes"]
    assert found["windows"] == 500 * 4 * 2  # each meter has one reading of four quantities, in an hour and in a day
    assert found["ratio"] > 0
