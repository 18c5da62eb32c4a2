"""Shortcuts for `spark.read.format("kittiwake")` and its options.

    read(spark, "out/", columns=["slot", "numbers"], filter="no2 > 40").groupBy("slot").count()

Pass `columns` for speed: Spark does not push column pruning down to Python sources, so otherwise every column is read
and sent to the JVM.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyspark.sql import DataFrame, SparkSession


def options(columns: Sequence[str] | None, filter: str | None) -> dict[str, str]:
    """Return the data source options that select these columns and rows. None selects all."""
    chosen = {} if columns is None else {"columns": ",".join(columns)}
    return chosen if filter is None else {**chosen, "filter": filter}


def read(
    spark: SparkSession,
    path: str,
    *,
    columns: Sequence[str] | None = None,
    filter: str | None = None,
    more: Mapping[str, str] | None = None,
) -> DataFrame:
    """Return a batch DataFrame of the committed rows. `more` holds additional data source options."""
    return spark.read.format("kittiwake").options(**(more or {}), **options(columns, filter)).load(path)


def follow(
    spark: SparkSession,
    path: str,
    *,
    columns: Sequence[str] | None = None,
    filter: str | None = None,
    more: Mapping[str, str] | None = None,
) -> DataFrame:
    """Return a streaming DataFrame of current and future rows. `more` holds additional data source options."""
    return spark.readStream.format("kittiwake").options(**(more or {}), **options(columns, filter)).load(path)
