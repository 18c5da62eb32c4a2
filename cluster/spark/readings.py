"""Defines the readings in the matched output, for users' jobs, for `kittiwake analyse` and for the pipeline.

    readings(read(spark, "out/"), key="meter").groupBy("device", "quantity").sum("value")

A *reading* is one value of one quantity. Its *identity* is its device, its quantity and the device's own time, and of
the readings with one identity, the one that was accepted last counts. A reading has no identity, and always counts, if
it names no device, is dated by its arrival, or may be in either pass of a repeated hour (`times.py`).

There are three steps: `publications`, `measured` and `latest`. The pipeline shares the first step's expressions, but
aggregates the rows of its tables with Arrow (`pipeline/quantities.py`). A differential test keeps the two equal.
"""

import zoneinfo
from collections.abc import Mapping, Sequence

import msgspec
from pyspark.sql import Column, DataFrame, GroupedData, Window
from pyspark.sql import functions as F

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.helpers.duration import Duration, seconds_of
from cluster.payloads.device_messages import FALLBACKS
from cluster.payloads.presets import CLOCKS
from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import has, numeric_text
from cluster.spark.devices import device_name, is_reading
from cluster.spark.filters import filter_column, is_result
from cluster.spark.numerals import DECIMAL, INTEGER
from cluster.spark.times import OWN, PASS_UNKNOWN, event_time, in_zone, is_ahead, own_time
from cluster.wire.reserved import CHANGE_ATTRIBUTES
from cluster.wire.results import HIDDEN

ORDER = ("time_accepted", "slot", "offset")
"""The columns that decide which reading was accepted last."""
COLUMNS = (*ORDER, "publisher", "numbers", "integers", "strings", "flags", "nulls")
"""The columns of the log that are needed."""
READING = ("device", "time", "quantity", "value", "has_identity", *ORDER)
"""The columns of a reading."""


def readings(
    rows: DataFrame,
    *,
    key: str | Sequence[str] = "station",
    time: str = "time",
    timezone: str = "UTC",
    columns: Mapping[str, str] | None = None,
    fallback: bool = True,
    watermark: Duration | None = None,
    extra: Mapping[str, Column] | None = None,
) -> DataFrame:
    """Return the readings that the pipeline would aggregate, from a batch or streaming frame of the matched output.

    The columns are `device`, `time`, `quantity`, `value`, `has_identity`, `time_accepted`, `slot` and `offset`. Of the
    readings with the same device, quantity and own time, only the one that was accepted last is returned. A stream
    needs `watermark` for that, and otherwise returns them all.

    Args:
        key: The attribute that names the device, or several, like `device_key`.
        time: The attribute with the device's timestamp.
        timezone: The IANA time zone of a timestamp that has none.
        columns: The declared types of attributes, as in a table of the pipeline. A `string` is no reading.
        fallback: Whether a publication without the key is named by `device` or its topic.
        watermark: How long a stream holds each reading back for corrections, in event time. It drops later readings.
        extra: Further columns by name, computed from the publication, such as `{"tariff": text("tariff")}`.

    Raises:
        SparkError: An argument is invalid, or the frame lacks a column of the matched output.
    """
    settings = {"key": key, "time": time, "timezone": timezone, "columns": columns or {}, "fallback": fallback}
    try:
        table = msgspec.convert(settings, TableSettings)
        watermark_s = None if watermark is None else seconds_of(watermark, "watermark")
    except ValueError as error:
        raise SparkError(f"readings: {error}") from None
    if timezone != "UTC" and timezone not in zoneinfo.available_timezones():
        raise SparkError(f"readings: {timezone!r} is not in the time zone database, which has names like Europe/Madrid")
    if watermark_s is not None and not 0 <= watermark_s < float("inf"):
        raise SparkError(f"readings: watermark: {watermark!r} is negative or infinite")
    return readings_by(rows, reading_columns(table), extra or {}, watermark_s)


def reading_columns(table: TableSettings) -> ReadingColumns:
    return ReadingColumns(
        station=table.keys[-1],
        groups=table.keys[:-1],
        fallback=table.fallback is not False,
        types=tuple(table.columns.items()),
        time=table.time,
        timezone=table.timezone,
    )


def readings_by(
    rows: DataFrame, columns: ReadingColumns, extra: Mapping[str, Column], watermark_s: float | None = None
) -> DataFrame:
    """Like `readings`, with all the conventions that `kittiwake analyse` has options for."""
    if taken := [name for name in extra if name.lower() in READING]:
        raise SparkError(f"readings: extra: the result already has the column {taken[0]}")
    if invalid := [name for name, one in extra.items() if not isinstance(one, Column)]:
        raise SparkError(f"readings: extra: {invalid[0]} needs a column, such as text({invalid[0]!r})")
    found = measured(publications(rows, columns), columns, extra)
    if not rows.isStreaming:
        return latest(found)
    return found if watermark_s is None else _latest_within(found, watermark_s)


def publications(rows: DataFrame, columns: ReadingColumns) -> DataFrame:
    """Return the rows that can have readings, with the further columns `device`, `time`, `has_identity` and OWN."""
    if missing := [name for name in COLUMNS if name not in rows.columns]:
        raise SparkError(f"readings: the frame lacks these columns of the matched output: {', '.join(missing)}")
    rows = rows.where(filter_column("true", rows) & ~is_result() & is_reading())
    rows, own = in_zone(rows.withColumn(OWN, own_time(columns)), columns), F.col(OWN)
    device = device_name(columns.keys, fallback=columns.fallback)
    has_own_time = own.isNotNull() & ~is_ahead(own, columns) & ~F.col(PASS_UNKNOWN)
    rows = rows.withColumns({"device": device, "time": event_time(columns, own)})
    return rows.withColumn("has_identity", has_own_time & F.col("device").isNotNull())


def measured(published: DataFrame, columns: ReadingColumns, extra: Mapping[str, Column]) -> DataFrame:
    """Return one row for each numeric attribute of each publication, without removing repeats or corrected values."""
    return values(published, columns, extra).where(F.col("value").isNotNull())


def values(published: DataFrame, columns: ReadingColumns, extra: Mapping[str, Column]) -> DataFrame:
    """Return a row for each attribute that could be a reading. `value` is null for a boolean or other text."""
    named, name = F.col("strings")[columns.quantity], F.col("quantity")
    # The strings "true" and "false" count as booleans, because a table's `_rescued` stores both in the same way.
    is_spelt_flag = F.coalesce(F.col("strings")[named].isin("true", "false"), F.lit(False))
    attributes = published.select(
        *("device", "time", "has_identity", *ORDER),
        F.when(has(named) & ~is_spelt_flag & (named != columns.time), named).alias("named"),
        (has("station") & has("device")).alias("is_from_preset"),
        *([F.struct(*(one.alias(alias) for alias, one in extra.items())).alias("extra")] if extra else []),
        _attributes().alias("attributes"),
    )
    flat = attributes.select(*attributes.columns[:-1], F.inline("attributes"))

    types = dict(columns.types)
    is_label = name.isin(*columns.keys, *(one for one in types if types[one] == "string"))
    is_internal = name.startswith(HIDDEN) | name.isin(*sorted(CHANGE_ATTRIBUTES))
    is_clock = F.col("is_from_preset") & name.isin(*sorted(CLOCKS - types.keys()))
    is_measured = F.coalesce(name == F.col("named"), ~name.isin(*columns.not_measured) & ~is_clock)
    flat = flat.where(is_measured & ~is_label & ~is_internal).withColumn("value", _value(types))
    return flat.select(*READING, *(["extra.*"] if extra else []))


def _attributes() -> Column:
    """Return a row's attributes as an array of (quantity, real, integer, text), each with at most one of the values.

    To explode only the names and look the values up would take time in the square of their number.
    """
    maps = {"real": "numbers", "integer": "integers", "text": "strings"}
    fields, start = [F.concat(*map(F.map_keys, (*maps.values(), "flags"))).alias("quantity")], F.lit(0)
    for field, one in maps.items():
        fields.append(F.concat(F.array_repeat(F.lit(None), start), F.map_values(one)).alias(field))
        start += F.size(one)
    return F.arrays_zip(*fields)


def _value(types: Mapping[str, str]) -> Column:
    """Return an attribute's value as a finite double, or null if a table would not store it as a number."""
    name, real, integer, text = map(F.col, ("quantity", "real", "integer", "text"))
    exact = F.when(F.abs(integer) < 2**53, integer.cast("double"))
    candidates = [real, exact, F.when(~name.isin(*FALLBACKS), numeric_text(text))]
    if doubles := [one for one in types if types[one] == "double"]:
        candidates.append(F.when(name.isin(doubles) & text.rlike(DECIMAL), text.cast("double")))
    if longs := [one for one in types if types[one] == "long"]:
        whole = F.coalesce(integer.try_cast("long"), F.when(text.rlike(INTEGER), text.try_cast("long")))
        candidates.append(F.when(name.isin(longs), whole.cast("double")))
    value = F.coalesce(*candidates)
    return F.when(F.abs(value) < float("inf"), value)  # in Spark, NaN is greater than infinity


def latest(found: DataFrame, device: str = "device") -> DataFrame:
    """Remove from a batch the readings that a later one with the same identity replaces. `device` names a column."""
    return found.withColumn("_is_latest", is_latest_reading(device)).where("_is_latest").drop("_is_latest")


def is_latest_reading(device: str) -> Column:
    """Return whether a row of `values` is a reading that no later one replaces. `device` names a column."""
    is_number = F.col("value").isNotNull()
    # A window for each identity would be slower. This partitioning also spares later queries by series a shuffle.
    # Values that are not numbers sort first, so that none of them can replace a reading.
    series = Window.partitionBy(device, "quantity").orderBy(is_number, "time", "has_identity", *ORDER)
    return is_number & ~(F.col("has_identity") & F.lead("time").over(series).eqNullSafe(F.col("time")))


def latest_values(groups: GroupedData) -> DataFrame:
    """Like `latest`, for groups within one device and quantity. Each gets the array `values`.

    A stream in update mode allows only one aggregation, so this keeps a group's readings in its state.
    """
    ordered = F.sort_array(F.collect_list(F.struct("time", "has_identity", *ORDER, "value")))

    def counts(one: Column, place: Column) -> Column:
        return ~(one["has_identity"] & F.get("values", place + 1)["time"].eqNullSafe(one["time"]))

    return groups.agg(ordered.alias("values")).withColumn("values", F.filter("values", counts)["value"])


def _latest_within(found: DataFrame, watermark_s: float) -> DataFrame:
    """Emit the last reading of each identity once the stream's watermark has passed its time."""
    identity = ("device", "quantity", "time")
    publication = F.when(~F.col("has_identity"), F.struct(*ORDER)).alias("_publication")
    others = [name for name in found.columns if name not in identity]
    last = F.max_by(F.struct(*map(_column, others)), F.struct(*ORDER)).alias("_last")
    delayed = found.withWatermark("time", f"{round(watermark_s * 1000)} milliseconds")
    kept = delayed.groupBy(*identity, publication).agg(last).select(*identity, "_last.*")
    return kept.select(*map(_column, found.columns))


def _column(name: str) -> Column:
    return F.col(f"`{name.replace('`', '``')}`")
