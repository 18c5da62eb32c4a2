"""Measures the pipeline's Delta tables against the same rows in plain typed Parquet. See `command.py`."""

import os
import shutil
import statistics
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import polars as pl
import pyarrow as pa
from deltalake import DeltaTable
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from bench.common.process import cpu_s, process_tree, rss_mb
from cluster.config.pipeline import PipelineSettings, TableSettings
from cluster.health.pipeline_status import TableStatus
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.reader import open_log
from cluster.output.schema import DAY_US, INTEGER, SCHEMA
from cluster.output.slot_log import SlotLog
from cluster.spark.pipeline.rounds import Pipeline

STATIONS = 1000
START = datetime(2025, 1, 1, tzinfo=UTC)
SEGMENT_ROWS = 60_000
ROUND_ROWS = 25_000
"""What arrives in five seconds at 5,000 readings a second."""
QUANTITIES = ("no2", "o3", "pm10", "pm25", "temperature", "humidity", "pressure")
STATION, HOUR = "station-17", (START + timedelta(hours=12), START + timedelta(hours=13))


def append(folder: Path, rows: int, step_us: int) -> None:
    """Append readings with ten attributes to a log, `step_us` apart."""
    log = SlotLog(LocalDisk(folder), 0, Claim())
    names, end = pa.array([f"station-{one}" for one in range(STATIONS)]), log.manifest.next + rows
    for first in range(log.manifest.next, end, SEGMENT_ROWS):
        offsets = np.arange(first, min(first + SEGMENT_ROWS, end))
        count, times_us = len(offsets), int(START.timestamp()) * 10**6 + offsets * step_us
        values = np.random.default_rng(first).normal(40, 10, count * len(QUANTITIES)).round(1)
        stations = names.take(offsets % STATIONS)
        maps = {
            "numbers": (QUANTITIES, pa.array(values)),
            "integers": (("time",), pa.array(times_us // 10**6).cast(INTEGER)),
            "strings": (("station",), stations),
            "flags": (("valid",), pa.array(offsets % 50 > 0)),
        }
        columns: dict[str, Any] = {"offset": offsets, "sequence": offsets, "publisher": stations}
        columns |= dict.fromkeys(("slot", "epoch", "instance"), np.zeros(count, np.int64))
        columns |= dict.fromkeys(("time_published", "time_accepted", "time_released"), times_us)
        columns |= {name: pa.nulls(count, SCHEMA.field(name).type).fill_null([]) for name in SCHEMA.names[-3:]}
        for name, (keys, items) in maps.items():
            repeated = pa.array(keys).take(np.tile(np.arange(len(keys)), count))
            columns[name] = pa.MapArray.from_arrays(np.arange(count + 1, dtype=np.int32) * len(keys), repeated, items)
        log.seal(pa.table(columns).select(SCHEMA.names).cast(SCHEMA), first + count)


def timed(work: Callable[[], object]) -> tuple[float, float]:
    """Return the elapsed time, and the CPU time of this process and of Spark's."""
    tree = process_tree(os.getpid())[1:]

    def used_s() -> float:
        return time.process_time() + sum(cpu_s(pid) for pid in tree if os.path.exists(f"/proc/{pid}"))

    began, before_s = time.perf_counter(), used_s()
    work()
    return time.perf_counter() - began, used_s() - before_s


def compared(ours: Callable[[], object], baseline: Callable[[], object], repeats: int) -> dict[str, Any]:
    """Time both alternately, after a run of each to warm up."""
    runs = [(timed(ours), timed(baseline)) for _ in range(repeats + 1)][1:]
    found: dict[str, Any] = {}
    for side, name in enumerate(("ours_s", "parquet_s")):
        found[name] = [round(run[side][0], 3) for run in runs]
    for clock, name in enumerate(("ratio", "cpu_ratio")):
        mine, theirs = (statistics.median(run[side][clock] for run in runs) for side in (0, 1))
        found[name] = round(mine / max(theirs, 0.001), 2)
    return found


def caught_up(pipeline: Pipeline) -> TableStatus:
    while True:
        (status,) = pipeline.run_round()
        if status.error:
            raise RuntimeError(status.error)
        if not status.lag_rows:
            return status


def load(spark: SparkSession, log: Path, lake: Path) -> None:
    shutil.rmtree(lake, ignore_errors=True)
    caught_up(Pipeline(spark, open_log(log), PipelineSettings(to=str(lake))))


def files_of(lake: Path) -> list[str]:
    return DeltaTable(lake / "readings").file_uris()


def copy(rows: DataFrame, folder: Path) -> None:
    rows.write.mode("overwrite").option("compression", "zstd").parquet(str(folder))


def load_with_memory(spark: SparkSession, log: Path, lake: Path) -> dict[str, float]:
    took_s, used_s = timed(lambda: load(spark, log, lake))
    runtime = spark._jvm.java.lang.Runtime.getRuntime()  # type: ignore[union-attr]
    runtime.gc()
    return {
        "seconds": round(took_s, 2),
        "cpu_s": round(used_s, 2),
        "python_mb": round(rss_mb(os.getpid())),
        "live_heap_mb": round((runtime.totalMemory() - runtime.freeMemory()) / 1e6),
    }


def queries(spark: SparkSession, lake: Path, typed: Path, repeats: int) -> dict[str, Any]:
    """Time two queries in each engine. Spark and DuckDB get the files from the Delta log, as part of the query."""
    database = duckdb.connect(config={"autoinstall_known_extensions": False})

    def in_spark(files: list[str], is_narrow: bool) -> object:
        rows = spark.read.parquet(*files)
        if is_narrow:
            rows = rows.where((F.col("station") == STATION) & (F.col("time") >= HOUR[0]) & (F.col("time") < HOUR[1]))
        return rows.groupBy("station").agg(F.avg("no2")).collect()

    def in_duckdb(files: list[str], is_narrow: bool) -> object:
        where = f"station = '{STATION}' AND time >= '{HOUR[0]}' AND time < '{HOUR[1]}'" if is_narrow else "true"
        query = f"SELECT station, avg(no2) FROM read_parquet(?) WHERE {where} GROUP BY station"
        return database.execute(query, [files]).fetchall()

    def in_polars(rows: pl.LazyFrame, is_narrow: bool) -> object:
        if is_narrow:
            rows = rows.filter(pl.col("station") == STATION, pl.col("time") >= HOUR[0], pl.col("time") < HOUR[1])
        return rows.group_by("station").agg(pl.mean("no2")).collect().rows()

    plain = [str(one) for one in typed.glob("*.parquet")]
    engines: dict[str, tuple[Callable[[Any, bool], Any], Callable[[], Any], Callable[[], Any]]] = {
        "spark": (in_spark, lambda: files_of(lake), lambda: plain),
        "duckdb": (in_duckdb, lambda: files_of(lake), lambda: plain),
        "polars": (in_polars, lambda: pl.scan_delta(lake / "readings"), lambda: pl.scan_parquet(plain)),
    }

    def both(engine: str, is_narrow: bool) -> dict[str, Any]:
        run, ours, baseline = engines[engine]
        mine, theirs = (dict(map(tuple, run(one(), is_narrow))) for one in (ours, baseline))
        if mine.keys() != theirs.keys() or not np.allclose([mine[one] for one in theirs], list(theirs.values())):
            raise RuntimeError(f"{engine} finds other means in the table than in plain Parquet")
        return compared(lambda: run(ours(), is_narrow), lambda: run(baseline(), is_narrow), repeats)

    with database:
        shapes = {"mean_by_station": False, "station_hour": True}
        return {name: {engine: both(engine, is_narrow) for engine in engines} for name, is_narrow in shapes.items()}


def day_of_rounds(spark: SparkSession, work: Path, rounds: int, rows: int) -> dict[str, Any]:
    """Load one day in small rounds, with both aggregates."""
    settings = PipelineSettings(to=str(work / "day"), tables={"readings": TableSettings(every=("1h", "1d"))})
    append(work / "live", rows, step_us := DAY_US // (rows * (rounds + 1)))
    pipeline, times_s, counts = Pipeline(spark, open_log(work / "live"), settings), [], []
    caught_up(pipeline)
    for _ in range(rounds):
        append(work / "live", rows, step_us)
        times_s.append(timed(lambda: caught_up(pipeline))[0])
        counts.append(len(files_of(work / "day")))
    return {
        "round_s": {"median": round(statistics.median(times_s), 2), "max": round(max(times_s), 2)},
        "files_per_day": max(counts),
        "stations_times_batches": min(STATIONS, rows) * (rounds + 1),
    }


def measure_tables(spark: SparkSession, work: Path, rows: int, rounds: int, repeats: int) -> dict[str, Any]:
    usual, tenfold, lake, typed = (work / name for name in ("usual", "tenfold", "lake", "typed"))
    append(usual, rows, DAY_US // rows)
    append(tenfold, 10 * rows, DAY_US // rows)
    load(spark, usual, lake)
    copy(spark.read.parquet(*files_of(lake)), typed)
    loading = compared(
        lambda: load(spark, usual, lake), lambda: copy(spark.read.parquet(str(typed)), work / "copy"), repeats
    )
    growth: dict[str, Any] = {log.name: load_with_memory(spark, log, lake) for log in (usual, tenfold)}
    growth["time_ratio"] = round(growth["tenfold"]["seconds"] / growth["usual"]["seconds"], 1)
    loaded = spark.read.parquet(*files_of(lake))
    count, distinct = loaded.agg(F.count("*"), F.count_distinct("_offset")).collect()[0]
    copy(loaded, typed)
    return {
        "rows": 10 * rows,
        "lost": 10 * rows - distinct,
        "doubled": count - distinct,
        "loading": loading,
        "growth": growth,
        **queries(spark, lake, typed, repeats),
        **day_of_rounds(spark, work, rounds, min(rows, ROUND_ROWS)),
    }
