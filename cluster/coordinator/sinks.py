"""Keeps the latest report of the sink process, for the status document and the metrics."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from cluster.coordinator.shared import SharedState
from cluster.metrics.catalogue import SINKS
from cluster.metrics.series import Series

SILENT_MS = 15_000
"""After this long without a report, the sinks count as down."""


class Report(msgspec.Struct):
    revision: str
    """Identifies the settings in use: "" for those of the configuration, otherwise those of a reload."""
    sinks: dict[str, dict[str, Any]]
    pid: int | None = None


class SinkReports:
    def __init__(self, shared: SharedState, names: Iterable[str]) -> None:
        self._shared = shared
        self._report = Report("", {name: {"state": "starting"} for name in names})
        self._heard_ms = 0

    def answer(self, report: object = None) -> dict[str, Any]:
        """Store a report if one is given, and return the latest. Raises msgspec.ValidationError."""
        now_ms = self._shared.now_ms
        if report is not None:
            self._report, self._heard_ms = msgspec.convert(report, Report), now_ms
        self._heard_ms = self._heard_ms or now_ms
        change = {"state": "down"} if now_ms - self._heard_ms > SILENT_MS else {}
        sinks = {name: row | change for name, row in self._report.sinks.items()}
        return {"revision": self._report.revision, "pid": self._report.pid, "sinks": sinks}

    def series(self) -> Iterator[Series]:
        rows = {name: row for name, row in self.answer()["sinks"].items() if row["state"] != "disabled"}
        for metric in SINKS:
            for name, row in rows.items():
                values = row | {"up": int(row["state"] == "running")}
                for label, key in metric.values.items():
                    yield Series(metric, (name, label) if label else (name,), values.get(key, 0))
