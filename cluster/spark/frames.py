"""Creates DataFrames of the matched output.

    read(spark, "out/", filter="no2 > 40").groupBy("slot").count()
    follow(spark, "out/", columns=["slot", "numbers"])

Both use the `kittiwake` data source; pass `columns` for speed, because Spark does not prune the columns of Python
sources. `read` can also use Spark's own Parquet reader, which needs nothing on the executors.
"""

import atexit
from collections.abc import Mapping, Sequence

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.client.filters import filter_text
from cluster.errors import FilterError, SparkError
from cluster.language.filter import FilterLike
from cluster.language.replay_clauses import Moment, moment_text
from cluster.output.disk import LocalDisk
from cluster.output.reader import Log
from cluster.spark.columns import PAYLOAD, spark_schema
from cluster.spark.devices import mark
from cluster.spark.filters import filter_column
from cluster.spark.opening import check_lost, in_period, open_sealed
from cluster.spark.options import Options, read_options
from cluster.spark.segments import read_segments
from cluster.spark.session import has_package, register
from cluster.spark.storage import SparkStorage, UnreachableError
from cluster.spark.versions import check_versions
from cluster.wire.content import BINARY, CONTENT, PROPERTIES
from cluster.wire.results import PER_SEPARATOR

_WITHOUT_SOURCE = "`read` acts as with native=True"


def options(columns: Sequence[str] | None, filter: FilterLike | None) -> dict[str, str]:
    """Return the data source options that select these columns and rows. None selects all."""
    chosen = {} if columns is None else {"columns": ",".join(columns)}
    return chosen if filter is None else {**chosen, "filter": filter_text(filter)}


def read(
    spark: SparkSession,
    path: str,
    *,
    columns: Sequence[str] | None = None,
    filter: FilterLike | None = None,
    since: Moment | None = None,
    until: Moment | None = None,
    more: Mapping[str, str] | None = None,
    native: bool = False,
) -> DataFrame:
    """Return a batch DataFrame of the committed rows.

    Args:
        filter: Text or an `F` expression, as in `Client.subscribe`.
        since: The earliest `time_accepted`, as in `Client.subscribe`: a time, or a duration before now such as "1h".
        until: The `time_accepted` before which the rows end, in the same forms.
        more: Additional data source options.
        native: Prefer Spark's own Parquet reader, which is also used if the data source cannot run. It is faster, but
            a query fails once compaction has deleted one of the DataFrame's files.

    Raises:
        SparkError: Spark or Java is too old, an option is invalid, or rows were lost to corruption.
        OutputError: There is no log, or a manifest is corrupt.
    """
    check_versions(spark)
    try:
        period = {name: moment_text(one, name) for name, one in (("since", since), ("until", until)) if one is not None}
    except FilterError as error:
        raise SparkError(str(error)) from None
    source_options = {**(more or {}), **options(columns, filter), **period}
    checked = read_options(source_options | {"path": str(path)})
    names, log = spark_schema(checked.columns).names, open_sealed(checked.path)
    for slot, slot_state in log.slots().items():
        check_lost(checked, log, slot, 0, slot_state.next)
    storage = SparkStorage(spark, log.disk)
    # The data source streams what Spark's own reader cannot reach, which is better than copying a whole log.
    if (native and not storage.uses_copies) or not has_package(spark, _WITHOUT_SOURCE):
        try:
            if storage.uses_copies:
                atexit.register(storage.close)
            return _native_rows(storage, log, checked, names)
        except UnreachableError:
            if not has_package(spark, _WITHOUT_SOURCE):
                raise
    # The JVM may have another working directory.
    place = str(log.disk.root.resolve()) if isinstance(log.disk, LocalDisk) else checked.path
    return register(spark).read.format("kittiwake").options(**source_options).load(place)


def _native_rows(storage: SparkStorage, log: Log, chosen: Options, names: Sequence[str]) -> DataFrame:
    """Return the rows and columns of an open log that the data source would return for these options."""
    rows = read_segments(storage, log, [one for one in log.segments() if in_period(chosen, one)])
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
    marked = F.when(mark().isNotNull(), F.map_concat(F.create_map(F.lit(CONTENT), mark()), others))
    return marked.when(~strings[CONTENT].startswith(PER_SEPARATOR), others).otherwise(strings)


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
    filter: FilterLike | None = None,
    more: Mapping[str, str] | None = None,
) -> DataFrame:
    """Return a streaming DataFrame of current and future rows. `more` holds additional data source options."""
    return register(spark).readStream.format("kittiwake").options(**(more or {}), **options(columns, filter)).load(path)
