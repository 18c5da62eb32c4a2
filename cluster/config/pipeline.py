"""The settings of the pipeline, which loads the matched output into Delta Lake tables."""

import re
from collections.abc import Iterator
from typing import Annotated, Literal, get_args

from msgspec import Meta, field, structs

from cluster.config.base import File, Settings

TABLES_MAX = 100
ERASED = "_erased"  # the lake's folder in which releases up to 0.26 stored the requests to erase a device
REJECTED_SUFFIX = "_rejected"
RESERVED_SUFFIXES = ("_1h", "_1d", REJECTED_SUFFIX)  # of the tables that are derived from a table

Period = Literal["1m", "2m", "5m", "10m", "15m", "20m", "30m", "1h", "2h", "3h", "4h", "6h", "8h", "12h", "1d"]
PERIODS: tuple[Period, ...] = get_args(Period)
ColumnType = Literal["double", "long", "string", "boolean"]
Attribute = Annotated[str, Meta(min_length=1)]
DeviceKey = Attribute | Annotated[tuple[Attribute, ...], Meta(min_length=1, max_length=16)]
Retention = Annotated[float, Meta(ge=3600, le=10**10)]

_NAME = re.compile(r"[a-z][a-z0-9_]{0,39}")
_SPARK = re.compile(r"local(\[(\*|[1-9]\d*)\])?|(spark|sc)://\S+")


class TableSettings(Settings, frozen=True):
    """A Delta table with one row per publication, and its aggregates.

    filter: The publications that the table takes, as a filter without a rule. `*` selects every reading.
    messages: `readings`, or `all` to take commands, discovery, availability and wills too. null is `readings`, except
    for a table from version 0.15 or earlier that has a `filter`.
    key: The attribute that names the device, or a list of them. The aggregates are grouped by it. `device_key` replaces
    the default.
    fallback: Whether a row without the key is named by `device` or its topic. null is true, except for a table from
    version 0.15 or earlier.
    time: The attribute with the device's timestamp.
    columns: The types of attributes: `double`, `long`, `string` or `boolean`. Other attributes are added as they
    appear, numbers as `double`.
    derive: Further columns by name, as Spark SQL expressions over the attributes, such as `{celsius: (temp_f - 32) /
    1.8}`.
    expect: Filters by name. A row that fails one goes to the table `NAME_rejected`.
    every: The periods of the aggregates, such as `15m`, `1h` and `1d`, which go to tables such as `NAME_1h`.
    timezone: The IANA time zone whose clock defines the windows, and in which a time without a zone is read.
    stamps: Whether a timestamp marks the `end` or the `start` of a measurement. `start` gives the windows of Spark,
    pandas and SQL. With `end`, a reading of exactly 10:00 counts in the hour from 09:00. null keeps the choice of the
    table's existing aggregates, and is otherwise `start`.
    publish: true also publishes each new or corrected aggregate to the broker.
    rows_retention_s: Rows and rejected rows whose `time` is older are deleted, a day at a time. Their aggregates stay.
    null keeps them.
    aggregates_retention_s: Older aggregates are deleted, also from PostgreSQL. null keeps them.
    versions_retention_s: How long old versions and their files stay readable. null leaves that to the Delta table's
    properties, which are one hour in a new table.
    """

    filter: str = "*"
    key: DeviceKey = "station"
    time: Attribute = "time"
    columns: dict[str, ColumnType] = {}
    expect: dict[str, str] = {}
    every: tuple[Period, ...] = ()
    timezone: str = "UTC"
    stamps: Literal["end", "start"] | None = None
    publish: bool = False
    rows_retention_s: Retention | None = None
    aggregates_retention_s: Retention | None = None
    versions_retention_s: Retention | None = None
    messages: Literal["readings", "all"] | None = None
    fallback: bool | None = None
    derive: dict[Attribute, str] = {}

    @property
    def keys(self) -> tuple[str, ...]:
        return (self.key,) if isinstance(self.key, str) else self.key

    def as_released(self) -> TableSettings:
        """Return the settings for a table from version 0.15 or earlier, whose filter may select wills on purpose."""
        messages = self.messages or ("readings" if self.selection == "true" else "all")
        return structs.replace(self, messages=messages, fallback=bool(self.fallback))

    @property
    def selection(self) -> str:
        """The filter in the filter language, which has no `*`."""
        return "true" if self.filter.strip() == "*" else self.filter

    @property
    def filters(self) -> dict[tuple[str, ...], str]:
        """The selection and the expectations, by their paths below the table."""
        return {("filter",): self.selection} | {("expect", name): text for name, text in self.expect.items()}


class PipelinePostgres(Settings, frozen=True):
    """The PostgreSQL database that receives the aggregates, for Grafana.

    url: The database, such as `postgresql://user@host/database`.
    url_file: A file with the URL, for a URL with a password.
    """

    url: str | None = None
    url_file: File | None = None


class PipelineSettings(Settings, frozen=True):
    """The pipeline, which loads the readings into typed Delta Lake tables with Apache Spark.

    to: The location of the tables: a folder, relative to the configuration file, or an `s3://` URI.
    spark: `local`, a standalone cluster as `spark://HOST:PORT`, or Spark Connect as `sc://HOST:PORT`. null uses
    `SPARK_REMOTE`, or else `local`.
    tables: The tables by name. The default is one table, `readings`, with all readings.
    postgres: `{url: URL}` or `{url_file: FILE}`, to copy the aggregates to PostgreSQL.
    supervised: false leaves running the pipeline to `kittiwake pipeline run`, for example on another machine.
    interval_s: The minimum time between the starts of two rounds of loading.
    endpoint: The address of an S3-compatible server, like `output.endpoint`.
    region: The bucket's region, like `output.region`.
    credentials_file: A file with the S3 credentials, like `output.credentials_file`.
    """

    to: Annotated[str, Meta(min_length=1)]
    spark: str | None = None
    tables: dict[str, TableSettings] = field(default_factory=lambda: {"readings": TableSettings()})
    postgres: PipelinePostgres | None = None
    supervised: bool = True
    interval_s: Annotated[float, Meta(gt=0, le=3600)] = 2.0
    endpoint: Annotated[str, Meta(pattern="^https?://[^/?#@]+/?$")] | None = None
    region: str | None = None
    credentials_file: File | None = None


def aggregate_name(table: str, period: str) -> str:
    """Return the name of a table's aggregates, such as `air_1h`."""
    return f"{table}_{period}"


def pipeline_errors(pipeline: PipelineSettings) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the path below `pipeline` and the reason for each error in the settings, except in their filters."""
    is_on_s3 = pipeline.to.startswith("s3://")
    if "://" in pipeline.to and not re.match(r"s3://[^/?@]+(/|\?|\Z)", pipeline.to):
        yield ("to",), "must be a folder or s3://BUCKET/PREFIX; keys belong in pipeline.credentials_file"
    for key in () if is_on_s3 else ("endpoint", "region", "credentials_file"):
        if getattr(pipeline, key) is not None:
            yield (key,), "has no effect unless pipeline.to is an s3:// URI"
    if pipeline.spark is not None and not _SPARK.fullmatch(pipeline.spark):
        yield ("spark",), "must be local, local[CORES], spark://HOST:PORT or sc://HOST:PORT"
    if pipeline.postgres is not None and (pipeline.postgres.url is None) == (pipeline.postgres.url_file is None):
        yield ("postgres",), "needs exactly one of url and url_file"
    if not 0 < len(pipeline.tables) <= TABLES_MAX:
        yield ("tables",), f"needs 1 to {TABLES_MAX} tables; without this key there is one, with all readings"
    for name, table in pipeline.tables.items():
        yield from ((("tables", name, *path), reason) for path, reason in _table_errors(name, table))
        for taken in sorted(pipeline.tables.keys() & {aggregate_name(name, period) for period in table.every}):
            yield ("tables", name, "every"), f"needs the name {taken}, which another table has"


def _table_errors(name: str, table: TableSettings) -> Iterator[tuple[tuple[str, ...], str]]:
    import zoneinfo  # slow to import

    if not _NAME.fullmatch(name):
        yield (), "a table's name has 1 to 40 lowercase letters, digits and underscores, and begins with a letter"
    if name.endswith(RESERVED_SUFFIXES):
        yield (), f"names that end in _1h, _1d or {REJECTED_SUFFIX} are reserved for the tables derived from a table"
    if len(set(table.every)) < len(table.every):
        yield ("every",), "lists a period twice"
    if table.publish and not table.every:
        yield ("publish",), "publishes the aggregates, so it needs `every`, such as every: [1h]"
    if table.time in table.keys:
        yield ("key",), "is also the attribute with the time"
    seen: dict[str, str] = {}
    for column in table.columns:
        if seen.setdefault(column.lower(), column) != column:
            yield ("columns", column), f"differs from {seen[column.lower()]} only in case, which Delta Lake ignores"
    if table.timezone != "UTC" and table.timezone not in zoneinfo.available_timezones():
        yield ("timezone",), f"{table.timezone!r} is not in the time zone database, which has names like Europe/Madrid"
