"""Keeps the latest reports of the sink process and of Web Push, for the status document and the metrics.

A report has one *row* of status fields per sink. The sink process polls, so requests to it travel in the replies.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from typing import TYPE_CHECKING, Any

import msgspec

from cluster.config import Config
from cluster.config.sinks import SESSION_PREFIX, Sink
from cluster.health.verdict import BACKLOG_GAUGES, PUSH_SINK
from cluster.metrics.catalogue import SINKS
from cluster.metrics.series import Series
from cluster.users.names import INTERNAL_USER

if TYPE_CHECKING:
    from cluster.coordinator.shared import SharedState

PUSH_CLIENT_ID = f"{INTERNAL_USER}/{SESSION_PREFIX}{PUSH_SINK}"
SILENT_MS = 15_000
"""After this long without a report, the sinks count as down."""


def sink_signature(name: str, sink: Sink, config: Config) -> str:
    """Return a digest of the settings that decide what a sink's queue collects."""
    settings = name, sink.user, sink.policy, sink.subscription, config.output.path is not None
    return hashlib.sha256(repr(settings).encode()).hexdigest()[:32]


class SinksReport(msgspec.Struct):
    revision: str
    """Identifies the settings in use: "" for those of the configuration, otherwise those of a reload."""
    sinks: dict[str, dict[str, Any]]
    pid: int | None = None


class SinkReports:
    def __init__(self, shared: SharedState, config: Config) -> None:
        self._shared = shared
        rows = {
            name: {"state": "starting" if one.enabled else "disabled", "signature": sink_signature(name, one, config)}
            for name, one in config.sinks.items()
        }
        self._report = SinksReport("", rows)
        self._reported_ms = 0
        self._retries: set[str] = set()  # the sinks that an operator has asked to retry now
        self.phones_to_delete: list[str] = []  # the ids for the reply to the web server's next report
        self._push: tuple[Mapping[str, Any], int] | None = None
        """The web server's latest row, and when it arrived."""
        self.config: Callable[[], Config] = lambda: config
        """Returns the configuration in effect."""

    def record_push(self, row: Mapping[str, Any]) -> None:
        self._push = row, self._shared.now_ms

    def _push_rows(self) -> dict[str, dict[str, Any]]:
        """Return the row of Web Push. It is never `starting` or `down`, because a launcher would wait for it."""
        is_configured = self.config().web.push is not None
        if self._push is None and is_configured:
            self.record_push({})
        if self._push is None:
            return {}
        reported, reported_ms = self._push
        row = {"state": "connecting", **reported, "kind": "push", "client_id": PUSH_CLIENT_ID}
        if (silent_ms := self._shared.now_ms - reported_ms) > SILENT_MS:
            if not is_configured:
                self._push = None
                return {}
            row |= {"state": "failed", "stalled_s": silent_ms / 1000, "error": "the web server does not report"}
        return {PUSH_SINK: row | {"has_queue": True, "has_previous_filter": False}}

    def retry(self, name: str) -> None:
        """Ask a sink to try again now, in the reply to the next report."""
        self._retries |= self._report.sinks.keys() & {name}

    def answer(self, report: object = None) -> dict[str, Any]:
        """Store a report if one is given, and return the latest. Raises msgspec.ValidationError."""
        now_ms = self._shared.now_ms
        orders = {}
        if report is not None:
            orders["retry"], self._retries = sorted(self._retries), set()
            self._report, self._reported_ms = msgspec.convert(report, SinksReport), now_ms
            self._record_queues()
        self._reported_ms = self._reported_ms or now_ms  # before the first report, silence counts from the first call
        sinks = self._sink_rows(silent_ms=now_ms - self._reported_ms) | self._push_rows()
        return orders | {"revision": self._report.revision, "pid": self._report.pid, "sinks": sinks}

    def _sink_rows(self, silent_ms: int) -> dict[str, dict[str, Any]]:
        """Return the reported rows with what only the cluster knows: backlogs, silence and missing conditions."""
        sinks: dict[str, dict[str, Any]]
        sinks = {name: row | {"has_queue": self._has_queue(row)} for name, row in self._report.sinks.items()}
        for row, record, name in product(sinks.values(), self._shared.records.values(), BACKLOG_GAUGES):
            if value := record.counters.get(f"{name}:{row.get('client_id')}"):
                row[name] = value
        for row in sinks.values():
            if silent_ms > SILENT_MS and row["state"] != "disabled":
                row |= {"state": "down", "stalled_s": silent_ms / 1000, "error": "the sink process does not report"}
            missing = [repr(one) for one in row.get("conditions", ()) if one not in self._shared.stored.conditions]
            if missing and row["state"] != "disabled":
                row["warning"] = f"there is no condition {' or '.join(missing)}, which its filter names"
        return sinks

    def _has_queue(self, row: Mapping[str, Any]) -> bool:
        """Return whether a durable session collects what the sink's present settings ask for."""
        client_id = self._shared.stored.sink_queues.get(row.get("signature", ""), "")
        return bool(row.get("has_queue") or self._shared.sessions.stored_at(client_id))

    def _record_queues(self) -> None:
        stored = self._shared.stored
        queues = {
            row["signature"]: row["client_id"]
            for row in self._report.sinks.values()
            if "signature" in row and (row.get("has_queue") or row["signature"] in stored.sink_queues)
        }
        if queues != stored.sink_queues:
            stored.sink_queues = queues
            self._shared.persist()

    def series(self) -> Iterator[Series]:
        rows = {name: row for name, row in self.answer()["sinks"].items() if row["state"] != "disabled"}
        for metric in SINKS:
            for name, row in rows.items():
                values = row | {"up": int(row["state"] == "running")}
                for label, key in metric.values.items():
                    yield Series(metric, (name, label) if label else (name,), values.get(key, 0))
