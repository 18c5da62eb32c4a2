"""Creates DataFrames of the matched output.

    read(spark, "out/", filter="no2 > 40").groupBy("slot").count()
    follow(spark, "out/", columns=["slot", "numbers"])

`read` uses Spark's own Parquet reader, so it works from Spark 3.5 and needs nothing on the executors. `follow` uses the
`kittiwake` data source; pass it `columns` for speed, because Spark does not prune the columns of Python sources.
"""

from __future__ import annotations

import atexit
from collections.abc import Mapping, Sequence

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.output.reader import Log
from cluster.spark.columns import PAYLOAD, spark_schema
from cluster.spark.filters import filter_column
from cluster.spark.opening import check_lost, in_period, open_sealed
from cluster.spark.options import Options, read_options
from cluster.spark.segments import read_segments
from cluster.spark.session import has_source, register
from cluster.spark.storage import SparkStorage, UnreachableError
from cluster.wire.content import BINARY, CONTENT, PROPERTIES
from cluster.wire.results import PER_SEPARATOR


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
    """Return a batch DataFrame of the rows that are committed now. `more` holds additional data source options.

    A query fails if compaction or retention has since deleted one of the files; call `read` again.

    Raises:
        SparkError: An option is invalid, or rows were lost to corruption.
        OutputError: There is no log, or a manifest is corrupt.
    """
    given = {**(more or {}), **options(columns, filter)}
    checked = read_options(given | {"path": str(path)})
    log = open_sealed(checked.path)
    storage = SparkStorage(spark, log.disk)
    # The data source streams what Spark's own reader cannot reach, which is better than copying a whole log.
    if not (storage.uses_copies and has_source(spark)):
        try:
            if storage.uses_copies:
                atexit.register(storage.close)
            return selected_rows(storage, log, checked)
        except UnreachableError:
            if not has_source(spark):
                raise
    return register(spark).read.format("kittiwake").options(**given).load(checked.path)


def selected_rows(storage: SparkStorage, log: Log, chosen: Options) -> DataFrame:
    """Return the rows and columns of an open log that the data source would return for these options."""
    names = spark_schema(chosen.columns).names
    for slot, there in log.slots().items():
        check_lost(chosen, log, slot, 0, there.next)
    rows = read_segments(storage, [one for one in log.segments() if in_period(chosen, one)])
    if chosen.since_us is not None:
        rows = rows.where(F.col("time_accepted") >= F.timestamp_micros(F.lit(chosen.since_us)))
    if chosen.until_us is not None:
        rows = rows.where(F.col("time_accepted") < F.timestamp_micros(F.lit(chosen.until_us)))
    if chosen.filter is not None:
        rows = rows.where(filter_column(chosen.filter, rows))
    computed = {"strings": _strings_without_payload, PAYLOAD: _payload}
    return rows.select(*(computed[name]().alias(name) if name in computed else name for name in names))


def _strings_without_payload() -> Column:
    """The Spark version of `cluster.output.payloads.without_payloads`."""
    strings = F.col("strings")
    others = F.map_filter(strings, lambda name, _: name != CONTENT)
    return F.when(~strings[CONTENT].startswith(PER_SEPARATOR), others).otherwise(strings)


def _payload() -> Column:
    """Decode the original payload, whose encoding `cluster.wire.content` describes."""
    content = F.col("strings")[CONTENT]
    marks, text = F.ascii(F.substring(content, 2, 1)), content.substr(F.lit(3), F.length(content))
    text = F.when(marks.bitwiseAND(PROPERTIES) == 0, text).otherwise(F.regexp_replace(text, r"\A[^\n]*\n?", ""))
    decoded = F.when(marks.bitwiseAND(BINARY) == 0, text.cast("binary"))
    return F.when(content.rlike(r"(?s)\A\d."), decoded.otherwise(F.try_to_binary(text, F.lit("base64"))))


def follow(
    spark: SparkSession,
    path: str,
    *,
    columns: Sequence[str] | None = None,
    filter: str | None = None,
    more: Mapping[str, str] | None = None,
) -> DataFrame:
    """Return a streaming DataFrame of current and future rows. `more` holds additional data source options."""
    return register(spark).readStream.format("kittiwake").options(**(more or {}), **options(columns, filter)).load(path)
