"""The `topk` job: the k highest readings of each quantity per sliding window of event time.

This is the analytics counterpart of CUPUS's top-k/w subscriptions (deliverable D4.5.1, sections 2.2.2 and 4.4.2).
Windows start at multiples of the slide. Ties go to the more recent reading, as in CUPUS, then by station, slot and
offset.

Readings are first reduced to the top k per slide. A stream merges each micro-batch with the stored table, so it needs
no watermark. Readings are identified by slot and offset, so replaying a batch is harmless. A reading that is sent again
replaces the stored one. The table has only the k highest, so the stream reads its input again in two cases:

* A stored reading is lowered. Another may move up that is not stored, so the input of those windows is read.
* A batch has rows that were accepted before those of an earlier batch, usually by another slot. They may have been
  replaced already, so the rows that were accepted since then are added to the batch.

Both reads end at the *horizon*, just after the latest acceptance time of all batches so far.
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from cluster.helpers import files
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import COLUMNS as COLUMNS
from cluster.spark.jobs.readings import station_readings
from cluster.spark.jobs.tables import MONTH, PART, FinishedTable, ReadPast, Stream, Table, checkpoint, replace_file
from cluster.spark.readings import latest

TOP = Table("topk", ("quantity", "start", "rank"), month_of="start")
HORIZON = "horizon"
"""The file in the stream's checkpoint that has the horizon."""

type _Place = tuple[int, int, str]
"""A reading's slot, offset and quantity."""
_IDENTITY = ["station", "quantity", "time"]
_STORED = [*_IDENTITY, "value", "slot", "offset"]


def top(found: DataFrame, k: int, window_s: int, slide_s: int) -> DataFrame:
    """Return the k highest readings of each quantity and window.

    Columns: quantity, start, end (UTC), rank (1 is the highest), station, value, time, slot, offset.
    """
    pane = F.window("moment", f"{slide_s} seconds").alias("pane")
    in_pane = Window.partitionBy("quantity", "pane").orderBy(*_order())
    named = found.select("quantity", "station", "value", "time", "moment", "slot", "offset", pane)
    few = named.withColumn("place", F.row_number().over(in_pane)).where(F.col("place") <= k).drop("pane", "place")
    span = F.window("moment", f"{window_s} seconds", f"{slide_s} seconds").alias("span")
    in_window = Window.partitionBy("quantity", "span").orderBy(*_order())
    ranked = few.select("*", span).withColumn("rank", F.row_number().over(in_window)).where(F.col("rank") <= k)
    return ranked.select(
        "quantity",
        F.col("span.start").alias("start"),
        F.col("span.end").alias("end"),
        *("rank", "station", "value", "time", "slot", "offset"),
    )


def highest(found: DataFrame, k: int) -> DataFrame:
    """Return the k highest readings of each quantity: quantity, rank, station, value, time, slot, offset."""
    over = Window.partitionBy("quantity").orderBy(*_order())
    ranked = found.withColumn("rank", F.row_number().over(over)).where(F.col("rank") <= k)
    return ranked.select("quantity", "rank", "station", "value", "time", "slot", "offset")


def batch(log: DataFrame, options: JobOptions) -> list[FinishedTable]:
    return [
        FinishedTable(TOP, top(station_readings(log, options.columns), options.k, options.window_s, options.slide_s))
    ]


def follow(log: DataFrame, options: JobOptions) -> list[Stream]:
    def apply(rows: DataFrame, read_past: ReadPast, folder: Path) -> None:
        rows.cache()
        try:
            _update(rows, read_past, options, folder)
        finally:
            rows.unpersist()

    return [Stream(TOP, station_readings(log, options.columns), mode="append", with_past=apply)]


def _update(rows: DataFrame, read_past: ReadPast, options: JobOptions, folder: Path) -> None:
    """Merge a micro-batch of readings into the stored table."""
    accepted = rows.agg(F.min("time_accepted").alias("first"), F.max("time_accepted").alias("last")).toArrow()
    first, last = accepted["first"][0].as_py(), accepted["last"][0].as_py()
    if first is None:
        return
    former, horizon = _advance_horizon(folder, last)
    if former is not None and first < former:
        rows = _union(rows, station_readings(read_past(first, horizon), options.columns))
    fresh, replaced = _changes(rows, options, folder)
    # The readings that are read again can include a correction from a later batch, whose windows are then needed too.
    reread = replaced.slice(0, 0)
    while not _places(lowered := replaced.filter(pc.field("new_value") < pc.field("value"))) <= _places(reread):
        reread = pa.concat_tables([reread, lowered])
        fresh, replaced = _changes(_union(rows, _neighbours(reread, read_past, horizon, options)), options, folder)
    merge(folder, fresh, options.k, _places(replaced))


def _advance_horizon(folder: Path, accepted: datetime) -> tuple[datetime | None, datetime]:
    """Move the stored horizon beyond an acceptance time. Return the former horizon, if any, and the new one."""
    file = checkpoint(folder, TOP) / HORIZON
    former = datetime.fromisoformat(file.read_text()) if files.exists(file) else None
    horizon = max(accepted + timedelta.resolution, former or accepted)
    files.replace_file(file, horizon.isoformat().encode(), mode=0o666)
    return former, horizon


def _union(readings: DataFrame, others: DataFrame) -> DataFrame:
    return readings.unionByName(others).dropDuplicates(["slot", "offset", "quantity"])


def _places(readings: pa.Table) -> set[_Place]:
    return {(one["slot"], one["offset"], one["quantity"]) for one in readings.to_pylist()}


def _changes(rows: DataFrame, options: JobOptions, folder: Path) -> tuple[pa.Table, pa.Table]:
    """Return the highest of some readings by window, and the stored readings that they replace, with `new_value`."""
    found = latest(rows, device="station").cache()
    try:
        fresh = top(found, options.k, options.window_s, options.slide_s).toArrow()
        months = (_file(folder, month) for month in set(pc.strftime(fresh["start"], "%Y-%m").to_pylist()))
        stored = [pq.ParquetFile(one).read(_STORED) for one in months if files.exists(one)]
        if not stored:
            return fresh, fresh.select(_STORED).append_column("new_value", fresh["value"]).slice(0, 0)
        known = F.broadcast(found.sparkSession.createDataFrame(pa.concat_tables(stored)))
        new = found.where("has_identity").select(*_IDENTITY, F.col("value").alias("new_value"))
        return fresh, new.join(known, _IDENTITY).toArrow()
    finally:
        found.unpersist()


def _neighbours(lowered: pa.Table, read_past: ReadPast, horizon: datetime, options: JobOptions) -> DataFrame:
    """Read again the readings that can share a window with one of the `lowered`."""
    window = timedelta(seconds=options.window_s)
    first, last = pc.min(lowered["time"]).as_py() - window, pc.max(lowered["time"]).as_py() + window
    found = station_readings(read_past(first - timedelta(seconds=options.columns.ahead_s), horizon), options.columns)
    quantities = lowered["quantity"].unique().to_pylist()
    return found.where(F.col("quantity").isin(quantities) & F.col("time").between(first, last))


def _file(folder: Path, month: str) -> Path:
    return folder / TOP.name / f"{MONTH}={month}" / PART


def merge(folder: Path, rows: pa.Table, k: int, replaced: Collection[_Place] = ()) -> None:
    """Merge new rows into the stored table without the `replaced`, keeping the k highest per quantity and window."""
    months: dict[str, list[dict[str, object]]] = {}
    for row in rows.to_pylist():
        months.setdefault(f"{row['start']:%Y-%m}", []).append(row)
    for month, fresh in sorted(months.items()):
        file = _file(folder, month)
        stored = pq.ParquetFile(file).read().to_pylist() if files.exists(file) else []
        before = [row for row in stored if (row["slot"], row["offset"], row["quantity"]) not in replaced]
        windows: dict[tuple[object, object], dict[tuple[object, object], dict[str, object]]] = {}
        for row in [*before, *fresh]:
            windows.setdefault((row["quantity"], row["start"]), {})[row["slot"], row["offset"]] = row
        kept = []
        for candidates in windows.values():
            best = sorted(candidates.values(), key=_key)[:k]
            kept += [{**row, "rank": rank} for rank, row in enumerate(best, 1)]
        replace_file(file, pa.Table.from_pylist(kept, rows.schema).sort_by([(key, "ascending") for key in TOP.keys]))


def _order() -> list[Column]:
    return [
        F.col("value").desc(),
        F.col("time").desc(),
        F.col("station").asc_nulls_first(),
        F.col("slot").asc(),
        F.col("offset").asc(),
    ]


def _key(row: dict[str, object]) -> tuple[object, ...]:
    value, time = row["value"], row["time"]
    assert isinstance(value, float)
    return (-value, -time.timestamp(), row["station"] or "", row["slot"], row["offset"])  # type: ignore[attr-defined]
