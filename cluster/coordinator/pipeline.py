"""Keeps the latest report of the pipeline's process, for the status document and the metrics."""

import math
from collections.abc import Iterator

import msgspec

from cluster.config import Config
from cluster.coordinator.shared import SharedState
from cluster.coordinator.sinks import SILENT_MS
from cluster.health.pipeline_status import PipelineReport
from cluster.metrics.catalogue import PIPELINE_EXPORT_LAG, PIPELINE_QUIET, PIPELINE_TABLES, PIPELINE_UP
from cluster.metrics.series import Series


class PipelineReports:
    def __init__(self, shared: SharedState, config: Config) -> None:
        self._shared = shared
        self._report = None if config.pipeline is None else PipelineReport()
        self._heard_ms = shared.now_ms
        is_supervised = config.pipeline is not None and config.pipeline.supervised
        self._silence = "it does not report" + ("" if is_supervised else "; `kittiwake pipeline run` runs it")

    def record(self, report: object) -> None:
        """Store a report. Raises msgspec.ValidationError."""
        self._report, self._heard_ms = msgspec.convert(report, PipelineReport), self._shared.now_ms

    def latest(self) -> PipelineReport | None:
        """Return the latest report, or None if the cluster has no pipeline."""
        silent_ms = self._shared.now_ms - self._heard_ms
        if self._report is None or silent_ms <= SILENT_MS:
            return self._report
        silent_s = silent_ms / 1000
        return msgspec.structs.replace(
            self._report, state="down", error=self._silence, quiet_s=silent_s, time_s=self._report.time_s + silent_s
        )

    def series(self) -> Iterator[Series]:
        if (report := self.latest()) is None:
            return
        yield Series(PIPELINE_UP, (), int(report.state == "running"))
        yield Series(PIPELINE_QUIET, (), report.quiet_s)
        for metric in PIPELINE_TABLES:
            for table in report.tables:
                value = getattr(table, metric.values[""])
                yield Series(metric, (table.name,), math.inf if value is None else value)
        for export in report.exports:
            yield Series(PIPELINE_EXPORT_LAG, (export.table, export.to), export.lag_s)
