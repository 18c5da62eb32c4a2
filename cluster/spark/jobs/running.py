"""Runs an analytics job in batch mode (`run_batch`) or as a stream (`start`, `follow`), and reports progress."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from types import ModuleType

import msgspec
from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from cluster.errors import SparkError
from cluster.output.reader import open_log
from cluster.spark import frames, offsets
from cluster.spark.jobs import delay, exceedances, interest, series, tables, topk
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import TIMES, Times, count_times
from cluster.spark.jobs.tables import FinishedTable, Stream
from cluster.spark.segments import replanning
from cluster.spark.session import is_connect
from cluster.spark.storage import spark_path

type Show = Callable[[str], None]

JOBS: dict[str, ModuleType] = {
    "series": series,
    "exceedances": exceedances,
    "topk": topk,
    "interest": interest,
    "delay": delay,
}
"""The jobs that produce tables, by name. The `report` job is run by `report.py`."""

BY_TIME = ("series", "exceedances", "topk")
"""The jobs that group readings by their time attribute."""

_OWN_ERROR = re.compile(r"^(kittiwake\.)?cluster(\.\w+)+: ")
"""The class name before the message of one of Kittiwake's exceptions, in a wheel or a checkout."""

POLL_S = 0.25


def columns_of(name: str) -> tuple[str, ...]:
    found: tuple[str, ...] = JOBS[name].COLUMNS
    return found


class Input(msgspec.Struct, frozen=True, kw_only=True):
    path: str
    """A matched output folder or, with the format "parquet", any Parquet files with the same columns."""
    format: str = "kittiwake"
    options: Mapping[str, str] = msgspec.field(default_factory=dict)
    """Data source options, such as `filter`."""

    def read(
        self,
        spark: SparkSession,
        columns: Sequence[str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> DataFrame:
        if self.format == "kittiwake":
            return frames.read(
                spark, self.path, columns=columns, since=since, until=until, more=self.options, native=True
            )
        frame = spark.read.format(self.format).options(**self.options).load(self.path)
        if since is not None:
            frame = frame.where(frame["time_accepted"] >= since)
        if until is not None:
            frame = frame.where(frame["time_accepted"] < until)
        return frame if columns is None else _selected(frame, columns)

    def replanning[Result](self, job: Callable[[], Result]) -> Result:
        """Run a batch job that reads this input, and run it again if compaction deletes a file under it."""
        return replanning(open_log(self.path), job) if self.format == "kittiwake" else job()

    def follow(self, spark: SparkSession, columns: Sequence[str] | None = None) -> DataFrame:
        if self.format == "kittiwake":
            return frames.follow(spark, self.path, columns=columns, more=self.options)
        reader = spark.readStream.format(self.format).options(**self.options)
        frame = reader.schema(spark.read.parquet(self.path).schema).load(self.path)
        return frame if columns is None else _selected(frame, columns)


def _selected(frame: DataFrame, columns: Sequence[str]) -> DataFrame:
    """Select a job's columns. Other programs' files may lack `time_published`, which most runs do not use."""
    return frame.select(*(one for one in columns if one != "time_published" or one in frame.columns))


@dataclass(slots=True)
class Progress:
    rows: int = 0
    rows_per_second: float = 0.0
    """The processing rate of the last micro-batch."""
    batch: int = -1
    """The last micro-batch's id, or -1 before the first."""
    end: str = ""
    """The last micro-batch's end offsets, as JSON."""
    late: int = 0
    """Number of rows dropped because they arrived after the watermark."""
    times: Times = field(default_factory=Times)


def run_batch(name: str, log: DataFrame, options: JobOptions, folder: Path, say: Show | None = None) -> list[Path]:
    """Compute a job's tables, write them into a folder, and return their paths.

    `say` is called with each warning about unusable times and values. Raises SparkError or pyspark's errors.
    """
    results: list[FinishedTable] = JOBS[name].batch(log, options)
    written = [tables.write(result, folder) for result in results]
    if name == "interest" and interest.write_summary(folder, options) is not None:
        written.append(folder / interest.SUMMARY)
    log.sparkSession.catalog.clearCache()
    if say is not None and name in BY_TIME:
        # The times need a pass of their own if the job has not observed them, or if its query had an empty result.
        observed = next((one.times.get for one in results if one.times is not None), None)
        times = Times(**observed) if observed else count_times(log, options.columns)
        for words in times.words(options.columns):
            say(words)
    if say is not None and name == "series":
        for words in series.left_out(folder):
            say(words)
    return written


def start(
    name: str, spark: SparkSession, source: Input, options: JobOptions, folder: Path, *, trigger_s: float | None
) -> list[StreamingQuery]:
    """Start a job's streaming queries. If `trigger_s` is None, they process the available rows and stop."""
    queries = []
    for stream in JOBS[name].follow(source.follow(spark, columns_of(name)), options):
        tables.check_stream(folder, stream.table)
        writer = stream.frame.writeStream.queryName(stream.table.name).outputMode(stream.mode)
        writer = writer.option("checkpointLocation", spark_path(tables.checkpoint(folder, stream.table)))
        writer = writer.foreachBatch(_applier(stream, source, columns_of(name), folder))
        if trigger_s is None:
            writer = writer.trigger(availableNow=True)
        else:
            writer = writer.trigger(processingTime=f"{round(1000 * trigger_s)} milliseconds")
        queries.append(writer.start())
    return queries


def follow(
    queries: list[StreamingQuery], show: Callable[[dict[str, Progress]], None], stopped: Callable[[], bool]
) -> None:
    """Wait until the queries end or `stopped()` is true, then stop them. `show` periodically receives their progress.

    Raises:
        SparkError: A query failed.
    """
    progress = {query.name or str(query.id): Progress() for query in queries}
    try:
        while not stopped():
            # Check this before reading the progress, so that a query's final batch is not missed.
            active = any(query.isActive for query in queries)
            for query, one in zip(queries, progress.values(), strict=True):
                _update_progress(query, one)
            show(progress)
            _raise_failed(queries)
            if not active:
                return
            time.sleep(POLL_S)
    finally:
        for query in queries:
            query.stop()


def behind(source: Input, progress: Progress) -> int | None:
    """Return the number of committed rows that the stream has not read yet, or None if it is unknown."""
    if source.format != "kittiwake":
        return None
    log = open_log(source.path)
    log.refresh()
    slots = log.slots()
    try:
        read = offsets.from_json(json.loads(progress.end or "{}"))
    except ValueError, AttributeError, TypeError:
        return None
    return sum(max(0, one.next - max(one.first, read.get(slot, 0))) for slot, one in slots.items())


def overtaken(source: Input, name: str, folder: Path) -> int:
    """Return the number of rows that retention has deleted before one of a job's streams had read them."""
    slots, missed = open_log(source.path).slots(), 0
    for saved in (folder / tables.CHECKPOINTS).glob(f"{name}*/offsets"):
        done = [int(one.name) for one in saved.with_name("commits").glob("[0-9]*")]
        if done:  # the last line of Spark's file holds the source's position
            read = offsets.from_json(json.loads((saved / str(max(done))).read_bytes().splitlines()[-1]))
            missed = max(missed, sum(max(0, one.first - read.get(slot, 0)) for slot, one in slots.items()))
    return missed


def _applier(stream: Stream, source: Input, columns: Sequence[str], folder: Path) -> Callable[[DataFrame, int], None]:
    def apply(rows: DataFrame, number: int) -> None:
        if stream.with_past is not None:
            read_past = partial(source.read, rows.sparkSession, columns)
            source.replanning(partial(stream.with_past, rows, read_past, folder))
            return
        if stream.on_frame is not None:
            stream.on_frame(rows, number, folder)
            return
        found = rows.toArrow()
        if stream.apply is not None:
            stream.apply(found, number, folder)
        else:
            tables.upsert(folder, stream.table, found)

    return apply


def _update_progress(query: StreamingQuery, progress: Progress) -> None:
    for seen in query.recentProgress:
        if seen["batchId"] <= progress.batch or not seen["numInputRows"]:
            continue
        progress.batch = seen["batchId"]
        progress.rows += seen["numInputRows"]
        progress.rows_per_second = seen.get("processedRowsPerSecond") or 0.0
        progress.late += sum(state.get("numRowsDroppedByWatermark", 0) for state in seen.get("stateOperators", ()))
        counted = (seen.get("observedMetrics") or {}).get(TIMES)
        if counted:
            before = msgspec.structs.asdict(progress.times)
            progress.times = Times(**{name: before[name] + counted[name] for name in before})
        end = seen["sources"][0].get("endOffset") if seen.get("sources") else None
        progress.end = end if isinstance(end, str) else json.dumps(end)


def _raise_failed(queries: list[StreamingQuery]) -> None:
    for query in queries:
        failure = query.exception()
        if failure is not None:
            raise SparkError(f"{query.name}: {first_line(failure)}") from failure


def first_line(error: Exception) -> str:
    """Extract a one-line message from a Spark error, without stack traces or Kittiwake's exception class names."""
    text = error.getMessage() if isinstance(error, PySparkException) else None
    lines = [line.strip() for line in (text or str(error)).splitlines() if line.strip()]
    ours = [line for line in lines if _OWN_ERROR.match(line) or "Error: " in line]
    found = (ours or lines or [type(error).__name__])[-1 if ours else 0]
    return _OWN_ERROR.sub("", found).replace("option failOnDataLoss=false", "--skip-lost")


@contextmanager
def watched(spark: SparkSession, show: Show) -> Iterator[None]:
    """Report Spark's stage and task progress from a background thread while the context is active."""
    if is_connect(spark):  # its client has no status tracker
        yield
        return
    done = threading.Event()

    def look() -> None:
        tracker = spark.sparkContext.statusTracker()
        finished, last = 0, set[int]()
        while not done.wait(POLL_S):
            try:
                active = set(tracker.getActiveStageIds())
                stages = [tracker.getStageInfo(stage) for stage in active]
            except Py4JError, OSError:
                return  # the JVM has exited; the main thread gets its own error
            finished += len(last - active)
            last = active
            known = [stage for stage in stages if stage is not None]
            total = sum(stage.numTasks for stage in known)
            if total:
                tasks = f"{sum(stage.numCompletedTasks for stage in known)} of {total} tasks"
                show(f"{finished} stages done, {tasks} of those that run")

    thread = threading.Thread(target=look, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
