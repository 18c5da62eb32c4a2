"""The cluster's status as a JSON document, for `kittiwake status` and scripts."""

from collections.abc import Mapping

import msgspec

from cluster.coordinator.demand import Demand
from cluster.coordinator.operations import Operations
from cluster.coordinator.placement import Placement, in_flow_order
from cluster.coordinator.records import SliceRecord, State
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.recovery import Recovery
from cluster.coordinator.shared import SharedState
from cluster.messages import MATCHER, Peer, Report
from cluster.messages.documents import ClusterStatus, MachineStatus, MemberStatus, RecoveryStatus
from cluster.metrics.aggregates import of_cluster, of_slices, totals


def _with_memory_share(report: Report, slices: int) -> Report:
    """Divide the memory of a shared process equally among its slices, so that sums count it once."""
    if slices == 1:
        return report
    share = report.counters.get("resident_bytes", 0) // slices
    return msgspec.structs.replace(report, counters=report.counters | {"resident_bytes": share})


class StatusDocument:
    """Builds the status document from the coordinator's state."""

    def __init__(
        self,
        shared: SharedState,
        name: str,
        operations: Operations,
        recoveries: Recoveries,
        placement: Placement,
        demand: Demand,
    ) -> None:
        self._demand = demand
        self._shared = shared
        self._name = name
        self._operations = operations
        self._recoveries = recoveries
        self._placement = placement

    def document(self, process: Mapping[str, object] | None, metrics_address: str) -> ClusterStatus:
        """Return the cluster status, with one row per process. The arguments describe the coordinator's own process."""
        shared = self._shared
        pairs = {
            peer: (record.measured_before, _with_memory_share(record.measured, len(shared.in_process_of(peer))))
            for peer, record in sorted(shared.records.items())
            if record.measured is not None
        }
        measures = of_slices(pairs)
        members, workers = [], shared.workers()
        worker_numbers = {peer: worker[0].slot for worker in workers for peer in worker}
        for peer in in_flow_order(shared.records):
            row = self._row(peer, shared.records[peer])
            if peer in measures and shared.records[peer].has_joined:
                load = self._demand.of_slice.get(peer)
                row["measures"] = measures[peer] | {"load_share": None if load is None else round(load, 4)}
                row["totals"] = totals(peer.layer, pairs[peer][1])
            if peer in worker_numbers:
                row["worker"] = worker_numbers[peer]
            members.append(row)
        view, recovery, operation = shared.view, shared.recovery, self._operations.present
        document: ClusterStatus = {
            "name": self._name,
            "id": shared.stored.cluster,
            "state": shared.state.value if recovery is None else "recovering",
            "epoch": None if view is None else view.epoch,
            "matcher_grid": None if view is None else {"partitions": len(view.partitions), "copies": len(view.serving)},
            "workers": len(workers),
            "lost": sum(row["state"] == "lost" for row in members),
            "sessions": len(shared.sessions),
            "durable_sessions": shared.sessions.durable_count,
            "recovery": None if recovery is None else self._recovery(recovery),
            "recovered": self._recoveries.recovered,
            "recoveries": self._recoveries.recoveries,
            "operation": None if operation is None else msgspec.to_builtins(self._operations.with_duration(operation)),
            "metrics_address": metrics_address or None,
            "measures": of_cluster(pairs, () if view is None else view.partitions),
            "load": self._demand.document(),
            "members": members,
            "machines": self._machines(),
        }
        if process is not None:
            document["coordinator"] = dict(process)
        return document

    def _machines(self) -> list[MachineStatus]:
        shared, machines = self._shared, self._shared.machines
        wanted = self._placement.spares_wanted()
        peers = in_flow_order(shared.records)
        rows: list[MachineStatus] = []
        for machine in sorted(machines.known.values(), key=lambda one: (one.address, one.id)):
            unreachable = machines.unreachable(machine.id)
            state = "draining" if machines.is_draining(machine) else "excluded" if unreachable else "up"
            rows.append(
                {
                    "address": machine.address,
                    "node": machine.id,
                    "state": state if machines.answers(machine) else "silent",
                    "cpus": machine.node.cpus,
                    "coordinator": machine.node.is_local,
                    "heard_ms_ago": shared.now_ms - machine.heard_ms,
                    "slices": [str(peer) for peer in peers if shared.records[peer].node == machine.id],
                    "spares": machine.spares,
                    "spares_wanted": wanted.get(machine.id, 0),
                }
            )
            if unreachable:
                rows[-1]["unreachable"] = list(map(machines.address_of, unreachable))
        return rows

    def _row(self, peer: Peer, record: SliceRecord) -> MemberStatus:
        row: MemberStatus = {"layer": peer.layer, "slot": peer.slot, "state": self._state(peer, record)}
        if peer.layer == MATCHER and self._shared.view is not None:
            row["partition"] = self._shared.view.partition_of(peer.slot)
        machine = self._shared.machines.known.get(record.node)
        if record.join is not None:
            row |= {
                "host": record.join.host if machine is None else machine.address,
                "pid": record.join.pid,
                "shared_process": record.process if len(self._shared.in_process_of(peer)) > 1 else None,
                "incarnation": record.join.incarnation,
                "address": f"{record.join.host}:{record.join.port}",
                "client_address": record.join.client_address or None,
                "mqtt_address": record.join.mqtt_address or None,
                "metrics_address": record.join.metrics_address or None,
                "heard_ms_ago": self._shared.now_ms - record.heard_ms,
                "counters": record.counters,
            }
            if record.join.shared_client_address:
                row["shared_client_address"] = record.join.shared_client_address
                row["shared_mqtt_address"] = record.join.shared_mqtt_address or None
        elif record.counters:  # it is waiting for the store
            row["counters"] = record.counters
        return row

    def _state(self, peer: Peer, record: SliceRecord) -> str:
        shared = self._shared
        if not record.has_joined:
            return "starting"
        if shared.lost(record):
            return "lost"
        if not record.installed:
            return "joining"
        if shared.view is not None and shared.view.member(peer) is None and shared.state is State.SERVING:
            return "leaving" if peer in shared.leaving else "joining"
        if peer.layer == MATCHER and shared.view is not None and shared.view.is_filling(peer.slot):
            return "filling"
        return "moving clients" if record.moving else "serving"

    def _recovery(self, recovery: Recovery) -> RecoveryStatus:
        return {
            "phase": recovery.phase.value,
            "replaced": [str(peer) for peer in sorted(recovery.replaced)],
            "waiting": [str(peer) for peer in sorted(recovery.waiting)],
            "troubles": {str(peer): reason for peer, reason in sorted(recovery.troubles.items())},
            "for_ms": self._shared.now_ms - recovery.started_ms,
            "stalled_ms": recovery.stalled_ms,
        }
