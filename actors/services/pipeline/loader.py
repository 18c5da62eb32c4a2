"""Runs the pipeline's rounds on a Spark session, and records their results for the process's report."""

import logging
import random
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from actors.broker.process.extras import EXTRA_OF, missing_extra
from actors.services.pipeline.owning import OwnTables
from actors.services.pipeline.places import log_of, s3_keys, settings_of, table_statuses
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.failure_policy import FailurePolicy
from cluster.health.pipeline_status import PipelineReport, TableStatus

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

RETRY_S = (0.5, 30.0)  # the first and the longest delay after a failure
ERROR_CHARACTERS = 1000
_TOKEN = re.compile(r"(?<=;token=)[^;\s]+")
"""The secret in a URL of Spark Connect."""

log = logging.getLogger("kittiwake")


def describe(error: Exception) -> str:
    """Return an error's message for the log and the status, without a stack trace and without secrets."""
    if isinstance(error, ModuleNotFoundError):
        module = (error.name or "").partition(".")[0]
        # For pyarrow and pyroaring, EXTRA_OF would advise installing `kittiwake[broker]`. The pipeline also needs
        # Spark, so advise `kittiwake[spark]`, which installs all three.
        extra = "spark" if module in ("pyarrow", "pyroaring") else EXTRA_OF.get(module, "spark")
        return missing_extra("the pipeline", extra, module)
    text = " ".join(str(error).strip().splitlines()[:2])
    return without_token(text if isinstance(error, KittiwakeError) else f"{type(error).__name__}: {text}")


def without_token(text: str) -> str:
    return _TOKEN.sub("*", text)[:ERROR_CHARACTERS]


class Loader:
    """`run` blocks one thread. Another thread may call `report`, and replace `config` to change the tables.

    `changed` is called after each round that may have changed a table.
    """

    def __init__(self, config: Config, changed: Callable[[], None]) -> None:
        self.config = config
        self._changed = changed
        self._report = PipelineReport(progress="starting Spark")
        self._active_s = time.monotonic()  # the last sign of progress, by which a hang is detected
        self._failing_since_s: dict[str, float] = {}  # by table
        self._failures = FailurePolicy(1, RETRY_S, random.random)
        self._keys: list[bytes] = []  # the S3 credentials with which Spark was started

    def report(self) -> PipelineReport:
        report, now_s = self._report, time.monotonic()
        report.quiet_s = now_s - self._active_s
        report.failing_s = {name: now_s - since_s for name, since_s in self._failing_since_s.items()}
        return report

    def run(self) -> None:
        """Run rounds, and return only if the Spark session is lost, which takes a new process to replace."""
        spark = None
        while True:
            try:
                config = self.config
                own = OwnTables(config)
                self._report.tables = table_statuses(self.config)  # the lag is known even if Spark does not start
                spark = spark or self._start_spark()
                self._run_rounds(spark, config, own)
            except Exception as error:  # Spark, Py4J, deltalake and pyarrow have no common base class
                if (text := describe(error)) != self._report.error:
                    log.warning("cannot run: %s", text)
                self._report.state, self._report.error = "failed", text
                self._step("")
                if spark is not None and not self._is_usable(spark):
                    return
                self._pause_after_failure()

    def _start_spark(self) -> SparkSession:
        from cluster.spark.pipeline.tuning import pipeline_session

        self._keys = s3_keys(self.config)
        return pipeline_session(self.config.name, settings_of(self.config).spark)

    def _is_usable(self, spark: SparkSession) -> bool:
        # In the driver and in each executor, Hadoop's S3 client keeps its first keys until the JVM ends.
        return s3_keys(self.config) == self._keys and _is_working(spark)

    def _run_rounds(self, spark: SparkSession, config: Config, own: OwnTables) -> None:
        """Run rounds until the configuration is replaced, or another cluster's retention begins or ends."""
        from cluster.spark.pipeline.rounds import Pipeline

        settings, _ = own.permitted()
        refused = [TableStatus(name=name, error=reason) for name, reason in own.refused.items()]
        pipeline = Pipeline(spark, log_of(config), settings, self._step, retention_age_s=config.output.retention_age_s)
        self._report.state, self._report.error = "running", ""
        while config is self.config and (permitted := own.permitted()).settings == settings:
            for name in permitted.held.keys() - self._report.held.keys():
                log.warning("table %s: expired data are kept: %s", name, permitted.held[name])
            self._report.held = permitted.held
            begun_s = time.monotonic()
            statuses = pipeline.run_round()
            self._record(statuses + refused, begun_s)
            failed = [one for one in statuses if one.error]
            if failed and not self._is_usable(spark):
                raise KittiwakeError(f"the Spark session is lost: {failed[0].error}")
            if len(failed) == len(statuses):
                self._pause_after_failure()
                continue
            self._failures.accepted(1)
            if not any(one.lag_rows or one.aggregates_lag_s or one.task for one in statuses if not one.error):
                pause_s = max(begun_s + settings.interval_s - time.monotonic(), 0)
                self._active_s += pause_s  # waiting for the next round is no hang
                time.sleep(pause_s)

    def _record(self, statuses: list[TableStatus], begun_s: float) -> None:
        errors = {one.name: one.error for one in self._report.tables}
        for one in statuses:
            one.error = without_token(one.error)
            if one.error and (one.error != errors.get(one.name) or one.name not in self._failing_since_s):
                log.warning("table %s: %s", one.name, one.error)
        self._failing_since_s = {
            one.name: self._failing_since_s.get(one.name, begun_s) for one in statuses if one.error
        }
        has_worked = bool(self._report.progress) or statuses != self._report.tables
        self._report.tables, self._report.round_at_s = statuses, time.time() - (time.monotonic() - begun_s)
        self._step("")
        if has_worked:
            self._changed()

    def _step(self, progress: str) -> None:
        self._report.progress, self._active_s = progress, time.monotonic()

    def _pause_after_failure(self) -> None:
        time.sleep(self._failures.failed("outage", 0, time.monotonic()).delay_s)


def _is_working(spark: SparkSession) -> bool:
    try:
        return spark.range(1).count() == 1
    except Exception:
        return False
