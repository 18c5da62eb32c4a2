"""Runs the pipeline in rounds, each of which loads one batch into every table, aggregates it, and maintains the tables.

Each commit records how far its table has come, and a round derives its work only from those records. A round that is
killed between any two commits therefore leaves nothing but unused files, which the vacuum deletes.
"""

import logging
import time
from collections.abc import Callable, Iterator
from functools import cache, partial

from msgspec.structs import replace
from pyspark.sql import SparkSession

from cluster.config.pipeline import REJECTED_SUFFIX, PipelineSettings, TableSettings, aggregate_name
from cluster.health.pipeline_status import TableStatus
from cluster.helpers.installation import source_name
from cluster.output.disk import open_disk
from cluster.output.errors import OutputError
from cluster.output.reader import Log, log_on
from cluster.spark.pipeline import aggregates, muting, upkeep
from cluster.spark.pipeline.changes import read_published
from cluster.spark.pipeline.delta import ConflictError, Table
from cluster.spark.pipeline.erasing import aggregates_of, erase, pending_erasures
from cluster.spark.pipeline.importing import load_parts
from cluster.spark.pipeline.ledger import remove_garbage
from cluster.spark.pipeline.loading import BatchLoader
from cluster.spark.pipeline.rebuilding import rebuild
from cluster.spark.pipeline.state import selection_of, unread
from cluster.spark.pipeline.status import check_definition, reason_of, settings_for, table_status, view_of
from cluster.spark.storage import SparkStorage

BATCH_ROWS = 2_000_000
VACUUM_S = 600.0
_EXPIRY_S = 600.0  # between deletions of expired rows, which a device with a slow clock sends all the time

logger = logging.getLogger(source_name(__name__))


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
        self._vacuumed_s: dict[str, float] = {}  # by table: the monotonic time of the last vacuum
        self._expired_s: dict[str, float] = {}  # by table: when its expired rows were last deleted
        self._loader = BatchLoader(spark, self._table, report_progress)
        self._unfinished: dict[str, tuple[tuple[str, int, int], Iterator[int]]] = {}
        """Each unfinished erasure or rebuild, and the versions of the rows and rejected rows on which it relies."""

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

    def _run_table(self, name: str, configured: TableSettings) -> TableStatus:
        table, rejected, errors = self._table(name), self._table(name + REJECTED_SUFFIX), []

        def attempt(step: Callable[..., None], *arguments: object) -> bool:
            try:
                step(*arguments)
            except ConflictError as error:  # the next round plans again
                logger.info("%s", error)
            except Exception as error:  # Spark, Py4J, deltalake and pyarrow have no common base class
                logger.debug("a step of table %s has failed", name, exc_info=True)
                errors.append(reason_of(error))
            else:
                return True
            return False

        def aggregate() -> None:
            settings = settings_for(self._table, table, configured)
            rows_max = 2 * self._batch_rows
            for period in settings.every:
                target = self._table(aggregate_name(name, period))
                attempt(aggregates.update, table, target, settings, period, rows_max, self._report, self._spark)

        is_vacuum_due = time.monotonic() - self._vacuumed_s.get(name, -VACUUM_S) >= VACUUM_S
        if not attempt(self._load, table, rejected, configured, aggregate):
            table.close()
        elif name not in self._unfinished:
            aggregate()
            if table.state.imports.waiting:
                attempt(self._import, table, rejected, configured, aggregate)
            if table.exists:  # a lost race discards the loaded version
                attempt(self._maintain, table, rejected, settings_for(self._table, table, configured))
        # Vacuum even after a failure, which a full disk may cause, but not while a rebuild has uncommitted files.
        if is_vacuum_due and name not in self._unfinished:
            self._vacuumed_s[name] = time.monotonic()
            attempt(self._vacuum, table, rejected, configured)
        status = table_status(self.log, self._table, name, configured, self._retention_age_s)
        status.error = errors[0] if errors else status.error
        return status

    def _load(self, table: Table, rejected: Table, configured: TableSettings, aggregate: Callable[[], None]) -> None:
        """Erase and rebuild as requested, then load a batch. Return early if a task stays in `_unfinished`."""
        upkeep.adopt(self.log, table, rejected, configured)
        settings = settings_for(self._table, table, configured)
        if any(not one.device and name not in self.log.erasures.requests for name, one in table.state.erased.items()):
            self.log.refresh()  # another process has applied an erasure that was requested during this round
        if requests := pending_erasures(table, self.log):
            # A pass is resumed even if further requests have arrived, which then get the next one.
            steps = erase(self._spark, self._table, table, settings, self.log, requests)
            if not self._advance(table, rejected, "erasing", steps):
                return
        check_definition(table, configured)
        if any(map(muting.is_muted, self._targets(table, settings))):
            state = table.state
            if state.imports.waiting and not state.rebuild and not unread(state, view_of(self.log, state)):
                return  # the import's next batch follows at once
            aggregate()
            self._check_aggregated(table, settings)
            muting.unmute(self._targets(table, settings))
        if table.state.rebuild:
            if table.state.expired_us is not None:
                aggregate()  # a late reading must reach its expired window now, which the rebuild does not recompute
                if any(one.exists and one.state.batch < table.state.batch for one in self._targets(table, settings)):
                    raise ConflictError(table.name)  # an aggregate is still behind, so retry in the next round
            steps = rebuild(self._spark, self._loader, self.log, table, rejected, settings, self._batch_rows)
            if not self._advance(table, rejected, "rebuilding", steps):
                return
            upkeep.commit_rejected(table, table.state, rejected, settings)  # the rows that the rebuild rejected
        self._unfinished.pop(table.name, None)  # another process may have finished it
        # Record each filter before it is used, so that a rebuild knows whether to read the log again.
        if (selection := selection_of(settings)) not in table.state.selections:
            table.commit(replace(table.state, selections=[*table.state.selections, selection]), [])
        with SparkStorage(self._spark, self._lake) as storage:
            self._loader.load(storage, self.log, table, settings, self._batch_rows)
        upkeep.commit_rejected(table, table.state, rejected, settings)  # the rows that this batch rejected

    def _import(self, table: Table, rejected: Table, configured: TableSettings, aggregate: Callable[[], None]) -> None:
        """Load and aggregate a batch of imported rows."""
        settings = settings_for(self._table, table, configured)
        if settings.publish:
            self._check_aggregated(table, settings)
            muting.mute(self._targets(table, settings))
        self._report(f"table {table.name}: importing")
        load_parts(self._spark, self._loader, self.log, table, settings, self._batch_rows)
        upkeep.commit_rejected(table, table.state, rejected, settings)
        aggregate()

    def _targets(self, table: Table, settings: TableSettings) -> list[Table]:
        return [self._table(aggregate_name(table.name, period)) for period in settings.every]

    def _check_aggregated(self, table: Table, settings: TableSettings) -> None:
        """Raise ConflictError, so that the next round tries again, unless the aggregates are current."""
        for one in self._targets(table, settings):
            if not aggregates.is_current(table, one, settings) or one.is_foreign:
                raise ConflictError(one.name)

    def _advance(self, table: Table, rejected: Table, task: str, fresh: Iterator[int]) -> bool:
        """Run a batch's worth of a task, so that the other tables need not wait. Return whether it is complete."""
        # Resume the unfinished task only if neither table has changed since. Otherwise start again with `fresh`.
        basis, steps = self._unfinished.pop(table.name, (None, fresh))
        steps = steps if basis == (task, table.version, rejected.version) else fresh
        rows = 0
        while rows < self._batch_rows:
            self._report(f"table {table.name}: {task}")
            if (count := next(steps, None)) is None:
                return True
            rows += count
        self._unfinished[table.name] = (task, table.version, rejected.version), steps
        return False

    def _maintain(self, table: Table, rejected: Table, settings: TableSettings) -> None:
        targets = self._targets(table, settings)
        # Skip an aggregate whose latest commit is another program's, because a commit here would hide that change.
        current = [one for one in targets if aggregates.is_current(table, one, settings) and not one.is_foreign]
        row_tables = [one for one in (table, rejected) if one.exists]
        for one in row_tables + current:
            one.configure(settings.versions_retention_s)
        is_due = time.monotonic() - self._expired_s.get(table.name, -_EXPIRY_S) >= _EXPIRY_S
        with SparkStorage(self._spark, self._lake) as storage:
            for one in row_tables:
                upkeep.merge(storage, one, settings, self._report)
            # Every aggregate must have the rows first, and the rest of an import may still correct them.
            if settings.rows_retention_s and is_due and current == targets and not table.state.imports.waiting:
                for one in row_tables:
                    upkeep.expire(storage, one, settings, self._report)
                self._expired_s[table.name] = time.monotonic()
        upkeep.recount(table, rejected, self._report)

    def _vacuum(self, table: Table, rejected: Table, settings: TableSettings) -> None:
        if not table.refresh():
            return
        table.vacuum()
        remove_garbage(table)
        for derived in aggregates_of(self._table, table.name):
            # An interrupted batch of results is repeated from the same version, or it would have duplicates.
            published = read_published(self._lake, derived.name) if settings.publish else None
            kept = published.pending.version if published and published.pending else None
            derived.vacuum(kept)
        # Files that still await their commit look like those of an interrupted round.
        if rejected.refresh() and not (table.state.rejected_files and rejected.state.batch < table.state.batch):
            rejected.vacuum()
