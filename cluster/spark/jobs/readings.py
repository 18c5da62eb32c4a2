"""Adds to the readings of `cluster.spark.readings` what the jobs need, and counts the doubtful publications.

Readings are assigned to hours and days by the column `moment`. If timestamps mark the end of the measured interval,
`moment` is one microsecond earlier, so that midnight belongs to the previous day. `local` is `moment` in local time.
"""

import msgspec
from pyspark.sql import Column, DataFrame, Observation
from pyspark.sql import functions as F

from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import has
from cluster.spark.places import position
from cluster.spark.readings import COLUMNS as READING_COLUMNS
from cluster.spark.readings import is_latest_reading, measured, publications, readings_by, values
from cluster.spark.times import OWN, is_ahead

COLUMNS = (*READING_COLUMNS, "time_published")

TIMES = "times"
"""The name of the Spark streaming metric that counts publications with unusable timestamps."""


class Times(msgspec.Struct, frozen=True):
    """Counts of the publications whose time attribute was unusable, or that have no device."""

    publications: int = 0
    without: int = 0
    """Number of publications without the time attribute."""
    unread: int = 0
    """Number of publications whose time attribute could not be parsed."""
    ahead: int = 0
    """Number of publications whose time attribute was too far ahead of the broker's clock."""
    unnamed: int = 0
    """Number of publications that name no device."""

    def words(self, columns: ReadingColumns) -> list[str]:
        """Return warnings for the user about these publications."""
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
        if self.unnamed:
            remedy = "they count as one station; name the attribute with --station"
            warnings.append(f"{self.unnamed:,} {whole} have no `{columns.station}`, so {remedy}")
        return warnings


def times_counted(columns: ReadingColumns) -> list[Column]:
    """Return the aggregates that give `Times`, for the rows of `publications`."""
    has_time, own = has(columns.time), F.col(OWN)
    return [
        F.count("*").alias("publications"),
        F.count_if(~has_time).alias("without"),
        F.count_if(has_time & own.isNull()).alias("unread"),
        F.count_if(is_ahead(own, columns)).alias("ahead"),
        F.count_if(F.col("device").isNull()).alias("unnamed"),
    ]


def count_times(log: DataFrame, columns: ReadingColumns) -> Times:
    (row,) = publications(log, columns).agg(*times_counted(columns)).collect()
    return Times(*row)


def station_readings(log: DataFrame, columns: ReadingColumns, **more: Column) -> DataFrame:
    """Return the readings of a batch or streaming log, with `device` as `station`, and lat, lon, moment and local.

    Station, lat and lon may be null. `more` adds columns that are computed from the publication.
    """
    lat, lon = position(columns.latitude, columns.longitude)
    return _for_jobs(readings_by(log, columns, {"lat": lat, "lon": lon, **more}), columns)


def station_values(log: DataFrame, columns: ReadingColumns, times: Observation) -> DataFrame:
    """Return every value of a batch log, with the columns of `station_readings` except lat and lon.

    The extra column `is_reading` is false for a value that is not a number, or that a later reading replaces. The
    first query on the result fills the observation `times` with the fields of `Times`.
    """
    counted = publications(log, columns).observe(times, *times_counted(columns))
    return _for_jobs(values(counted, columns, {}).withColumn("is_reading", is_latest_reading("device")), columns)


def followed(log: DataFrame, columns: ReadingColumns) -> DataFrame:
    """Return the readings of a streaming log, and count unusable timestamps in the query's progress.

    The extra column `believed` is true if the timestamp is plausible. Readings in the future, which occur if the
    cluster's own clock was ahead, are dropped.
    """
    counted = publications(log, columns).observe(TIMES, *times_counted(columns))
    wrong = F.coalesce(is_ahead(F.col(OWN), columns), has(columns.time))  # in the future, or present but not parsed
    found = _for_jobs(measured(counted, columns, {"believed": ~wrong}), columns)
    return not_ahead(found, "moment", columns.ahead_s)


def not_ahead(frame: DataFrame, time: str, ahead_s: int) -> DataFrame:
    """Drop the rows whose column `time` is more than `ahead_s` in the future."""
    return frame.where(F.col(time) <= F.current_timestamp() + F.make_dt_interval(secs=F.lit(ahead_s)))


def _for_jobs(found: DataFrame, columns: ReadingColumns) -> DataFrame:
    moment = F.col("time") - F.expr("INTERVAL 1 MICROSECOND") if columns.stamps == "end" else F.col("time")
    local = F.from_utc_timestamp(moment, columns.timezone)
    return found.withColumnRenamed("device", "station").withColumns({"moment": moment, "local": local})
