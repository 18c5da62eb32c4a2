"""Adds a table's new rows to its hourly or daily aggregates.

Count, sum, minimum and maximum can be merged, so a round reads only the new rows and the files with the windows that
they fall into. A late reading is therefore no different from any other. Recomputing the touched windows would also
allow percentiles, but would read the whole current day in every round.
"""

from __future__ import annotations

import msgspec
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.config.pipeline import Period, TableSettings
from cluster.reading_time import YEAR_1_S
from cluster.spark.jobs.readings import moment
from cluster.spark.pipeline import files
from cluster.spark.pipeline.columns import AGGREGATE, BATCH, START, TIME, VERSION, Columns, attributes_of
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.state import State
from cluster.spark.pipeline.typed import quoted, reading_columns
from cluster.spark.storage import SparkStorage

WINDOWS_MAX = 100_000
"""If new rows fall into more windows, all files are rewritten, because the driver does not collect a longer list."""


def aggregate_definition(source: State, table: TableSettings, period: Period) -> dict[str, str]:
    timezone = table.timezone if period == "1d" else "UTC"
    return {"source": source.generation, "stamps": table.stamps, "timezone": timezone}


def aggregate(
    storage: SparkStorage, source: Table, target: Table, table: TableSettings, period: Period, rows_max: int
) -> None:
    """Add the next batches of `source`, about `rows_max` rows at most, to `target` in one commit."""
    done = target.state.batch
    inputs, last = files.to_aggregate(source.files(), done, source.state.batch, rows_max)
    state = msgspec.structs.replace(target.state, batch=last)
    if not inputs:
        target.commit(state, [])
        return
    rows = source.read(storage, inputs).where(F.col(BATCH).between(done + 1, last))
    start, replaced = _start(table, period), target.files()
    if any(map(files.is_full, replaced)):
        starts = rows.select(F.unix_micros(start)).distinct().limit(WINDOWS_MAX).collect()
        if len(starts) < WINDOWS_MAX:
            replaced = files.to_correct(replaced, [one for (one,) in starts])
    value = F.col("value")
    new = _readings(rows, source.columns, table, start).select(
        "key",
        "quantity",
        START,
        F.lit(1).cast("long").alias("readings"),
        *(value.alias(name) for name in ("min", "max", "sum")),
        F.lit(target.version + 1).cast("long").alias(VERSION),
    )
    merged = (
        new.unionByName(target.read(storage, replaced).drop("mean"))
        .groupBy(START, "key", "quantity")
        .agg(
            F.sum("readings").alias("readings"),
            F.min("min").alias("min"),
            F.max("max").alias("max"),
            F.sum("sum").alias("sum"),
            F.max(VERSION).alias(VERSION),
        )
        .withColumn("mean", F.col("sum") / F.col("readings"))
    )
    # One writer leaves at most one file that is not full, and gives each file a short range of windows.
    ordered = merged.select(*AGGREGATE).coalesce(1).sortWithinPartitions(START, "key", "quantity")
    target.commit(state, [one for one, _ in target.write(storage, ordered, files.AGGREGATE_FILE_ROWS)], replaced)


def _start(table: TableSettings, period: Period) -> Column:
    """Return the start of a row's window: the hour in UTC, or the day in the table's time zone."""
    within = moment(F.col(TIME), reading_columns(table))
    if period == "1h":
        start = F.date_trunc("hour", within)
    else:
        start = F.to_utc_timestamp(F.date_trunc("day", F.from_utc_timestamp(within, table.timezone)), table.timezone)
    # An unset clock often reports the first moment of the year 1, and Python has no earlier timestamps.
    return F.greatest(start, F.timestamp_seconds(F.lit(YEAR_1_S)))


def _readings(rows: DataFrame, columns: Columns, table: TableSettings, start: Column) -> DataFrame:
    """Return key, start, quantity and value of each reading, as `cluster.readings.reading` defines it."""
    reading = reading_columns(table)
    numeric = [name for name, kind in attributes_of(columns).items() if kind in ("double", "long")]
    pairs = [part for name in numeric for part in (F.lit(name), quoted(name).cast("double"))]
    named = quoted(reading.quantity) if columns.get(reading.quantity) == "string" else F.lit(None).cast("string")
    whole = rows.select(
        F.coalesce(quoted(table.key).cast("string"), F.lit("")).alias("key"),
        start.alias(START),
        named.alias("named"),
        F.create_map(*pairs).cast("map<string,double>").alias("values"),
    )
    flat = whole.select("key", START, "named", F.explode("values").alias("quantity", "value"))
    quantity = F.col("quantity")
    is_reading = F.coalesce(quantity == F.col("named"), ~quantity.isin(list(reading.not_measured)))
    return flat.where(is_reading & F.col("value").isNotNull())
