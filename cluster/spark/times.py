"""Finds the event time of each row of the log. This is the Spark version of `cluster.payloads.reading_time`.

Text without a zone is local time. When daylight saving time ends, the clocks show one hour twice, and the pass that is
nearer to the reading's arrival counts. The first pass is then certain, because the second is still in the future. The
second is only likely, because a backlog has readings of both. Such a row is marked as PASS_UNKNOWN, so that it is not
taken for a correction. The device's previous time would be better evidence, but the result would then depend on where
a batch ends.
"""

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.helpers.timestamps import EARLIEST, GPS_START_S, UNSET_GPS_S
from cluster.payloads.reading_time import (
    ARCHIVE_S,
    COUNTER_MAX,
    EDGE_TIME,
    LOCAL_TIME,
    OFFSET_MAX_S,
    ORIGIN_TIME,
    PLAIN_DAY,
    TEXT_TIME,
    TIME_OFFSET,
    UNSET_1900_S,
)
from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import has, let, sent_number
from cluster.wire.origin import ORIGIN_CLUSTER

OWN = "own"
"""The temporary column with the time that the device has sent."""
PASS_UNKNOWN = "pass_unknown"
"""The temporary column that is true if OWN may be in the wrong pass of a repeated hour."""

YEAR_9999_US = 253_402_300_799_000_000
_DAY_US = 86_400_000_000
_RFC_3339 = r"\A(199|2\d\d)\d-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?"
_RFC_3339_ZONE = r"(Z|[+-](0\d|1[0-7]):[0-5]\d)"
REWRITES = (
    (r"^(\d{4})[-/.]?(\d\d?)[-/.]?(\d\d?)(?:\D(\d\d?):?(\d\d)?:?(\d\d)?[.,]?(\d*))?", "$1-$2-$3T:$4:$5:$6.0$7"),
    (r":(?=[:.])", ":00"),
    (r"T:(.*?)\.0(\d*) ?(?:UTC|GMT)?(?:([+-]\d\d):?(\d\d)?)?.*", "T$1.$20$3$4"),
    (r"(\.\d+)\z", "$1Z"),
)
"""Patterns and replacements that turn the dates of `TEXT_TIME` into the one that Spark parses.

The first separates the fields, the second fills the missing ones with zeros, and the third keeps only a zone's offset.
The last keeps Spark from applying the session's time zone.
"""


def own_time(columns: ReadingColumns) -> Column:
    """Parse a publication's time attribute, or return null if it is missing or invalid. See also `in_zone`."""
    string = F.col("strings")[columns.time]
    unusual = let(F.regexp_extract(string, rf"\A{TEXT_TIME}\z", 1), lambda time_text: _any_time(columns, time_text))
    return F.coalesce(usual_time(sent_number(columns.time), string), F.when(has(columns.time), unusual))


def _any_time(columns: ReadingColumns, time_text: Column) -> Column:
    """Parse the time attribute in any supported format. `time_text` is the part of it that matches TEXT_TIME."""
    unix_number = F.when(time_text.rlike(r"^\d{9,}(\.\d+)?$"), time_text.cast("double"))
    date_text = F.upper(time_text)
    for pattern, replacement in REWRITES:
        date_text = F.regexp_replace(date_text, pattern, replacement)
    parsed = F.unix_micros(F.try_to_timestamp(date_text))
    if columns.zone_names:  # without a date, Spark would assume today
        named = F.regexp_extract(F.col("strings")[columns.time], r"^\s*(\d{4}-.+:.+)", 1)
        parsed = F.coalesce(parsed, F.unix_micros(F.try_to_timestamp(named)))
    integer, real = F.col("integers")[columns.time], F.coalesce(F.col("numbers")[columns.time], unix_number)
    is_day = F.coalesce(time_text.rlike(rf"\A{PLAIN_DAY}\z"), F.lit(False))

    def if_valid(micros: Column) -> Column:
        is_archived = micros.between(*(s * 10**6 for s in ARCHIVE_S))
        is_in_range = micros.between(COUNTER_MAX * 10**6, YEAR_9999_US) | is_archived
        return F.timestamp_micros(F.when(is_in_range & (is_day | ~_is_clock_start(micros)), micros))

    return let(F.coalesce(let(integer, _micros), let(real, _micros), F.when(unix_number.isNull(), parsed)), if_valid)


def _is_clock_start(micros: Column) -> Column:
    """Return whether a time is in the first day of an unset clock that counts from 1900 or from the start of GPS."""

    def is_inside(span_s: tuple[int, int]) -> Column:
        return micros.between(span_s[0] * 10**6 + 1, span_s[1] * 10**6 - 1)

    is_unset_gps = is_inside(UNSET_GPS_S) & ((micros == GPS_START_S * 10**6) | (micros % (60 * 10**6) != 0))
    return is_inside(UNSET_1900_S) | is_unset_gps


def usual_time(unix: Column, time_text: Column) -> Column:
    """Return `own_time` for Unix seconds or milliseconds and for RFC 3339, several times faster, and else null."""
    first_s = UNSET_GPS_S[1]  # only `own_time` recognises the unset clocks before it
    scale = F.when(unix.between(first_s, 4e9), 1e6).when(unix.between(first_s * 1e3, 4e12), 1e3)  # doubles stay exact
    zoned = F.when(time_text.rlike(rf"{_RFC_3339}{_RFC_3339_ZONE}\z"), time_text)
    parsed = F.try_to_timestamp(zoned.when(time_text.rlike(rf"{_RFC_3339}\z"), F.concat(time_text, F.lit("Z"))))
    return F.coalesce(F.timestamp_micros(F.floor(unix * scale + 0.5)), parsed)


def _micros(value: Column) -> Column:
    """Convert a Unix time to microseconds, inferring its unit from its magnitude. Null if it is no timestamp."""
    size = F.abs(value)
    # The ranges are for seconds, milliseconds and microseconds. Anything larger is nanoseconds.
    scaled = F.when(size < 1e11, value * 1_000_000).when(size < 1e14, value * 1_000).when(size < 1e17, value)
    # The upper bound keeps the cast from overflowing.
    return F.when((size >= COUNTER_MAX) & (size < 1e21), F.round(scaled.otherwise(value / 1_000)).cast("bigint"))


def has_local_times(columns: ReadingColumns) -> bool:
    return columns.timezone != "UTC"


def in_zone(rows: DataFrame, columns: ReadingColumns) -> DataFrame:
    """Move the column OWN, which has `own_time`, into the time zone if its text has none, and add PASS_UNKNOWN."""
    if not has_local_times(columns):
        return rows.withColumn(PASS_UNKNOWN, F.lit(False))
    zone, clock, first, second = columns.timezone, F.col("_clock"), F.col("_first_pass"), F.col("_second_pass")
    is_local = F.col("strings")[columns.time].rlike(rf"\A{LOCAL_TIME}\z")
    rows = rows.withColumn("_clock", F.when(is_local, F.col(OWN)))
    # A time that the clocks show twice has two offsets from UTC. Spark takes the first; the second holds a day later.
    later = F.timestamp_micros(F.unix_micros(clock) + _DAY_US)
    by_later_offset = F.timestamp_micros(F.unix_micros(F.to_utc_timestamp(later, zone)) - _DAY_US)
    rows = rows.withColumns({"_first_pass": F.to_utc_timestamp(clock, zone), "_second_pass": by_later_offset})
    is_repeated = (second > first) & (F.from_utc_timestamp(second, zone) == clock)
    is_nearer_to_second = 2 * _first_accepted_us(columns) >= F.unix_micros(first) + F.unix_micros(second)
    rows = rows.withColumn(PASS_UNKNOWN, F.coalesce(is_repeated & is_nearer_to_second, F.lit(False)))
    own = F.coalesce(F.when(F.col(PASS_UNKNOWN), second), first, F.col(OWN))
    return rows.withColumn(OWN, own).drop("_clock", "_first_pass", "_second_pass")


def event_time(columns: ReadingColumns, own: Column, *, has_stamps: bool = True) -> Column:
    """Return the event time of a publication, which is the device's `own` time if possible.

    A time that is missing, invalid or too far in the future falls back to the time at which the first broker accepted
    the publication. If no row has one of `STAMPS`, `has_stamps=False` gives a much shorter expression.
    """
    offset_s = sent_number(TIME_OFFSET)
    offset_us = F.when((offset_s > -OFFSET_MAX_S) & (offset_s < 0), F.round(offset_s * 1e6).cast("bigint")).otherwise(0)
    accepted = F.timestamp_micros(_first_accepted_us(columns) + offset_us) if has_stamps else F.col("time_accepted")
    return F.coalesce(F.when(~is_ahead(own, columns), own), accepted)


def _first_accepted_us(columns: ReadingColumns) -> Column:
    """Return when the first broker accepted a publication, in Unix microseconds. `least` skips nulls."""
    edge_s = sent_number(EDGE_TIME)
    if columns.time_published:
        edge_s = F.coalesce(edge_s, F.unix_micros("time_published") / 1e6)
    stamps = edge_s, F.when(has(ORIGIN_CLUSTER), sent_number(ORIGIN_TIME))
    usable = (F.when(one.between(EARLIEST, YEAR_9999_US / 1e6), F.round(one * 1e6).cast("bigint")) for one in stamps)
    return F.least(*usable, F.unix_micros("time_accepted"))


def is_ahead(time: Column, columns: ReadingColumns) -> Column:
    return time > F.col("time_accepted") + F.make_dt_interval(secs=F.lit(columns.ahead_s))
