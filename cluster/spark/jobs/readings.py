"""From rows of the matched output to readings: what, where, when, how much.

The rules are those of `cluster.readings.reading`, here as Spark's columns. `Times` tells how many publications had no
time of their own.

Where the time stamps the end of what was measured, as with Madrid's hours, midnight still belongs to the day before: so
`moment`, by which readings are put into hours and days, lies a microsecond before it. `local` is that moment on the
clock of the time zone, for days and hours of the day.
"""

from __future__ import annotations

from functools import reduce

import msgspec
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.readings.reading import MADRID_COLUMNS as MADRID_COLUMNS
from cluster.readings.reading import ReadingColumns as ReadingColumns
from cluster.spark.attributes import number, text
from cluster.wire.results import SCOPE_ATTRIBUTE

COLUMNS = ("slot", "offset", "time_published", "time_accepted", "numbers", "integers", "strings")
"""Of the log, those that readings are made of."""

YEAR_1_US, YEAR_9999_US = -62_135_596_800_000_000, 253_402_300_799_000_000

TIMES = "times"
"""What a stream's progress calls the counts of `Times`."""
MAPS = ("numbers", "integers", "strings")
ISO = r"^\d{4}-\d\d?-\d\d?([T ]\d.*)?$"
"""Text with a date; Spark would take a time alone for one of today."""


class Times(msgspec.Struct, frozen=True):
    """How many publications there were, and how many of them had no time of their own to go by.

    without: had no attribute `time`. unread: one that is no time. ahead: one too far after the acceptance.
    """

    publications: int = 0
    without: int = 0
    unread: int = 0
    ahead: int = 0

    def words(self, columns: ReadingColumns) -> list[str]:
        """Return what a user should know of them, a sentence each."""
        instead = "the time of publishing counts instead"
        whole = f"of {self.publications:,} publications"
        said = []
        if self.unread:
            said.append(f"{self.unread:,} {whole} have a `{columns.time}` that is no time; {instead}")
        if self.ahead:
            late = f"more than {columns.ahead_s:,} s after they were accepted"
            said.append(f"{self.ahead:,} {whole} have a `{columns.time}` {late}; {instead}")
        if self.publications and self.without == self.publications:
            said.append(f"no publication has the attribute `{columns.time}`; {instead}")
        return said


def own_time(columns: ReadingColumns) -> Column:
    """Return a publication's own time as a timestamp, null if it has none that can be read."""
    written = F.trim(F.col("strings")[columns.time])
    written = F.regexp_replace(written, r"^(\d{4})[/.](\d\d?)[/.]", "$1-$2-")
    written = F.regexp_replace(written, r"(:\d\d(?:\.\d+)?[+-]\d\d)(\d\d)$", "$1:$2")
    counted = F.when(written.rlike(r"^\d{9,}(\.\d+)?$"), written.try_cast("double"))
    micros = F.coalesce(
        _micros(F.col("integers")[columns.time]), _micros(F.coalesce(F.col("numbers")[columns.time], counted))
    )
    return F.coalesce(
        F.timestamp_micros(F.when(micros.between(YEAR_1_US, YEAR_9999_US), micros)),
        F.when(written.rlike(ISO), written.try_cast("timestamp")),
    )


def _micros(value: Column) -> Column:
    """Return microseconds since 1970 of a number of whichever unit, null where there can be no such time."""
    size = F.abs(value)
    scaled = F.when(size < 1e11, value * 1_000_000).when(size < 1e14, value * 1_000).when(size < 1e17, value)
    return F.round(scaled.otherwise(value / 1_000)).try_cast("bigint")


def event_time(columns: ReadingColumns) -> Column:
    """Return a publication's time, by the rules of `cluster.readings.reading`."""
    times = (own_time(columns), F.col("time_published"))
    return F.coalesce(*(F.when(~_is_ahead(time, columns), time) for time in times), F.col("time_accepted"))


def _is_ahead(time: Column, columns: ReadingColumns) -> Column:
    return time > F.col("time_accepted") + F.make_dt_interval(secs=F.lit(columns.ahead_s))


def _is_there(columns: ReadingColumns) -> Column:
    return any_of([F.col(each)[columns.time].isNotNull() for each in MAPS])


def times_counted(columns: ReadingColumns) -> list[Column]:
    """Return the fields of `Times` as aggregates over a log."""
    there = _is_there(columns)
    own = own_time(columns)
    return [
        F.count("*").alias("publications"),
        F.count_if(~there).alias("without"),
        F.count_if(there & own.isNull()).alias("unread"),
        F.count_if(_is_ahead(own, columns)).alias("ahead"),
    ]


def count_times(log: DataFrame, columns: ReadingColumns) -> Times:
    """Return what the times of a log are like."""
    (row,) = log.agg(*times_counted(columns)).collect()
    return Times(*row)


def moment(time: Column, columns: ReadingColumns) -> Column:
    """Return an instant within what a reading of this time measured."""
    return time - F.expr("INTERVAL 1 MICROSECOND") if columns.stamps == "end" else time


def readings(log: DataFrame, columns: ReadingColumns) -> DataFrame:
    """Return the readings of a log, streaming or not.

    Columns: slot, offset, station, quantity, value, lat, lon, time, moment, local. station, lat and lon may be null.
    """
    return _readings(log, columns, event_time(columns).alias("time"))


def followed(log: DataFrame, columns: ReadingColumns) -> DataFrame:
    """Return the readings of a streaming log, for `closing`; the stream's progress has its `Times`.

    A further column, `believed`, tells whether the time can be right. Readings of the future are left out: there are
    some if the cluster's own clock was ahead when it accepted them.
    """
    counted = log.observe(TIMES, *times_counted(columns))
    own = own_time(columns)
    wrong = F.coalesce(_is_ahead(own, columns), _is_there(columns))
    found = _readings(counted, columns, event_time(columns).alias("time"), (~wrong).alias("believed"))
    return not_ahead(found, "moment", columns.ahead_s)


def _readings(log: DataFrame, columns: ReadingColumns, *times: Column) -> DataFrame:
    named = F.col("strings")[columns.quantity]
    passed_over = (columns.station, columns.time, columns.latitude, columns.longitude, *columns.others)
    numeric = F.array_union(F.map_keys("numbers"), F.map_keys("integers"))
    names = F.when(named.isNotNull(), F.array(named)).otherwise(
        F.array_except(numeric, F.array(*map(F.lit, passed_over)))
    )
    # Results of conditions repeat readings or sum them up, and would count twice.
    whole = log.where(F.col("strings")[SCOPE_ATTRIBUTE].isNull()).select(
        "slot",
        "offset",
        text(columns.station).alias("station"),
        number(columns.latitude).alias("lat"),
        number(columns.longitude).alias("lon"),
        *times,
        *("numbers", "integers"),
        names.alias("names"),
    )
    within = moment(F.col("time"), columns)
    flat = whole.select(
        "*",
        within.alias("moment"),
        F.from_utc_timestamp(within, columns.timezone).alias("local"),
        F.explode("names").alias("quantity"),
    )
    measured = flat.withColumn("value", number(F.col("quantity"))).where(F.col("value").isNotNull())
    first = ("slot", "offset", "station", "quantity", "value", "lat", "lon", "time", "moment", "local")
    return measured.select(*first, *(name for name in whole.columns if name == "believed"))


def not_ahead(frame: DataFrame, time: str, ahead_s: int) -> DataFrame:
    """Return the rows whose time is no further ahead of the present than that."""
    return frame.where(F.col(time) <= F.current_timestamp() + F.make_dt_interval(secs=F.lit(ahead_s)))


def any_of(conditions: list[Column]) -> Column:
    """Return whether one of the conditions holds; false without any."""
    return reduce(lambda left, right: left | right, conditions, F.lit(False))
