"""Collects the facts for the health verdict (`cluster/health/`) from the slices, sinks, pipeline and uplink."""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from cluster.conditions.definition import UNRESTRICTED
from cluster.config import Config
from cluster.config.ports import ports_of_slot_zero
from cluster.coordinator.demand import Demand
from cluster.coordinator.evictions import Evictions
from cluster.coordinator.pipeline import PipelineReports
from cluster.coordinator.shared import SharedState
from cluster.coordinator.sinks import SILENT_MS, SinkReports
from cluster.coordinator.slowing import SlowingWatch
from cluster.coordinator.start_gate import StartGate
from cluster.coordinator.unread_queues import UnreadQueues
from cluster.coordinator.waits import WaitWatch
from cluster.health.verdict import (
    FILE_GAUGE,
    LOSSES,
    STALLED_GAUGE,
    Fault,
    Flow,
    broker_faults,
    certificate_faults,
    faults_of,
    pipeline_flows,
    sink_flow,
    start_faults,
)
from cluster.messages import CONNECTION_POINT, Peer


class HealthWatch:
    """Remembers when things happened, which the counters and states alone do not show."""

    def __init__(
        self,
        shared: SharedState,
        config: Config,
        sinks: SinkReports,
        pipeline: PipelineReports,
        gate: StartGate,
        unread: UnreadQueues,
        evictions: Evictions,
        demand: Demand,
    ) -> None:
        self._evictions = evictions
        self._unread = unread
        self.pipeline = pipeline
        self.waits = WaitWatch(shared, config.timing.role_heartbeat_ms)
        self.slowing = SlowingWatch(shared, self.waits, demand)
        self._shared = shared
        self._config = config
        self._sinks = sinks
        self._gate = gate
        self._lost_ms: dict[str, int] = {}
        """When each counter of LOSSES last rose."""
        self._dead_letters = 0
        """How many of the dead letters since this coordinator started have not been resent."""
        self._resent_ms: int | None = None
        """When all dead letters had last been resent. A sink's dead letters before that time are no loss."""
        self._uplink: list[Flow] = []
        self._uplink_heard_ms = 0
        self._idle_ms: dict[str, int] = {}
        """Since when each condition has not been running."""
        self.host_faults: Callable[[], list[Fault]] = list
        """Returns the faults that only the hosting process knows."""
        self.host_warnings: Callable[[], list[Fault]] = list
        self.host_gauges: Callable[[], dict[str, int]] = dict
        self.unusable_files: Callable[[], list[str]] = list
        """Returns the errors of the files that a replacement would need on the coordinator's machine."""

    def answer(self, uplink: object) -> dict[str, Any]:
        """Serve `Admin.receivers`. Raises msgspec.ValidationError."""
        if uplink is not None:
            self._uplink, self._uplink_heard_ms = msgspec.convert(uplink, list[Flow]), self._shared.now_ms
            self._gate.awaits_uplink = False
        return self._gate.state()

    def counted(self, former: Mapping[str, int], counters: Mapping[str, int]) -> None:
        """Compare two successive heartbeats of a slice."""
        if not former:
            return  # a new coordinator must not take old losses for new ones

        def rise(name: str) -> int:
            return max(counters.get(name, 0) - former.get(name, 0), 0)

        if self._dead_letters:
            self._dead_letters = max(self._dead_letters - rise("dead_letters_resent"), 0)
            if not self._dead_letters:
                self._resent_ms = self._shared.now_ms
                del self._lost_ms["dead_letters"]
        self._dead_letters += rise("dead_letters")
        self._lost_ms |= {name: self._shared.now_ms for name in LOSSES if rise(name)}

    def tick(self) -> None:
        self.waits.tick()
        self.slowing.tick()
        shared = self._shared
        idle = (name for name, one in shared.stored.conditions.items() if one.state not in ("running", "paused"))
        self._idle_ms = {name: self._idle_ms.get(name, shared.now_ms) for name in idle}

    def faults(self, status: Mapping[str, Any]) -> list[Fault]:
        """Return the verdict on the whole cluster, given the rest of its status document."""
        gate = self._gate.state()
        return [
            *broker_faults(status, {name: self._age_s(at_ms) for name, at_ms in self._lost_ms.items()}),
            *start_faults(gate["waiting"], gate["missed"], self._age_s(self._gate.opened_ms)),
            *self._closed_ports(),
            *certificate_faults(status),
            *self._evictions.exclusions(are_faults=True),
            *self._delays(),
            *faults_of(self._flows()),
            *self._unread.faults(),
            *self.paused_conditions(of_tenants=False),
            *self.host_faults(),
        ]

    def _delays(self) -> list[Fault]:
        """Return why messages are late. A broken path explains that better than the load, which it only resembles."""
        late = [*self.waits.faults, *self.slowing.findings(are_faults=True)]
        return self._evictions.blockages(are_lasting=True) or (late and self._evictions.blockages()) or late

    def flow_warnings(self) -> list[Fault]:
        """Warn of machines on probation, and of slowed publishers."""
        return self._evictions.exclusions(are_faults=False) + self.slowing.findings(are_faults=False)

    def paused_conditions(self, *, of_tenants: bool) -> list[Fault]:
        """Describe the paused conditions of restricted users, which are only warnings, or those of the others."""
        advice = "restore the user's permission, define the condition again as another user, or remove it"
        return [
            Fault("condition", name, "problem", f"condition {name} is paused: {one.reason}", advice)
            for name, one in sorted(self._shared.stored.conditions.items())
            if one.state == "paused" and of_tenants == (one.receives != UNRESTRICTED)
        ]

    def count_unusable_files(self) -> int:
        keys = {key for one in self._shared.records.values() for key in one.counters if key.startswith(FILE_GAUGE)}
        return len(keys.union(FILE_GAUGE + error for error in self.unusable_files()))

    def _closed_ports(self) -> Iterator[Fault]:
        """Yield a fault if the cluster has neither shared ports nor slot 0, as after sharing is turned off."""
        shared = self._shared
        slot = 0 if shared.view is None else min(shared.view.connection_points)
        join = shared.records[Peer(CONNECTION_POINT, slot)].join if slot else None
        if join is None or join.shared_client_address:
            return
        if ports := ports_of_slot_zero(self._config, join.client_addresses, slot):
            text = f"no connection point serves port {' or '.join(map(str, ports))}"
            advice = f"run `kittiwake replace connection_point {slot}`; the replacement takes the configured ports"
            yield Fault("broker", "ports", "problem", text, advice)

    def _age_s(self, at_ms: int) -> float:
        return (self._shared.now_ms - at_ms) / 1000

    def _flows(self) -> Iterator[Flow]:
        shared = self._shared
        resent_s = math.inf if self._resent_ms is None else self._age_s(self._resent_ms)
        for name, row in self._sinks.answer()["sinks"].items():
            is_recovered = not (row.get("dropped") or row.get("gaps")) and row.get("last_loss_s", 0) >= resent_s
            yield sink_flow(name, row | {"last_loss_s": None} if is_recovered else row)
        records = shared.records.values()
        for name, condition in sorted(shared.stored.conditions.items()):
            if condition.kind == "shared":
                continue  # it is part of a subscription, whose client gets the error
            if name in self._idle_ms:
                error = f"it is {condition.state}" + (f" ({condition.reason})" if condition.reason else "")
                yield Flow("condition", name, self._age_s(self._idle_ms[name]), error=error)
            elif stalled_ms := max((record.counters.get(STALLED_GAUGE + name, 0) for record in records), default=0):
                yield Flow("condition", name, stalled_ms / 1000, error="its results are not accepted")
        if (report := self.pipeline.latest()) is not None:
            yield from pipeline_flows(report)
        if self._uplink and shared.now_ms - self._uplink_heard_ms > SILENT_MS:
            silent_s = self._age_s(self._uplink_heard_ms)
            yield Flow("uplink", self._uplink[0].name, silent_s, error="its process does not report")
        else:
            yield from self._uplink
