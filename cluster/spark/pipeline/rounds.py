"""Runs the pipeline in rounds, each of which loads one batch into every table, aggregates it, and maintains the tables.

Each commit records how far its table has come, and a round derives its work only from those records. A round that is
killed between any two commits therefore leaves nothing but unused files, which the vacuum deletes.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable
from functools import cache, partial

from msgspec.structs import replace
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import REJECTED_SUFFIX, Period, PipelineSettings, TableSettings, aggregate_name
from cluster.errors import KittiwakeError, SparkError
from cluster.output.disk import open_disk
from cluster.output.errors import OutputError
from cluster.output.reader import Log, log_on
from cluster.pipeline_status import TableStatus
from cluster.spark.pipeline import columns, typed
from cluster.spark.pipeline.aggregates import aggregate, aggregate_definition
from cluster.spark.pipeline.changes import read_published
from cluster.spark.pipeline.columns import TIME, Columns
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.files import to_merge
from cluster.spark.pipeline.loading import BatchLoader
from cluster.spark.pipeline.state import State, first_state, has_history
from cluster.spark.pipeline.status import check_definition, table_status, view_of
from cluster.spark.session import QUERY_SETTINGS
from cluster.spark.storage import SparkStorage

BATCH_ROWS = 2_000_000
VACUUM_S = 600.0
SETTINGS = QUERY_SETTINGS | {
    "spark.sql.caseSensitive": "false",
    "spark.sql.codegen.hugeMethodLimit": "8000",  # the JVM only interprets a generated method that is longer
    "spark.sql.timestampType": "TIMESTAMP_LTZ",
    "spark.sql.legacy.timeParserPolicy": "CORRECTED",
    "spark.sql.parquet.datetimeRebaseModeInWrite": "CORRECTED",
}

logger = logging.getLogger(__name__)


class Pipeline:
    """Loads a log into the tables of `settings`. It changes settings of the Spark session, such as its time zone.

    Args:
        report_progress: Called with a description of each step when it starts.
        retention_age_s: The log's `retention_age_s`, for the status.
        batch_rows: About how many rows of the log one round reads for a table.
    """

    def __init__(
        self,
        spark: SparkSession,
        log: Log,
        settings: PipelineSettings,
        report_progress: Callable[[str], None] = lambda _: None,
        *,
        retention_age_s: float | None = None,
        batch_rows: int = BATCH_ROWS,
    ) -> None:
        self.log = log
        self._spark = spark
        self._settings = settings
        self._report = report_progress
        self._retention_age_s = retention_age_s
        self._batch_rows = batch_rows
        self._lake = open_disk(settings.to)
        self._table = cache(partial(Table, self._lake))
        self._vacuumed_s: dict[str, float] = {}
        self._loader = BatchLoader(spark, self._table, self._begin)

    def run_round(self) -> list[TableStatus]:
        """Run one round. A table's failure is returned in its status, and does not stop the other tables.

        Raises:
            OutputError, OSError: The log cannot be read.
        """
        try:
            self.log.refresh()
        except OutputError:  # another log may have replaced it, which each table detects by the ID
            self.log = log_on(self.log.disk)
        return [self._run_table(name, table) for name, table in self._settings.tables.items()]

    def rebuild(self, name: str, *, discard_history: bool = False) -> None:
        """Empty a table, as the function `rebuild` does."""
        rebuild(log_on(self.log.disk), self._settings, name, discard_history=discard_history)

    def _begin(self, step: str) -> None:
        self._report(step)
        # A Connect server replaces a session that has been idle, and the new one has the server's settings.
        for name, value in SETTINGS.items():
            self._spark.conf.set(name, value)

    def _run_table(self, name: str, settings: TableSettings) -> TableStatus:
        table, errors = self._table(name), []

        def attempt(step: Callable[..., None], *arguments: object) -> None:
            try:
                with SparkStorage(self._spark, self._lake) as storage:
                    step(storage, table, settings, *arguments)
            except Exception as error:  # Spark, Py4J, deltalake and pyarrow have no common base class
                logger.debug("a step of table %s has failed", name, exc_info=True)
                errors.append(_reason(error))

        attempt(self._load)
        if errors:
            table.close()
        else:
            for period in settings.every:
                attempt(self._aggregate, period)
            attempt(self._merge)
        attempt(self._vacuum)  # also after a failure, whose cause may be a full disk
        try:
            status = table_status(self.log, self._table, name, settings, self._retention_age_s)
        except Exception as error:
            status = TableStatus(name=name, error=_reason(error))
        status.error = errors[0] if errors else status.error
        return status

    def _load(self, storage: SparkStorage, table: Table, settings: TableSettings) -> None:
        if not table.refresh():
            _start_again(table, settings, self.log)
        check_definition(table, settings)
        self._commit_rejected(table, settings)
        self._loader.load(storage, self.log, table, settings, self._batch_rows)
        self._commit_rejected(table, settings)

    def _commit_rejected(self, table: Table, settings: TableSettings) -> None:
        """Commit the files of rejected rows that the table's last batch has recorded."""
        rejected = self._table(table.name + REJECTED_SUFFIX)
        if settings.expect or rejected.refresh():
            _follow(rejected, table, columns.REJECTED, {"source": table.state.generation})
            if table.state.rejected_files and rejected.state.batch < table.state.batch:
                # The files are gone if the user has deleted the folder to clear it.
                kept = [one for one in table.state.rejected_files if self._lake.size(f"{rejected.name}/{one.path}") > 0]
                rejected.commit(replace(rejected.state, batch=table.state.batch), kept)

    def _aggregate(self, storage: SparkStorage, table: Table, settings: TableSettings, period: Period) -> None:
        target = self._table(aggregate_name(table.name, period))
        _follow(target, table, columns.AGGREGATE, aggregate_definition(table.state, settings, period))
        if target.state.batch < table.state.batch:
            self._begin(f"table {target.name}: aggregating")
            aggregate(storage, table, target, settings, period, 2 * self._batch_rows)

    def _merge(self, storage: SparkStorage, table: Table, settings: TableSettings) -> None:
        rejected = self._table(table.name + REJECTED_SUFFIX)
        for one, order in ((table, [F.to_date(TIME), typed.quoted(settings.key)]), (rejected, [])):
            if one.exists and (small := to_merge(one.files())):
                self._begin(f"table {one.name}: merging {sum(file.rows for file in small):,} rows")
                rows = one.read(storage, small).coalesce(1).sortWithinPartitions(*order, TIME)
                one.commit(one.state, [file for file, _ in one.write(storage, rows)], small, changes_data=False)

    def _vacuum(self, _: SparkStorage, table: Table, settings: TableSettings) -> None:
        if time.monotonic() - self._vacuumed_s.get(table.name, -VACUUM_S) < VACUUM_S or not table.refresh():
            return
        self._vacuumed_s[table.name] = time.monotonic()
        table.vacuum()
        for period in settings.every:
            if (derived := self._table(aggregate_name(table.name, period))).refresh():
                # An interrupted batch of results is repeated from the same version, or it would have duplicates.
                published = read_published(self._lake, derived.name) if settings.publish else None
                derived.vacuum(published.pending.version if published and published.pending else None)
        rejected = self._table(table.name + REJECTED_SUFFIX)
        # Files that still await their commit look like those of an interrupted round.
        if rejected.refresh() and not (table.state.rejected_files and rejected.state.batch < table.state.batch):
            rejected.vacuum()


def rebuild(log: Log, settings: PipelineSettings, name: str, *, discard_history: bool = False) -> None:
    """Empty a table and give it the current settings. The following rounds fill it and its derived tables again.

    Raises:
        SparkError: There is no such table, or it has rows that the log no longer has and `discard_history` is false.
    """
    if name not in settings.tables:
        raise SparkError(f"the pipeline has no table {name}; its tables are {', '.join(settings.tables)}")
    table = Table(open_disk(settings.to), name)
    if table.refresh() and not discard_history and has_history(table.state, view_of(log, table.state)):
        raise SparkError(
            f"table {name} has readings that the matched output no longer has, and a rebuild would delete them and "
            "their aggregates; give the table a new name to keep the old one, or add --discard-history"
        )
    _start_again(table, settings.tables[name], log)


def _start_again(table: Table, settings: TableSettings, log: Log) -> None:
    declared = columns.with_declared(columns.FIXED, settings)
    table.reset(declared, first_state(settings, view_of(log), secrets.token_hex(8)))


def _follow(derived: Table, source: Table, schema: Columns, definition: dict[str, str]) -> None:
    """Load a derived table, and empty it if it was derived from other rows or with other settings."""
    if derived.refresh() and derived.state.definition == definition:
        return
    # A process that has not seen a rebuild yet must not undo the work of one that has.
    latest = Table(source.lake, source.name)
    if not latest.refresh() or latest.state.generation != source.state.generation:
        raise SparkError(f"table {source.name} was rebuilt during this round")
    derived.reset(schema, State(generation=secrets.token_hex(8), definition=definition), source.state.rejected_files)


def _reason(error: Exception) -> str:
    """Return an error's message without the Java stack trace."""
    if isinstance(error, KittiwakeError):
        return str(error)
    lines = [line for line in str(error).splitlines() if line.strip()][:2]
    return f"{type(error).__name__}: {' '.join(lines)}"[:1000]
