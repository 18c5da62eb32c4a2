"""Makes the publishers of a starting cluster wait until its sinks, conditions and uplink can receive.

The receivers are clients themselves, so the ports must be open for them. Publishers wait for credit instead: the
connection points grant a publish window of zero, which holds MQTT, the SDK and HTTP alike, and refuses nothing.

A receiver is ready once it has a durable subscription, whether or not its destination is up. After a restart, the
restored queue of an unchanged sink counts, so publishers do not wait for the sink process to load.

One broken sink must not stop a site. The gate therefore opens without a sink that keeps failing, and after HOLD_MS
without any receiver that is still missing. The health verdict reports both.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from cluster.conditions.parts import part_ids
from cluster.config import Config
from cluster.coordinator.records import State
from cluster.coordinator.sinks import SinkReports
from cluster.messages import AdmitPublishers, Send

if TYPE_CHECKING:
    from cluster.coordinator.shared import SharedState

SINKS, UPLINK = "sinks", "uplink"
"""The receivers that run outside the cluster's own processes."""
HOLD_MS = 300_000
"""Long enough for the slowest board to load its sinks, so that only a broken receiver is given up."""
FAILURES_MAX = 3
"""The failed attempts after which publishers no longer wait for a sink."""


class StartGate:
    """Decides when publishers are admitted (`SharedState.holds_publishers`). An open gate never closes.

    Args:
        awaited: Which of SINKS and UPLINK the launcher runs, or None to continue a predecessor's start, if any.
    """

    def __init__(
        self, shared: SharedState, config: Config, sinks: SinkReports, awaited: Collection[str] | None
    ) -> None:
        self._shared = shared
        self._sinks = sinks
        stored = shared.stored
        if awaited is not None:
            receivers = [one for one in awaited if one != SINKS or config.sinks]
            stored.awaited = receivers if receivers or config.conditions or stored.conditions else None
        self._awaits_sinks = SINKS in (stored.awaited or ())
        self.awaits_uplink = UPLINK in (stored.awaited or ())
        self._until_ms: int | None = None  # the end of the hold, once the receivers can connect
        self.missed: list[str] = []
        """The receivers that were not ready when the gate opened."""
        self.opened_ms = 0

    def state(self) -> dict[str, Any]:
        """Return the receivers for which publishers wait, and those that were not ready when the gate opened."""
        holds = self._shared.holds_publishers
        return {"holds": holds, "waiting": list(self._missing()) if holds else [], "missed": self.missed}

    def advance(self) -> None:
        """Admit the publishers if it is time."""
        shared = self._shared
        if shared.state is not State.SERVING or shared.recovery is not None or shared.stored.users is None:
            return  # the receivers cannot connect yet
        self._until_ms = self._until_ms or shared.now_ms + HOLD_MS
        missing = self._missing()
        if any(missing.values()) and shared.now_ms < self._until_ms:
            return
        shared.stored.awaited, self.missed, self.opened_ms = None, list(missing), shared.now_ms
        shared.persist()
        shared.out += [Send(peer, AdmitPublishers()) for peer in shared.serving_connection_points()]

    def _missing(self) -> dict[str, bool]:
        """Return the receivers that are not ready, each with whether it is still worth waiting for."""
        shared = self._shared
        missing = {"the uplink": True} if self.awaits_uplink else {}
        versions = [record.conditions_version for record in shared.records.values() if record.accepts_clients]
        are_edits_applied = min(versions, default=0) >= shared.stored.conditions_version
        for name, condition in shared.stored.conditions.items():
            is_ready = condition.state == "running" and all(map(shared.sessions.stored_at, part_ids(condition)))
            was_edited = bool(condition.first_receives)  # only an edit without a restart sets this field
            is_ready &= are_edits_applied or not was_edited
            if not is_ready and not condition.is_stopped and condition.kind != "shared":
                missing[f"condition {name}"] = True
        for name, row in self._sinks.answer()["sinks"].items() if self._awaits_sinks else ():
            if row["state"] != "disabled" and not row["has_queue"]:
                missing[f"sink {name}"] = row["state"] != "paused" and row.get("failures", 0) < FAILURES_MAX
        return missing
