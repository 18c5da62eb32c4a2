"""Extracts sensor readings (station, quantity, time, value) from the matched output.

This is the Spark version of the rules in `cluster.readings.reading` and `cluster.payloads.reading_time`.

Readings are assigned to hours and days by the column `moment`. If timestamps mark the end of the measured interval,
`moment` is one microsecond earlier, so that midnight belongs to the previous day. `local` is `moment` in local time.
"""

from collections.abc import Sequence

import msgspec
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.helpers.timestamps import EARLIEST, GPS_START_S, UNSET_GPS_S
from cluster.payloads.reading_time import (
    ARCHIVE_S,
    COUNTER_MAX,
    EDGE_TIME,
    OFFSET_MAX_S,
    ORIGIN_TIME,
    PLAIN_DAY,
    TEXT_TIME,
    TIME_OFFSET,
    UNSET_1900_S,
)
from cluster.readings.reading import MADRID_COLUMNS as MADRID_COLUMNS
from cluster.readings.reading import ReadingColumns as ReadingColumns
from cluster.spark.attributes import any_of, number, text
from cluster.spark.filters import is_result
from cluster.spark.places import position
from cluster.wire.origin import ORIGIN_CLUSTER

COLUMNS = ("slot", "offset", "time_published", "time_accepted", "numbers", "integers", "strings")

YEAR_9999_US = 253_402_300_799_000_000

TIMES = "times"
"""The name of the Spark streaming metric that counts publications with unusable timestamps."""
MAPS = ("numbers", "integers", "strings")
_RFC_3339 = r"\A(199|2\d\d)\d-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-](0\d|1[0-7]):[0-5]\d)?\z"
REWRITES = (
    (r"^(\d{4})[-/.]?(\d\d?)[-/.]?(\d\d?)(?:\D(\d\d?):?(\d\d)?:?(\d\d)?[.,]?(\d*))?", "$1-$2-$3T:$4:$5:$6.0$7"),
    (r":(?=[:.])", ":00"),
    (r"T:(.*?)\.0(\d*) ?(?:UTC|GMT)?(?:([+-]\d\d):?(\d\d)?)?.*", "T$1.$20$3$4"),
)
"""Patterns and replacements that turn the dates of `TEXT_TIME` into the one that Spark parses.

The first separates the fields, the second fills the missing ones with zeros, and the third keeps only a zone's offset.
"""


class Times(msgspec.Struct, frozen=True):
    """Counts of the publications whose time attribute was unusable."""

    publications: int = 0
    without: int = 0
    """Number of publications without the time attribute."""
    unread: int = 0
    """Number of publications whose time attribute could not be parsed."""
    ahead: int = 0
    """Number of publications whose time attribute was too far ahead of the broker's clock."""

    def words(self, columns: ReadingColumns) -> list[str]:
        """Return warnings for the user about unusable time attributes."""
        instead = "the acceptance time is used instead"
        whole = f"of {self.publications:,} publications"
        warnings = []
        if self.unread:
            warnings.append(f"{self.unread:,} {whole} have a `{columns.time}` that is not a valid time; {instead}")
        if self.ahead:
            late = f"more than {columns.ahead_s:,} s after they were accepted"
            warnings.append(f"{self.ahead:,} {whole} have a `{columns.time}` {late}; {instead}")
        if self.publications and self.without == self.publications:
            warnings.append(f"no publication has the attribute `{columns.time}`; {instead}")
        return warnings


def own_time(columns: ReadingColumns) -> Column:
    """Parse a publication's time attribute as a timestamp, or null if it is missing or invalid."""
    time_text = F.regexp_extract(F.col("strings")[columns.time], rf"\A{TEXT_TIME}\z", 1)
    unix_number = F.when(time_text.rlike(r"^\d{9,}(\.\d+)?$"), time_text.cast("double"))
    date_text = F.upper(time_text)
    for pattern, replacement in REWRITES:
        date_text = F.regexp_replace(date_text, pattern, replacement)
    parsed = F.unix_micros(F.try_to_timestamp(date_text))
    if columns.zone_names:  # without a date, Spark would assume today
        named = F.regexp_extract(F.col("strings")[columns.time], r"^\s*(\d{4}-.+:.+)", 1)
        parsed = F.coalesce(parsed, F.unix_micros(F.try_to_timestamp(named)))
    integer, real = F.col("integers")[columns.time], F.col("numbers")[columns.time]
    micros = F.coalesce(_micros(integer), _micros(F.coalesce(real, unix_number)), F.when(unix_number.isNull(), parsed))
    usual = usual_time(number(F.lit(columns.time)), F.col("strings")[columns.time])
    is_day = F.coalesce(time_text.rlike(rf"\A{PLAIN_DAY}\z"), F.lit(False))
    is_in_range = micros.between(COUNTER_MAX * 10**6, YEAR_9999_US) | micros.between(*(s * 10**6 for s in ARCHIVE_S))
    return F.coalesce(usual, F.timestamp_micros(F.when(is_in_range & (is_day | ~_is_clock_start(micros)), micros)))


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
    parsed = F.when(time_text.rlike(_RFC_3339), F.try_to_timestamp(time_text))
    return F.coalesce(F.timestamp_micros(F.floor(unix * scale + 0.5)), parsed)


def _micros(value: Column) -> Column:
    """Convert a Unix time to microseconds, inferring its unit from its magnitude. Null if it is no timestamp."""
    size = F.abs(value)
    # The ranges are for seconds, milliseconds and microseconds. Anything larger is nanoseconds.
    scaled = F.when(size < 1e11, value * 1_000_000).when(size < 1e14, value * 1_000).when(size < 1e17, value)
    # The upper bound keeps the cast from overflowing.
    return F.when((size >= COUNTER_MAX) & (size < 1e21), F.round(scaled.otherwise(value / 1_000)).cast("bigint"))


def event_time(columns: ReadingColumns, own: Column | None = None, *, has_stamps: bool = True) -> Column:
    """Return the event time of a publication, taken from its time attribute if possible.

    A time that is missing, invalid or too far in the future falls back to the time at which the first broker accepted
    the publication. `own` is a column that already holds `own_time`, which is otherwise evaluated twice. If no row has
    one of `STAMPS`, `has_stamps=False` gives a much shorter expression.
    """
    own, offset_s = own_time(columns) if own is None else own, number(TIME_OFFSET)
    offset_us = F.when((offset_s > -OFFSET_MAX_S) & (offset_s < 0), F.round(offset_s * 1e6).cast("bigint")).otherwise(0)
    accepted = F.timestamp_micros(_first_accepted_us(columns) + offset_us) if has_stamps else F.col("time_accepted")
    return F.coalesce(F.when(~_is_ahead(own, columns), own), accepted)


def _first_accepted_us(columns: ReadingColumns) -> Column:
    """Return when the first broker accepted a publication, in Unix microseconds. `least` skips nulls."""
    edge_s = number(EDGE_TIME)
    if columns.time_published:
        edge_s = F.coalesce(edge_s, F.unix_micros("time_published") / 1e6)
    stamps = edge_s, F.when(_has(ORIGIN_CLUSTER), number(ORIGIN_TIME))
    usable = (F.when(one.between(EARLIEST, YEAR_9999_US / 1e6), F.round(one * 1e6).cast("bigint")) for one in stamps)
    return F.least(*usable, F.unix_micros("time_accepted"))


def _is_ahead(time: Column, columns: ReadingColumns) -> Column:
    return time > F.col("time_accepted") + F.make_dt_interval(secs=F.lit(columns.ahead_s))


def _has(name: str | Column) -> Column:
    return any_of([F.col(each)[name].isNotNull() for each in MAPS])


def times_counted(columns: ReadingColumns) -> list[Column]:
    """Return the Spark aggregates that count publications with a missing, invalid or future time attribute."""
    has_time = _has(columns.time)
    own = own_time(columns)
    return [
        F.count("*").alias("publications"),
        F.count_if(~has_time).alias("without"),
        F.count_if(has_time & own.isNull()).alias("unread"),
        F.count_if(_is_ahead(own, columns)).alias("ahead"),
    ]


def count_times(log: DataFrame, columns: ReadingColumns) -> Times:
    (row,) = log.agg(*times_counted(columns)).collect()
    return Times(*row)


def moment(time: Column, columns: ReadingColumns) -> Column:
    """Return the timestamp that decides which time window a reading belongs to.

    If timestamps mark the end of a measuring interval, this is `time` minus 1 microsecond, so that 10:00 counts in the
    09:00 hour.
    """
    return time - F.expr("INTERVAL 1 MICROSECOND") if columns.stamps == "end" else time


def readings(log: DataFrame, columns: ReadingColumns, **more: Column) -> DataFrame:
    """Extract the readings from a batch or streaming log.

    The columns are slot, offset, station, quantity, value, lat, lon, time, moment and local. Station, lat and lon may
    be null. `more` adds columns that are computed from the publication.
    """
    return _readings(log, columns, event_time(columns), more)


def followed(log: DataFrame, columns: ReadingColumns) -> DataFrame:
    """Extract sensor readings from a streaming log, and count unusable timestamps in the query's progress.

    The extra column `believed` is true if the timestamp is plausible. Readings in the future, which occur if the
    cluster's own clock was ahead, are dropped.
    """
    counted = log.observe(TIMES, *times_counted(columns))
    own = own_time(columns)
    wrong = F.coalesce(_is_ahead(own, columns), _has(columns.time))  # in the future, or present but not parsed
    found = _readings(counted, columns, event_time(columns), {"believed": ~wrong})
    return not_ahead(found, "moment", columns.ahead_s)


def quantities(columns: ReadingColumns, maps: Sequence[str] = ("numbers", "integers")) -> Column:
    """Return the names of a publication's readings: the one that it names, or else its attributes in these maps."""
    named = F.col("strings")[columns.quantity]
    measured = F.array_except(F.concat(*map(F.map_keys, maps)), F.array(*map(F.lit, columns.not_measured)))
    return F.when(_has(named), F.array(named)).otherwise(measured)


def _readings(log: DataFrame, columns: ReadingColumns, time: Column, more: dict[str, Column]) -> DataFrame:
    publications = log.where(~is_result()).select(
        "slot",
        "offset",
        text(columns.station).alias("station"),
        *position(columns.latitude, columns.longitude),
        time.alias("time"),
        *(column.alias(name) for name, column in more.items()),
        *("numbers", "integers"),
        quantities(columns).alias("names"),
    )
    window_time = moment(F.col("time"), columns)
    flat = publications.select(
        "*",
        window_time.alias("moment"),
        F.from_utc_timestamp(window_time, columns.timezone).alias("local"),
        F.explode("names").alias("quantity"),
    )
    measured = flat.withColumn("value", number(F.col("quantity"))).where(F.col("value").isNotNull())
    first = ("slot", "offset", "station", "quantity", "value", "lat", "lon", "time", "moment", "local")
    return measured.select(*first, *more)


def not_ahead(frame: DataFrame, time: str, ahead_s: int) -> DataFrame:
    """Drop the rows whose column `time` is more than `ahead_s` in the future."""
    return frame.where(F.col(time) <= F.current_timestamp() + F.make_dt_interval(secs=F.lit(ahead_s)))
