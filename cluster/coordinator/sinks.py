"""Keeps the latest reports of the sink process and of Web Push, for the status document and the metrics.

A report has one *row* of status fields per sink. The sink process polls, so requests to it travel in the replies.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from typing import TYPE_CHECKING, Any

import msgspec

from cluster.config import Config
from cluster.config.sinks import SESSION_PREFIX, Sink
from cluster.coordinator.sink_rows import merged_row
from cluster.health.verdict import BACKLOG_GAUGES, PUSH_SINK
from cluster.messages.groups import StoredPartition
from cluster.metrics.catalogue import SINKS
from cluster.metrics.series import Series
from cluster.users.names import INTERNAL_USER
from cluster.wire.sink_queues import queues_of

if TYPE_CHECKING:
    from cluster.coordinator.shared import SharedState

PUSH_CLIENT_ID = f"{INTERNAL_USER}/{SESSION_PREFIX}{PUSH_SINK}"
SILENT_MS = 15_000
"""After this long without a report, the sinks count as down."""


def sink_signature(name: str, sink: Sink, config: Config) -> str:
    """Return a digest of the settings that decide what a sink's queue collects."""
    settings = name, sink.user, sink.policy, sink.subscription, config.output.path is not None
    return hashlib.sha256(repr(settings).encode()).hexdigest()[:32]


def _down(silent_ms: int) -> dict[str, Any]:
    return {"state": "down", "stalled_s": silent_ms / 1000, "error": "the sink process does not report"}


class SinksReport(msgspec.Struct):
    revision: str
    """Identifies the settings in use: "" for those of the configuration, otherwise those of a reload."""
    sinks: dict[str, dict[str, Any]]
    pid: int | None = None
    child: str = ""
    """In the report of a further process of one sink, the client id of its queue."""


class SinkReports:
    def __init__(self, shared: SharedState, config: Config) -> None:
        self._shared = shared
        rows = {
            name: {"state": "starting" if one.enabled else "disabled", "signature": sink_signature(name, one, config)}
            for name, one in config.sinks.items()
        }
        self._report = SinksReport("", rows)
        self._reported_ms = shared.now_ms
        self.phones_to_delete: list[str] = []  # the ids for the reply to the web server's next report
        self._children: dict[str, tuple[dict[str, Any], int]] = {}  # each one's latest row, and when it arrived
        self._retries: set[tuple[str, str]] = set()  # the (child, sink) that an operator has asked to retry now
        self.stored: Callable[[], Mapping[str, StoredPartition]] = dict
        """Returns what the connection points have reported about the queues."""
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
        if name in self._report.sinks:
            self._retries |= {(child, name) for child in ("", *self._report.sinks[name].get("children", ()))}

    def answer(self, report: object = None) -> dict[str, Any]:
        """Store a report if one is given, and return the latest. Raises msgspec.ValidationError."""
        now_ms = self._shared.now_ms
        orders = {} if report is None else self._record(msgspec.convert(report, SinksReport))
        sinks = self._sink_rows(silent_ms=now_ms - self._reported_ms) | self._push_rows()
        return orders | {"revision": self._report.revision, "pid": self._report.pid, "sinks": sinks}

    def _record(self, report: SinksReport) -> dict[str, Any]:
        """Store a report, and return what its sender must know."""
        shared, stored = self._shared, self.stored()
        if not report.child:
            known = self._children if (report.revision, report.pid) == (self._report.revision, self._report.pid) else {}
            starting = {"state": "starting", "has_queue": False}, shared.now_ms
            children = [one for row in report.sinks.values() for one in row.get("children", ())]
            self._children = {one: known.get(one, starting) for one in children}
            self._report, self._reported_ms = report, shared.now_ms
        elif report.child in self._children and report.revision == self._report.revision:
            for row in report.sinks.values():  # there is one
                self._children[report.child] = row, shared.now_ms
        self._record_queues()
        retries = {one for one in self._retries if one[0] == report.child}
        self._retries -= retries
        drained = {one: one in stored and stored[one].is_drained for one in shared.sessions.sink_ids}
        knows_all = shared.view is not None and shared.sessions.knows_all(shared.view.connection_points)
        return {"retry": sorted(name for _, name in retries), "drained": drained if knows_all else None}

    def _with_children(self, row: dict[str, Any]) -> dict[str, Any]:
        rows = [{key: value for key, value in row.items() if key != "children"}]
        for child, reported_ms in map(self._children.__getitem__, row.get("children", ())):
            silent_ms = self._shared.now_ms - reported_ms
            rows.append(child | _down(silent_ms) if silent_ms > SILENT_MS else child)
        return merged_row(rows) if rows[1:] else rows[0]

    def _queues(self, sink_id: str) -> list[str]:
        return [sink_id + one.suffix for one in queues_of(sink_id, self._shared.sessions.sink_ids)] if sink_id else []

    def _sink_rows(self, silent_ms: int) -> dict[str, dict[str, Any]]:
        """Return the reported rows with what only the cluster knows: backlogs, silence and missing conditions."""
        sinks = {name: self._with_children(row) for name, row in self._report.sinks.items()}
        for row in sinks.values():
            row |= {"has_queue": self._has_queue(row), "queues": self._queues(row.get("client_id", ""))}
            for queue, record, name in product(row["queues"], self._shared.records.values(), BACKLOG_GAUGES):
                if value := record.counters.get(f"{name}:{queue}"):
                    row[name] = value
            if silent_ms > SILENT_MS and row["state"] != "disabled":
                row |= _down(silent_ms)
            missing = [repr(one) for one in row.get("conditions", ()) if one not in self._shared.stored.conditions]
            if missing and row["state"] != "disabled":
                row["warning"] = f"there is no condition {' or '.join(missing)}, which its filter names"
        return sinks

    def _has_queue(self, row: Mapping[str, Any]) -> bool:
        """Return whether a durable session collects what the sink's present settings ask for."""
        client_id = self._shared.stored.sink_queues.get(row.get("signature", ""), "")
        sizes = Counter((one.generation, one.processes) for one in queues_of(client_id, self._shared.sessions.sink_ids))
        return bool(row.get("has_queue")) or any(count == processes for (_, processes), count in sizes.items())

    def _record_queues(self) -> None:
        stored = self._shared.stored
        queues = {
            row["signature"]: row["client_id"]
            for row in map(self._with_children, self._report.sinks.values())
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
