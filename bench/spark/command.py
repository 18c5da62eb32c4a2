"""Measure how fast Spark reads the matched output, the streaming latency, and the cost of writing.

    uv run python -m bench.spark --rows 5000000 --json

    batch      Compares Kittiwake's source with Spark's Parquet reader, by the median of --repeats runs of each query:
                   all      read all columns
                   named    read three columns, selected with the option `columns`
                   sums     aggregate by slot, with `columns`
                   unnamed  the same without `columns`; Spark does not prune columns for Python sources
               A streaming query then reads the same log in ten micro-batches.
    streaming  Follows a live writer (bench.spark.load) with each --trigger-s. Latency runs from a row's
               time_released to the sink's commit, and excludes the first --warm-up-s.
    writing    Measures an exit point with and without output (bench.spark.exit_point).
    tables     Measures the pipeline with 1,000 stations (bench.spark.tables); --only-tables skips the other parts:
                   loading          --table-rows rows into a Delta table, against copying typed Parquet
                   growth           the time and the driver's memory for ten times as many rows
                   mean_by_station, station_hour
                                    queries of the larger table in Spark, DuckDB and Polars, against typed Parquet
                   round_s, files_per_day
                                    a day in --table-rounds rounds of 25,000 rows, with hourly and daily aggregates

`read_ratio` is Kittiwake's time divided by the Parquet reader's for `all`; `named_read_ratio` is the worse of `named`
and `sums`. The exit status is 1 if a row was lost or duplicated or, with --bars, if a performance target was missed.
"""

import argparse
import json
import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlparse

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sql
from pyspark.sql.streaming.query import StreamingQuery

from bench.common.environment import environment
from bench.common.printing import exit_status, show
from bench.spark.tables import measure_tables
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.reader import open_log
from cluster.output.rows import Row, table_of
from cluster.output.slot_log import SlotLog
from cluster.readings.generator import CityGenerator
from cluster.spark import read, session

DAY_US = 86_400_000_000
START_US = 1_735_689_600_000_000
SEALED_ROWS = 60_000
"""Rows per generated Parquet file: about as many as a broker with default settings puts in one."""
MICRO_BATCHES = 10
BARS = {
    "read_ratio": 2.0,
    "named_read_ratio": 2.0,
    "streaming_delay_p95_s": 5.0,
    "writer_cpu_share": 0.3,
    "stored_ack_p99_ms": 50.0,
    "table_loading_ratio": 2.0,
    "table_mean_by_station_ratio": 1.5,
    "table_station_hour_ratio": 5.0,
    "table_files_per_day": 50,
}
NAMED = ("slot", "time_released", "numbers")


@dataclass
class Count:
    """Running totals of written, lost and duplicated rows."""

    rows: int = 0
    lost: int = 0
    doubled: int = 0

    def add(self, found: dict[str, Any]) -> None:
        """Move the counts from the results of another part into the totals."""
        self.rows += found.pop("rows")
        self.lost += found.pop("lost")
        self.doubled += found.pop("doubled")

    def compare(self, written: dict[int, int], found: pa.Table | dict[int, tuple[int, int]]) -> None:
        """Count lost and duplicated rows by comparing the rows `found` with the number `written` by each exit point."""
        if not isinstance(found, dict):
            slots, offsets = (found.column(name).to_numpy() for name in ("slot", "offset"))
            found = {
                slot: (int(np.sum(slots == slot)), len(np.unique(offsets[slots == slot])))
                for slot in np.unique(slots).tolist()
            }
        for slot in written.keys() | found.keys():
            rows, distinct = found.get(slot, (0, 0))
            self.lost += max(written.get(slot, 0) - distinct, 0)
            self.doubled += rows - min(distinct, written.get(slot, 0))


@dataclass
class SparkResults:
    values: dict[str, object] = field(default_factory=dict)
    count: Count = field(default_factory=Count)


def fill(folder: Path, rows: int, slots: int) -> float:
    """Write a log of generated readings and return its size in bytes per row."""
    readings = list(CityGenerator(min(rows, 20_000), seed=1))
    for slot in range(slots):
        mine = rows // slots + (slot < rows % slots)
        log = SlotLog(LocalDisk(folder), slot, Claim())
        for first in range(0, mine, SEALED_ROWS):
            made = []
            stop = min(first + SEALED_ROWS, mine)
            for offset in range(first, stop):
                time_us = START_US + 3 * DAY_US * offset // mine
                made.append(
                    Row(
                        offset,
                        1 + 4 * offset // mine,
                        f"station-{offset % 24}",
                        7,
                        offset // 24 + 1,
                        time_us - 900,
                        time_us,
                        time_us + 1500,
                        readings[offset % len(readings)],
                        [1 << 20 | offset % 50, 2 << 20 | offset % 30],
                        ["dashboard", "lab"],
                    )
                )
            log.seal(table_of(slot, made), stop)
    return sum(one.bytes for one in open_log(folder).segments()) / rows


def timed(work: Callable[[], object]) -> float:
    begin = time.perf_counter()
    work()
    return time.perf_counter() - begin


def evaluate(frame: DataFrame) -> None:
    """Make Spark compute the whole DataFrame, and discard the result."""
    frame.write.format("noop").mode("overwrite").save()


def sums(frame: DataFrame) -> DataFrame:
    value = frame.numbers["no2"]
    return frame.groupBy("slot").agg(sql.count("*"), sql.avg(value), sql.max(value), sql.max("time_released"))


def shapes(spark: SparkSession, folder: str) -> dict[str, dict[str, Callable[[], DataFrame]]]:
    """Return functions that build each test query, by query name and then by reader (our data source or Parquet)."""

    def parquet() -> DataFrame:
        return spark.read.parquet(folder)

    def ours() -> DataFrame:
        return read(spark, folder)

    def named() -> DataFrame:
        return read(spark, folder, columns=NAMED)

    return {
        "all": {"ours": ours, "parquet": parquet},
        "named": {"ours": named, "parquet": lambda: parquet().select(*NAMED)},
        "sums": {"ours": lambda: sums(named()), "parquet": lambda: sums(parquet())},
        "unnamed": {"ours": lambda: sums(ours()), "parquet": lambda: sums(parquet())},
    }


def batch(spark: SparkSession, folder: Path, rows: int, repeats: int, results: SparkResults) -> None:
    """Time each batch query with both readers."""
    found: dict[str, dict[str, Any]] = {}
    for shape, readers in shapes(spark, str(folder)).items():
        times: dict[str, list[float]] = {"ours": [], "parquet": []}
        for turn in range(repeats + 1):
            for name, made in readers.items():
                took = timed(lambda made=made: evaluate(made()))  # type: ignore[misc]
                if turn:
                    times[name].append(took)
        median = {name: statistics.median(each) for name, each in times.items()}
        found[shape] = {
            **{f"{name}_s": [round(one, 2) for one in each] for name, each in times.items()},
            **{f"{name}_rows_per_second": round(rows / one) for name, one in median.items()},
            "ratio": round(median["ours"] / median["parquet"], 2),
        }
    for name in times:
        results.values[f"{name}_rows_per_second"] = found["all"][f"{name}_rows_per_second"]
    results.values["read_ratio"] = found["all"]["ratio"]
    results.values["named_read_ratio"] = max(found[shape]["ratio"] for shape in ("named", "sums"))
    results.values["shapes"] = found
    written = {slot: one.next for slot, one in open_log(folder).slots().items()}
    slots = read(spark, str(folder), columns=["slot", "offset"]).groupBy("slot")
    counted = slots.agg(sql.count("*"), sql.count_distinct("offset")).collect()
    results.count.compare(written, {row[0]: (row[1], row[2]) for row in counted})
    results.count.rows += rows


def through(spark: SparkSession, folder: Path, work: Path, rows: int, results: SparkResults) -> None:
    """Measure the throughput of a streaming query over the whole log."""
    limit = max(1, math.ceil(rows / MICRO_BATCHES))
    frame = spark.readStream.format("kittiwake").option("maxOffsetsPerTrigger", limit).load(str(folder))
    writer = frame.select("slot", "offset", "numbers", "strings").writeStream.format("parquet")
    sink = work / "through"
    started = writer.option("checkpointLocation", str(work / "through-checkpoint")).trigger(availableNow=True)
    took = timed(lambda: settled(lambda: started.start(str(sink)), StreamingQuery.awaitTermination))
    results.values["streaming_rows_per_second"] = round(rows / took)
    written = {slot: one.next for slot, one in open_log(folder).slots().items()}
    results.count.compare(written, counted_rows(sink)[0])


def settled(begin: Callable[[], StreamingQuery], wait: Callable[[StreamingQuery], object]) -> None:
    """Run and stop a streaming query. Retry if its Python worker misses Spark's 10 s startup timeout."""
    while True:
        query = begin()
        try:
            wait(query)
            return
        except PySparkException as error:
            if "failed to connect back" not in str(error):
                raise
        finally:
            query.stop()


def counted_rows(sink: Path, columns: tuple[str, ...] = ("slot", "offset")) -> tuple[pa.Table, Any]:
    """Return the rows that a file sink has committed, and the Unix time of each row's commit."""
    tables: list[pa.Table] = []
    times: list[Any] = []
    seen: set[str] = set()
    records = sorted((sink / "_spark_metadata").glob("[0-9]*"), key=lambda one: int(one.name.split(".")[0]))
    for record in records:
        when = record.stat().st_mtime_ns / 1e9
        for line in record.read_text().splitlines()[1:]:
            path = unquote(urlparse(json.loads(line)["path"]).path)
            if path not in seen:  # a compacted commit record repeats earlier files
                seen.add(path)
                tables.append(pq.ParquetFile(path).read(columns=list(columns)))
                times.append(np.full(len(tables[-1]), when))
    if not tables:
        empty = pa.table({name: pa.array([], pa.int64()) for name in columns})
        return empty, np.empty(0)
    return pa.concat_tables(tables), np.concatenate(times)


def live(spark: SparkSession, work: Path, trigger_s: float, options: argparse.Namespace, results: SparkResults) -> None:
    """Measure the latency of a streaming query that follows a live writer."""
    folder, sink = work / f"live-{trigger_s:g}", work / f"live-sink-{trigger_s:g}"
    load = start_load(folder, options.stream_rate, options.stream_s, options.segment_age_s)
    try:
        wait_for_log(folder, load)
        frame = spark.readStream.format("kittiwake").load(str(folder))
        writer = frame.writeStream.format("parquet").option("checkpointLocation", str(work / f"live-cp-{trigger_s:g}"))
        started = writer.trigger(processingTime=f"{round(1000 * trigger_s)} milliseconds")
        query = started.start(str(sink))
        written = json.loads(load.communicate(timeout=options.stream_s + 120)[0])
        settled(lambda: query if query.isActive else started.start(str(sink)), StreamingQuery.processAllAvailable)
    finally:
        load.kill()
        load.wait()
    found, times = counted_rows(sink, ("slot", "offset", "time_released"))
    results.count.compare({0: written["rows"]}, found)
    results.count.rows += written["rows"]
    # Spark writes timestamps in nanoseconds.
    released = found.column("time_released").cast(pa.timestamp("us", tz="UTC")).cast(pa.int64()).to_numpy() / 1e6
    late = (times - released)[released >= written["first_us"] / 1e6 + options.warm_up_s]
    name = "streaming_delay_s" if trigger_s == 1 else f"streaming_delay_{trigger_s:g}s_trigger_s"
    results.values[name] = {
        "p50": round(float(np.percentile(late, 50)), 2) if len(late) else None,
        "p95": round(float(np.percentile(late, 95)), 2) if len(late) else None,
        "max": round(float(late.max()), 2) if len(late) else None,
        "rows": len(late),
        "segments": {"sealed": written["segments"], "left": len(open_log(folder).segments())},
    }
    results.values["segment_age_s"] = options.segment_age_s


def start_load(folder: Path, rate: float, seconds: float, segment_age_s: float) -> subprocess.Popen[str]:
    arguments = ["--folder", folder, "--rate", rate, "--seconds", seconds, "--segment-age-s", segment_age_s]
    return subprocess.Popen(
        [sys.executable, "-m", "bench.spark.load", *map(str, arguments)],
        cwd=Path(__file__).parents[2],
        stdout=subprocess.PIPE,
        text=True,
    )


def wait_for_log(folder: Path, load: subprocess.Popen[str]) -> None:
    """Wait until the writer has committed its first Parquet segment."""
    while True:
        if load.poll() is not None:
            raise RuntimeError(f"the writer ended with status {load.returncode}")
        if any(folder.glob("date=*/[0-9]*.parquet")):
            return
        time.sleep(0.05)


def writing(options: argparse.Namespace, results: SparkResults) -> None:
    """Run the exit point benchmark in a subprocess, to keep Ray and Spark apart."""
    arguments: dict[str, object] = {
        "--rate": options.write_rate,
        "--seconds": options.write_s,
        "--stored-rate": options.stored_rate,
        "--stored-s": options.write_s,
    }
    if options.folder is not None:
        arguments["--folder"] = options.folder
    command = [sys.executable, "-m", "bench.spark.exit_point"]
    done = subprocess.run(
        [*command, *(str(one) for pair in arguments.items() for one in pair)],
        cwd=Path(__file__).parents[2],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if not done.stdout:
        raise RuntimeError(f"bench.spark.exit_point ended with status {done.returncode}")
    found = json.loads(done.stdout.splitlines()[-1])
    results.count.add(found)
    results.values.update(found)


def measure(spark: SparkSession, options: argparse.Namespace) -> dict[str, Any]:
    results = SparkResults()
    with tempfile.TemporaryDirectory(dir=options.folder, prefix="kittiwake-bench-") as folder:
        work = Path(folder)
        if options.rows and not options.only_tables:
            results.values["bytes_per_row"] = round(fill(work / "log", options.rows, options.slots), 1)
            batch(spark, work / "log", options.rows, options.repeats, results)
            through(spark, work / "log", work, options.rows, results)
        if options.stream_s and not options.only_tables:
            for trigger_s in options.trigger_s:
                live(spark, work, trigger_s, options, results)
        if options.write_s and not options.only_tables:
            writing(options, results)
        if options.table_rows:
            tables = measure_tables(spark, work, options.table_rows, options.table_rounds, options.repeats)
            results.count.add(tables)
            results.values["tables"] = tables
    values: dict[str, Any] = dict(results.values)
    count = results.count
    values |= {"rows": count.rows, "lost": count.lost, "doubled": count.doubled}
    compared = dict(values)
    if "streaming_delay_s" in values:
        compared["streaming_delay_p95_s"] = values["streaming_delay_s"]["p95"]
    if "stored_ack_ms" in values:
        compared["stored_ack_p99_ms"] = values["stored_ack_ms"]["p99"]
    if "tables" in values:
        tables = values["tables"]
        compared["table_loading_ratio"] = tables["loading"]["ratio"]
        compared["table_mean_by_station_ratio"] = max(one["ratio"] for one in tables["mean_by_station"].values())
        compared["table_station_hour_ratio"] = tables["station_hour"]["polars"]["ratio"]
        compared["table_files_per_day"] = tables["files_per_day"]
    values["bars"] = {
        name: compared[name] is not None and compared[name] <= bar for name, bar in BARS.items() if name in compared
    }
    return values


def main(arguments: list[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    spark = session("bench", **{"spark.driver.memory": options.memory})
    try:
        values = measure(spark, options)
    finally:
        spark.stop()
    show(values | {"environment": environment()}, as_json=options.json)
    wrong = values["lost"] or values["doubled"]
    return 1 if wrong else exit_status([name for name, is_met in values["bars"].items() if options.bars and not is_met])


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="python -m bench.spark", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    made.add_argument("--rows", type=int, default=5_000_000, help="rows in the batch log; 0 skips that part")
    made.add_argument("--slots", type=int, default=4)
    made.add_argument("--repeats", type=int, default=3)
    made.add_argument("--stream-rate", type=float, default=2000.0)
    made.add_argument("--stream-s", type=float, default=60.0, help="duration of the streaming part; 0 skips it")
    made.add_argument("--warm-up-s", type=float, default=20.0)
    made.add_argument("--trigger-s", type=float, nargs="+", default=[1.0, 2.0])
    made.add_argument("--segment-age-s", type=float, default=1.0, help="segment age for streaming (broker default: 5)")
    made.add_argument("--write-rate", type=float, default=5000.0)
    made.add_argument("--stored-rate", type=float, default=1000.0)
    made.add_argument("--write-s", type=float, default=8.0, help="duration of each write load; 0 skips that part")
    made.add_argument("--table-rows", type=int, default=300_000, help="rows that the pipeline loads; 0 skips that part")
    made.add_argument("--table-rounds", type=int, default=16)
    made.add_argument("--only-tables", action="store_true", help="measure only the pipeline's tables")
    made.add_argument("--memory", default="2g", help="heap size of Spark's JVM")
    made.add_argument("--folder", type=Path, default=None, help="directory for the logs (default: a temporary one)")
    made.add_argument("--bars", action="store_true", help="also fail if a performance target is missed")
    made.add_argument("--json", action="store_true")
    return made
