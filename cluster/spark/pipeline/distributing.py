"""Runs large work on Spark's executors: a job of `computing.py`, or an erasure.

Each task reads the table's files itself, writes new ones, and returns only their names. That needs no shuffle, which
would cost more than the work. The files of a task that fails are never committed, so Spark may repeat it.

A job has one task for each range of keys. A series belongs to one key, so these are independent.
"""

from collections.abc import Callable, Sequence
from functools import partial

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import BinaryType

from cluster.helpers.resources import whole_cores
from cluster.spark.pipeline.computing import Computation, Job, Outcome, Range
from cluster.spark.pipeline.draft import Draft
from cluster.spark.pipeline.files import DataFile, rows_in
from cluster.spark.pipeline.scanning import Scanner
from cluster.spark.pipeline.series import Keys, Series
from cluster.spark.session import has_package, is_local

TASK_ROWS = 500_000
"""A job gets one task for each of this many rows. The driver is quicker with fewer than two tasks' rows."""
TASKS_MAX = 8
"""Each task decodes all rows that are not sorted by key yet, so more would mostly repeat that work."""


def perform(job: Job, spark: SparkSession | None, report_progress: Callable[[], None]) -> Outcome:
    """Perform a job on the executors if it is large and they have this package, and otherwise in this process."""
    files = _files_to_read(job)
    tasks = usable_tasks(spark, min(rows_in(files) // TASK_ROWS, TASKS_MAX))
    if spark is None or tasks == 1:
        return Computation(job, Keys(), report_progress).run()

    report_progress()
    ranges = _key_ranges(Scanner(job.source, job.grid, Series(), report_progress).sample_keys(files), tasks)
    sent = job._replace(
        source=job.source._replace(folder=job.source.folder.for_executors()),
        target=job.target._replace(folder=job.target.folder.for_executors()),
        rows_max=job.rows_max // len(ranges) + 1,
    )
    return _combined(job, ranges, on_executors(spark, partial(_compute, sent), ranges, Outcome))


def usable_tasks(spark: SparkSession | None, wanted: int) -> int:
    """Return into how many tasks work should be divided. With 1, this process should do it."""
    if spark is None or wanted < 2:
        return 1
    tasks = min(wanted, whole_cores()) if is_local(spark) else wanted
    otherwise = "the pipeline aggregates and erases on one core of its driver"
    return tasks if tasks > 1 and has_package(spark, otherwise) else 1


def on_executors[Part, Result](
    spark: SparkSession, work: Callable[[Part], Result], parts: Sequence[Part], result_type: type[Result]
) -> list[Result]:
    """Call `work` in one task for each part, and return the results in the order of the parts."""
    task = F.udf(partial(_task, work, parts), BinaryType(), useArrow=False)  # with Arrow, Spark would need pandas
    results = spark.range(len(parts), numPartitions=len(parts)).select("id", task("id")).collect()
    return [msgspec.msgpack.decode(one, type=result_type) for _, one in sorted(results)]


def _task[Part](work: Callable[[Part], object], parts: Sequence[Part], number: int) -> bytes:
    return msgspec.msgpack.encode(work(parts[number]))


def _compute(job: Job, keys: Keys) -> Outcome:
    return Computation(job, keys).run()


def _files_to_read(job: Job) -> list[DataFile]:
    def is_stale(file: DataFile) -> bool:
        return any(first <= file.last_us and file.first_us <= last for first, last in job.stale)

    return [one for one in job.source.files if one.rows and (one.last_serial > job.batch or is_stale(one))]


def _key_ranges(sample: pa.ChunkedArray, count: int) -> list[Keys]:
    """Divide all keys into at most `count` ranges with equal parts of a sample."""
    sample = sample.take(np.arange(0, len(sample), len(sample) // 10_000 + 1))
    ordered = sample.take(pc.sort_indices(sample)).to_pylist()
    borders = sorted({ordered[len(ordered) * one // count] for one in range(1, count)} - {""})
    return [Keys(low, high) for low, high in zip(["", *borders], [*borders, None], strict=True)]


def _combined(job: Job, ranges: Sequence[Keys], outcomes: Sequence[Outcome]) -> Outcome:
    # A file can have the keys of several tasks. If only some have replaced it, the windows of the others must stay.
    removed_by_task = [set(one.removed) for one in outcomes]
    removed = list(set[DataFile]().union(*removed_by_task))
    kept = Draft(job.target, job.grid)
    for file in removed:
        if others := [keys for keys, own in zip(ranges, removed_by_task, strict=True) if file not in own]:
            kept.keep(file, others)
    return Outcome(
        added=[*kept.added, *(file for one in outcomes for file in one.added)],
        removed=removed,
        replaced=_coalesced([span for one in outcomes for span in one.replaced]),
        stale=_coalesced([span for one in outcomes for span in one.stale]),
        ignored=sum(one.ignored for one in outcomes),
    )


def _coalesced(ranges: Sequence[Range]) -> list[Range]:
    result: list[Range] = []
    for first, last in sorted(ranges):
        if result and first <= result[-1][1]:
            result[-1] = result[-1][0], max(last, result[-1][1])
        else:
            result.append((first, last))
    return result
