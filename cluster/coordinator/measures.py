"""The coordinator's metrics, and the cluster snapshot for the autoscaler."""

from cluster.coordinator.demand import Demand
from cluster.coordinator.operations import Operations
from cluster.coordinator.shared import SharedState
from cluster.health.verdict import SOCKET_WAIT_GAUGE
from cluster.messages import DATA_LAYERS, Peer
from cluster.metrics.observed import Observed, Slice


class ClusterMeasures:
    """Derives metrics from the coordinator's state without modifying it."""

    def __init__(self, shared: SharedState, operations: Operations, demand: Demand) -> None:
        self._demand = demand
        self._shared = shared
        self._operations = operations

    def observed(self) -> Observed:
        """Return a snapshot of the cluster for the autoscaler."""
        shared = self._shared
        last_done = next((one for one in reversed(self._operations.history) if one.state == "done"), None)
        view = shared.view
        slices = {}
        if view is not None:
            for member in sorted(view.members, key=lambda member: member.peer):
                record = shared.records.get(member.peer)
                incarnation, measured = (0, None) if record is None else (record.incarnation, record.measured)
                sharing = 1 if record is None else len(shared.in_process_of(member.peer))
                process = record.process if record else ""
                wait_us = 0 if record is None else record.counters.get(SOCKET_WAIT_GAUGE, 0)
                load = self._demand.of_process.get(member.peer)
                slices[member.peer] = Slice(incarnation, measured, member.host, sharing, process, wait_us, load)
        return Observed(
            shared.now_ms,
            0 if view is None else view.epoch,
            {layer: 0 if view is None else len(view.peers(layer)) for layer in DATA_LAYERS},
            self._operations.changes_slices,
            slices,
            None if last_done is None else (last_done.number, last_done.duration_ms),
            () if view is None else view.partitions,
            saturation=self._demand.saturation,
            workers=tuple(shared.workers()),
        )

    @property
    def changing(self) -> bool:
        """Whether a scaling operation, a membership change or a crash recovery is in progress."""
        shared = self._shared
        return self._operations.running or shared.is_changing_view

    def gauges(self) -> dict[str, int]:
        """Return the coordinator's counters and gauges. Per-layer keys end with the layer's name."""
        shared = self._shared
        observed = self.observed()
        lost = [peer for peer, record in shared.records.items() if shared.lost(record) or record.dead]
        dead = set() if shared.recovery is None else set(shared.recovery.replaced)
        gauges = dict(shared.ledger.counters) | {
            "view_epoch": observed.epoch,
            "matcher_partitions": len(observed.partitions),
            "matcher_copies": 0 if shared.view is None else len(shared.view.serving),
            "workers": len(observed.workers),
            "transition_running": int(self.changing),
            "coordinator_sessions": len(shared.sessions),
            "conditions": len(shared.stored.conditions),
            "conditions_stopped": sum(one.is_stopped for one in shared.stored.conditions.values()),
            "users_failed": int(bool(shared.users_failed)),
        }
        for record in shared.records.values():
            if not record.has_joined:  # a process that waits for the store while starting exports no metrics yet
                gauges |= record.counters
        sharing = [peer for peer, one in observed.slices.items() if one.in_process > 1]
        names = {shared.records[peer].process for peer in sharing}
        gauges["slice_processes"] = len(observed.slices) - len(sharing) + len(names)
        for layer in DATA_LAYERS:
            gauges[f"slices_shared_{layer}"] = sum(peer.layer == layer for peer in sharing)
            gauges[f"slices_{layer}"] = observed.sizes[layer]
            gauges[f"slices_wanted_{layer}"] = len(shared.stored.wanted.get(layer, ()))
            gauges[f"slices_lost_{layer}"] = len([peer for peer in {*lost, *dead} if peer.layer == layer])
        return gauges

    def endpoints(self) -> dict[Peer, str]:
        """Return the metrics address of each live broker process that serves metrics."""
        joins = {peer: record.join for peer, record in sorted(self._shared.records.items()) if not record.dead}
        return {peer: join.metrics_address for peer, join in joins.items() if join is not None and join.metrics_address}
