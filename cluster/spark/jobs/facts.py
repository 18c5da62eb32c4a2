"""Aggregates the log with Spark into the small, plain data that the HTML report shows."""

from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime, timedelta
from typing import Any

import msgspec
from pyspark import StorageLevel
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from cluster.readings.limits import Limits
from cluster.readings.madrid import QUANTITIES
from cluster.spark.jobs import delay, exceedances, excursions, interest, series, topk
from cluster.spark.jobs.options import JobOptions

STATIONS_MAX = 500
EPISODES = 8  # how many of the longest ones the report lists, like EXCURSIONS
EXCURSIONS = 50
BUCKETS_S = (1, 5, 10, 60, 600, 3_600, 86_400)
BUCKETS_MAX = 240


class Station(msgspec.Struct, frozen=True):
    """A measuring station. `lat` and `lon` are None if no reading had coordinates."""

    name: str
    lat: float | None
    lon: float | None
    readings: int


class Compliance(msgspec.Struct, frozen=True):
    """A station's compliance with one air quality limit in one year; see `exceedances.compliance`."""

    limit: str
    set: str
    quantity: str
    averaging: str
    station: str
    year: int
    exceedances: int
    allowed: int
    hours_above: int
    peak: float
    value: float
    unit: str
    kept: bool  # whether the limit was met
    complete: bool  # whether enough of the year has data


class Episode(msgspec.Struct, frozen=True):
    """A continuous period above a limit value. `start` is in UTC."""

    limit: str
    station: str
    start: datetime
    hours: int
    peak: float
    unit: str


class TimeInRange(msgspec.Struct, frozen=True):
    """A station's time within and beyond one limit on single readings; see `excursions.time_in_range`."""

    limit: str
    station: str
    excursions: int
    minutes_within: float
    minutes_above: float
    minutes_below: float
    minutes_without_data: float
    lowest: float
    highest: float

    @property
    def minutes_outside(self) -> float:
        return self.minutes_above + self.minutes_below


class Excursion(msgspec.Struct, frozen=True):
    """An uninterrupted period in which a station's readings were out of range. `start` is local."""

    start: datetime
    limit: str
    station: str
    minutes: float
    peak: float
    unit: str


class Day(msgspec.Struct, frozen=True):
    """The mean, minimum and maximum of all stations' daily means of one quantity."""

    day: date
    mean: float
    lowest: float
    highest: float


class High(msgspec.Struct, frozen=True):
    """One of the highest readings of a measured quantity, such as NO2. `time` is local."""

    rank: int
    value: float
    station: str
    time: datetime


class Delay(msgspec.Struct, frozen=True):
    """Latency percentiles of one time bucket, in milliseconds."""

    start: datetime
    publications: int
    p50: float
    p95: float
    p99: float
    max: float


class Phase(msgspec.Struct, frozen=True):
    """Latency before, during or after a cluster resize. The percentiles are None if there were no publications."""

    number: int
    label: str
    phase: str
    start: datetime
    end: datetime
    publications: int
    p50: float | None
    p95: float | None
    p99: float | None
    max: float | None


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    timezone: str
    summary: interest.Summary | None
    readings: int
    first: datetime | None
    """Local time of the earliest reading, or None if there are none."""
    last: datetime | None
    stations: list[Station]
    stations_left_out: int  # the number beyond STATIONS_MAX
    quantities: dict[str, int]  # the number of readings of each quantity
    units: dict[str, str]  # by quantity, like `days` and `highest`
    limits: Limits
    compliance: list[Compliance]
    episodes: list[Episode]
    days: dict[str, list[Day]]
    hours: dict[str, dict[tuple[int, int], float]]
    """Quantity -> (weekday, hour of the day) -> mean. Monday is 0."""
    highest: dict[str, list[High]]
    bucket_s: int
    delays: list[Delay]
    """Latency per bucket of `bucket_s` seconds."""
    phases: list[Phase]
    epochs: list[int]
    ranges: list[TimeInRange] = []
    """The longest time out of range comes first."""
    excursions: list[Excursion] = []
    """The longest excursions."""
    noun: str = "station"  # the report's word for a station
    nouns: str = "stations"
    whole: bool = True
    """False for a preliminary report, which lacks the air quality limit checks and the latency."""


def gather(
    read: Callable[[Sequence[str]], DataFrame], options: JobOptions, early: Callable[[Facts], None] | None = None
) -> Facts:
    """Compute the data of the report.

    Args:
        read: Returns the log with at least the given columns.
        early: Called with preliminary data after about a third of the work.
    """
    zone = options.columns.timezone
    readings = excursions.readings_with_limits(read(exceedances.COLUMNS), options.columns, options.limits)
    readings = readings.persist(StorageLevel.MEMORY_AND_DISK)
    per_quantity = readings.groupBy("quantity").agg(
        F.count("value"),
        F.date_format(F.from_utc_timestamp(F.min("time"), zone), _ISO),
        F.date_format(F.from_utc_timestamp(F.max("time"), zone), _ISO),
    )
    counts = sorted(map(tuple, per_quantity.collect()))
    stations = [
        Station(*row)
        for row in readings.where(F.col("station").isNotNull())
        .groupBy("station")
        .agg(F.avg("lat"), F.avg("lon"), F.count("value"))
        .orderBy(F.desc("count(value)"), "station")
        .collect()
    ]
    preliminary = Facts(
        timezone=zone,
        summary=None,
        readings=sum(count for _, count, _, _ in counts),
        first=min((datetime.fromisoformat(first) for *_, first, _ in counts), default=None),
        last=max((datetime.fromisoformat(last) for *_, last in counts), default=None),
        stations=sorted(stations[:STATIONS_MAX], key=lambda one: one.name),
        stations_left_out=max(0, len(stations) - STATIONS_MAX),
        quantities={quantity: count for quantity, count, *_ in counts},
        units=_units(options.limits),
        limits=options.limits,
        compliance=[],
        episodes=[],
        days=_days(readings, options),
        hours=_hours(readings),
        highest=_highest(readings, options),
        bucket_s=BUCKETS_S[0],
        delays=[],
        phases=[],
        epochs=[],
        noun=options.noun[0],
        nouns=options.noun[1],
        whole=False,
    )
    if early is not None:
        early(preliminary)
    compared = exceedances.compare_with_limits(
        readings.where(F.col("station").isNotNull()), options.limits, zone
    ).cache()
    runs = exceedances.episodes(compared)
    timed = read(delay.COLUMNS).select(*delay.COLUMNS).persist(StorageLevel.MEMORY_AND_DISK)
    bucket_s, delays = _delays(timed)
    counted = [tuple(row) for row in interest.sums(read(interest.COLUMNS)).select(*interest.SUM_COLUMNS).collect()]
    ranges, longest = _excursions(readings, options)
    facts = msgspec.structs.replace(
        preliminary,
        whole=True,
        summary=interest.summary(counted, options),
        compliance=_compliance(compared, runs) + _range_compliance(ranges, preliminary),
        ranges=ranges,
        excursions=longest,
        episodes=_episodes(runs),
        bucket_s=bucket_s,
        delays=delays,
        phases=_phases(timed, options),
        epochs=[one.epoch for one in delay.epochs_seen(timed)],
    )
    for frame in (readings, compared, timed):
        frame.unpersist()
    return facts


_ISO = "yyyy-MM-dd'T'HH:mm:ss"


def _units(limits: Limits) -> dict[str, str]:
    return {**dict(QUANTITIES.values()), **{limit.quantity: limit.unit for limit in limits.limits}}


def _compliance(compared: DataFrame, runs: DataFrame) -> list[Compliance]:
    frame = exceedances.compliance(compared, runs).select(*Compliance.__struct_fields__)
    return [Compliance(*row) for row in frame.orderBy("limit", "station", "year").collect()]


def _excursions(readings: DataFrame, options: JobOptions) -> tuple[list[TimeInRange], list[Excursion]]:
    if all(limit.averaging != "reading" for limit in options.limits.limits):
        return [], []
    compared = excursions.compare(readings, options.limits).cache()
    ranges = [
        TimeInRange(*row) for row in excursions.time_in_range(compared).select(*TimeInRange.__struct_fields__).collect()
    ]
    local = F.date_format(F.from_utc_timestamp("start", options.columns.timezone), _ISO)
    runs = excursions.excursions(compared).orderBy(F.desc("minutes"), "start", "limit", "station").limit(EXCURSIONS)
    rows = runs.select(local, *Excursion.__struct_fields__[1:]).collect()
    compared.unpersist()
    ranges.sort(key=lambda one: (-one.minutes_outside, -one.excursions, one.station, one.limit))
    return ranges, [Excursion(datetime.fromisoformat(start), *rest) for start, *rest in map(tuple, rows)]


def _range_compliance(ranges: list[TimeInRange], facts: Facts) -> list[Compliance]:
    """Return the compliance with the limits on single readings, for the whole period of the report."""
    limits = {limit.name: limit for limit in facts.limits.limits}
    compliance = []
    for one in ranges:
        limit = limits[one.limit]
        peak = max(one.lowest, one.highest, key=limit.excess)
        bound = min((each for each in limit.bounds if each is not None), key=lambda each: abs(each - peak))
        compliance.append(
            Compliance(
                limit=limit.name,
                set=limit.set,
                quantity=limit.quantity,
                averaging=limit.averaging,
                station=one.station,
                year=facts.last.year if facts.last else 0,
                exceedances=one.excursions,
                allowed=0,
                hours_above=round(one.minutes_outside / 60),
                peak=peak,
                value=bound,
                unit=limit.unit,
                kept=not one.excursions,
                complete=True,
            )
        )
    return compliance


def _episodes(runs: DataFrame) -> list[Episode]:
    """Return the longest episodes above a limit, excluding yearly limits."""
    micros = F.unix_micros("start").alias("us")
    frame = runs.where(F.col("averaging") != "year").select("limit", "station", micros, "hours", "peak", "unit")
    rows = frame.orderBy(F.desc("hours"), F.desc("peak"), "limit", "station", "us").limit(EPISODES).collect()
    return [Episode(limit, station, delay.from_us(us), *rest) for limit, station, us, *rest in map(tuple, rows)]


def _days(readings: DataFrame, options: JobOptions) -> dict[str, list[Day]]:
    daily = series.daily(readings, options.interval_s, options.columns.timezone).groupBy("quantity", "day")
    means = daily.agg(F.avg("mean"), F.min("mean"), F.max("mean"))
    return _grouped((row[0], Day(*row[1:])) for row in means.orderBy("quantity", "day").collect())


def _hours(readings: DataFrame) -> dict[str, dict[tuple[int, int], float]]:
    frame = readings.groupBy("quantity", F.weekday("local"), F.hour("local")).agg(F.avg("value"))
    hours: dict[str, dict[tuple[int, int], float]] = {}
    for quantity, weekday, hour, mean in map(tuple, frame.collect()):
        hours.setdefault(quantity, {})[weekday, hour] = mean
    return hours


def _highest(readings: DataFrame, options: JobOptions) -> dict[str, list[High]]:
    best = topk.highest(readings, options.k)
    local = F.date_format(F.from_utc_timestamp("time", options.columns.timezone), _ISO)
    rows = best.select("quantity", "rank", "value", F.coalesce("station", F.lit("")), local).orderBy("quantity", "rank")
    return _grouped(
        (quantity, High(rank, value, station, datetime.fromisoformat(time)))
        for quantity, rank, value, station, time in map(tuple, rows.collect())
    )


def _delays(timed: DataFrame) -> tuple[int, list[Delay]]:
    """Group the latencies into time buckets. Return the bucket width in seconds and each bucket's percentiles.

    The width is the smallest in BUCKETS_S that needs at most BUCKETS_MAX buckets, or else the largest.
    """
    ends = timed.agg(F.unix_micros(F.min("time_released")), F.unix_micros(F.max("time_released"))).first()
    if ends is None or ends[0] is None:
        return BUCKETS_S[0], []
    length_s = (ends[1] - ends[0]) / 1e6
    width = next((each for each in BUCKETS_S if length_s / each <= BUCKETS_MAX), BUCKETS_S[-1])
    bucket = F.window("time_released", f"{width} seconds").alias("span")
    frame = delay.by(timed, bucket).select(F.unix_micros("span.start"), "publications", *_PERCENTILES)
    return width, [Delay(delay.from_us(us), *rest) for us, *rest in sorted(map(tuple, frame.collect()))]


_PERCENTILES = ("p50_ms", "p95_ms", "p99_ms", "max_ms")


def _phases(timed: DataFrame, options: JobOptions) -> list[Phase]:
    edges = (F.unix_micros("start"), F.unix_micros("end"))
    frame = delay.around_transitions(timed, options).select(
        "number", "label", "phase", *edges, "publications", *_PERCENTILES
    )
    rows = sorted(map(tuple, frame.collect()), key=lambda row: (row[0], delay.PHASES.index(row[2])))
    return [
        Phase(number, label, phase, delay.from_us(start), delay.from_us(end), *rest)
        for number, label, phase, start, end, *rest in rows
    ]


def _grouped(pairs: Iterable[tuple[str, Any]]) -> dict[str, list[Any]]:
    groups: dict[str, list[Any]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def length_of(facts: Facts) -> timedelta:
    return timedelta(0) if facts.first is None or facts.last is None else facts.last - facts.first
