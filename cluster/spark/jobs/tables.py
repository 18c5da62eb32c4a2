"""Stores result tables as Parquet, one folder per table, partitioned by month if the table has a time column.

    DIR/series_hours/month=2017-01/part.parquet
    DIR/_checkpoints/series_hours/                     only for tables that a stream updates

A batch job replaces a whole table by renaming its folder. A stream upserts rows by key, atomically rewriting each
affected month, so replaying a micro-batch is harmless. A table belongs either to batch jobs or to a stream, never to
both.
"""

import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, Observation
from pyspark.sql import functions as F

from cluster.errors import SparkError
from cluster.helpers.files import exists, sync_file, sync_folder
from cluster.output.disk import LocalDisk
from cluster.spark.storage import PART_NAME, SparkStorage

CHECKPOINTS = "_checkpoints"
MONTH = "month"
PART = "part.parquet"

type ReadPast = Callable[[datetime, datetime], DataFrame]
"""Returns a batch of the input's rows that were accepted at the first time or later, and before the second."""
Apply = Callable[[pa.Table, int, Path], None]


@dataclass(frozen=True, slots=True)
class Table:
    """A result table's name, its key columns, and the time column that partitions it by month."""

    name: str
    keys: tuple[str, ...]
    month_of: str | None = None


@dataclass(frozen=True, slots=True)
class FinishedTable:
    """A batch job's result table, and the lazy DataFrame that computes it."""

    table: Table
    frame: DataFrame
    times: Observation | None = None
    """Has the fields of `readings.Times` once the frame is computed, if the job counts them on the way."""


@dataclass(frozen=True, slots=True)
class Stream:
    """A streaming DataFrame, and how to write its micro-batches to a result table."""

    table: Table
    frame: DataFrame
    mode: str = "update"
    """Spark's output mode: "update" for aggregates, "append" for plain rows."""
    apply: Apply | None = None
    """An idempotent writer, called with (Arrow table, batch id, results folder). The default upserts by key."""
    on_frame: Callable[[DataFrame, int, Path], None] | None = None
    """An idempotent writer, called with (DataFrame, batch id, results folder). Replaces `apply` if set."""
    with_past: Callable[[DataFrame, ReadPast, Path], None] | None = None
    """The same for a writer that may need earlier rows again, called with (DataFrame, ReadPast, results folder)."""


def write(result: FinishedTable, folder: Path) -> Path:
    """Compute a table, replace its previous version, and return its folder. Raises SparkError if that is in use."""
    table = result.table
    if exists(checkpoint(folder, table)):
        raise SparkError(f"{folder / table.name}: a stream updates this table; choose another folder")
    fresh, old, place = (folder / f"{prefix}{table.name}" for prefix in ("_new-", "_old-", ""))
    for file in place.rglob("*") if place.is_dir() else folder.glob(table.name):
        if not file.is_dir() and not _is_result(file, place, table):
            raise SparkError(f"{file} is no result of this job, which replaces {place}; move it, or use another folder")
    for leftover in (fresh, old):
        shutil.rmtree(leftover, ignore_errors=True)
    months = () if table.month_of is None else (MONTH,)
    frame = with_month(result).repartition(MONTH if months else 1).sortWithinPartitions(*months, *table.keys)
    SparkStorage(frame.sparkSession, LocalDisk(folder)).write(frame, fresh.name, months)
    if exists(place):
        place.rename(old)
    fresh.rename(place)
    shutil.rmtree(old, ignore_errors=True)
    return place


def _is_result(file: Path, place: Path, table: Table) -> bool:
    """Return whether a file has the path and the key columns that a job gives to this table's files."""
    if not re.fullmatch(rf"({MONTH}=[^/]+/)?\.?(_SUCCESS|{PART}|{PART_NAME})(\.crc)?", str(file.relative_to(place))):
        return False
    with suppress(pa.ArrowInvalid):
        return file.suffix != ".parquet" or set(table.keys) <= set(pq.read_schema(file).names)
    return False


def with_month(result: FinishedTable) -> DataFrame:
    """Return a result's DataFrame, adding the `month` partition column if the table has one."""
    if result.table.month_of is None:
        return result.frame
    return result.frame.withColumn(MONTH, F.date_format(result.table.month_of, "yyyy-MM"))


def upsert(folder: Path, table: Table, rows: pa.Table, gone: pa.Table | None = None) -> None:
    """Insert or replace `rows` by key, and delete the rows whose keys are in `gone`. Rewrites each affected month."""
    touched = rows if gone is None else pa.concat_tables([rows.select(list(table.keys)), gone.select(list(table.keys))])
    for month in _months(table, touched):
        place = folder / table.name / ("" if month is None else f"{MONTH}={month}")
        fresh = _of_month(table, rows, month)
        keys = _of_month(table, touched, month).select(list(table.keys))
        file = place / PART
        if exists(file):
            kept = pq.ParquetFile(file).read().join(keys, list(table.keys), join_type="left anti")
            fresh = pa.concat_tables([kept.cast(fresh.schema), fresh])
        replace_file(file, fresh.sort_by([(key, "ascending") for key in table.keys]))


def replace_file(file: Path, rows: pa.Table) -> None:
    """Replace a Parquet file atomically and durably."""
    file.parent.mkdir(parents=True, exist_ok=True)
    aside = file.with_name(f"_{file.name}.new")
    pq.write_table(rows, aside, compression="zstd")
    with open(aside, "rb") as written:
        sync_file(written.fileno())
    aside.replace(file)
    sync_folder(file.parent)


def read(folder: Path, table: Table) -> pa.Table | None:
    """Read a result table sorted by its keys, or return None if it does not exist."""
    place = folder / table.name
    if not place.is_dir():
        return None
    rows = pq.read_table(place, partitioning="hive")
    kept = [name for name in rows.column_names if name != MONTH]
    return rows.select(kept).sort_by([(key, "ascending") for key in table.keys])


def checkpoint(folder: Path, table: Table) -> Path:
    return folder / CHECKPOINTS / table.name


def check_stream(folder: Path, table: Table) -> None:
    """Raise SparkError if a stream would overwrite a table that it did not create: one without a checkpoint."""
    place = folder / table.name
    if exists(place) and any(place.iterdir()) and not exists(checkpoint(folder, table)):
        raise SparkError(f"{place}: this table exists without a stream checkpoint; choose another folder")


def _months(table: Table, rows: pa.Table) -> list[str | None]:
    if table.month_of is None:
        return [None] if rows.num_rows else []
    return sorted(set(_month_column(table, rows).to_pylist()))


def _of_month(table: Table, rows: pa.Table, month: str | None) -> pa.Table:
    return rows if month is None else rows.filter(pc.equal(_month_column(table, rows), month))


def _month_column(table: Table, rows: pa.Table) -> pa.ChunkedArray:
    return pc.strftime(rows[table.month_of], "%Y-%m")
