"""The options of the analytics jobs, which are validated before Spark starts."""

import zoneinfo
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from msgspec.structs import asdict

from cluster.config import Config
from cluster.config.pipeline import TableSettings
from cluster.errors import ConfigError
from cluster.readings.limits import Limits
from cluster.readings.reading import ReadingColumns

Positive = Annotated[float, Meta(gt=0)]
Count = Annotated[int, Meta(ge=1)]


class JobOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of all analytics jobs. Each job uses a subset."""

    columns: ReadingColumns = ReadingColumns()
    """The attribute names for station, time and so on, and the local timezone."""
    interval_s: Positive = 3_600.0
    """The expected time between a station's readings of one quantity, used to compute how complete the data is."""
    watermark_s: Count = 7_200
    """How far a streamed reading may lag behind the latest one and still count in its window."""
    limits: Limits = Limits()
    k: Count = 10
    window_s: Count = 86_400
    """The window length for `topk`. Must be a multiple of `slide_s`."""
    slide_s: Count = 3_600
    pairs_of: Count = 200
    """How many of the most-matched subscriptions the `interest` job compares pairwise for overlap."""
    open_subscriptions: int | None = None
    """Total open subscriptions, including those that never matched, if known."""
    publications: int | None = None
    """Total publications, including those not in the log, if known."""
    margin_s: Positive = 10.0
    """How many seconds before and after a cluster resize the `delay` job uses as a latency baseline."""
    operations: tuple[tuple[str, tuple[int, ...]], ...] | None = None
    """The name and the epochs of each scaling operation, as listed by `kittiwake transitions --json`."""
    noun: tuple[str, str] = ("station", "stations")
    """The report's word for a station, in the singular and the plural."""

    def check(self) -> JobOptions:
        """Validate the timezone and the constraints between options, and return self. Raises ConfigError."""
        if self.columns.timezone not in zoneinfo.available_timezones():
            raise ConfigError(f"timezone: {self.columns.timezone!r} is not in the time zone database")
        if self.window_s % self.slide_s:
            raise ConfigError(f"window: {self.window_s} s is not a multiple of the slide of {self.slide_s} s")
        if self.watermark_s < 3_600 and self.columns.timezone != "UTC":
            # When daylight saving ends a local hour repeats, and a shorter watermark would drop the repetition.
            raise ConfigError(f"watermark: {self.watermark_s} s, with a time zone the minimum is 3600 s")
        return self


def configured_columns(config: Config) -> ReadingColumns:
    """Return a cluster's conventions for readings.

    A setting that all tables of the pipeline have alike comes first, so that the jobs give the same numbers as their
    aggregates. The others come from `device_key` and `web.readings`.
    """
    *groups, station = config.device_keys
    settings: dict[str, Any] = asdict(config.web.readings) | {"groups": tuple(groups), "station": station}
    tables = list(config.pipeline.tables.values()) if config.pipeline else []

    def is_shared(name: str) -> bool:
        values = [getattr(one, name) for one in tables]
        return bool(values) and values[0] != getattr(TableSettings(), name) and values.count(values[0]) == len(values)

    settings |= {
        name: getattr(tables[0], name) for name in ("time", "timezone", "stamps", "fallback") if is_shared(name)
    }
    if is_shared("keys"):
        settings |= {"groups": tables[0].keys[:-1], "station": tables[0].keys[-1]}
    if is_shared("columns"):
        settings["types"] = tuple(tables[0].columns.items())
    return ReadingColumns(**settings)


def folder_of(to: str | Path) -> Path:
    """Create the results folder if needed, and return its path. Raises ConfigError."""
    if "://" in str(to):
        raise ConfigError(f"--to: {to} is not a folder; `kittiwake pipeline` writes tables to S3")
    path = Path(to)
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)  # the results are those of every user's readings
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from error
    return path
