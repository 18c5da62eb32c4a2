"""Chooses the process in which a slice starts, by `processes.placement`. Slices with one process name run together.

A *slice* (a `Peer`) is one member of a layer, such as matcher 0, and an *incarnation* is one start of it. A *worker* is
a process with one slice of each layer.

* With `separate`, each slice has its own process, and with `shared` all are in one.
* With `auto`, a cluster with one slice per layer starts in one process. A slice that is added later gets its own,
  unless a merge (`splitting.py`) brings it to the connection point. A connection point's process therefore always has a
  name, even while nothing else runs in it.
* With `auto` and `separate`, the new slices of a worker start in the process of its connection point.
* The slices of a lost process start again together, in a process with a new name.
"""

from cluster.config import Config
from cluster.coordinator.operations import MERGE, Operations
from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.coordinator.stored_state import BY_LOAD, BY_REQUEST
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, Peer, Spawn

_OWN_PROCESS = ""  # the process name of a slice that runs alone


class Sharing:
    """Decides `Spawn.process`, the name of a slice's process. `placement` is the effective `processes.placement`."""

    def __init__(self, shared: SharedState, config: Config, operations: Operations, *, can_share: bool) -> None:
        self._shared = shared
        self._operations = operations
        self.placement = config.processes.placement if can_share and config.starts_shared else "separate"

    def regroup(self) -> None:
        """Discard the placement of a stopped cluster, unless it has several workers that the settings allow."""
        shared = self._shared
        connection_points = {*shared.current_view.connection_points, *shared.stored.target.slots[CONNECTION_POINT]}
        allowed_causes = {"auto": (BY_LOAD, BY_REQUEST), "separate": (BY_REQUEST,)}.get(self.placement, ())
        if len(connection_points) > 1 and shared.stored.workers_by in allowed_causes:
            return
        shared.stored.workers_by = ""  # the cluster no longer scales by workers
        starts_together = len(shared.current_view.members) == len(DATA_LAYERS) and self.placement != "separate"
        for record in shared.records.values():
            record.process = "stopped" if starts_together else _OWN_PROCESS  # `process_for` sees one lost process

    def process_for(self, peer: Peer, incarnation: int) -> str:
        """Return the process for a slice's next incarnation. `records` still describes the previous incarnation."""
        records, new_process = self._shared.records, f"shared-{incarnation}"
        running = [record.process for record in records.values() if record.process and record.is_running]
        is_first_start = self._shared.state is State.GATHERING
        if self.placement == "shared" or (self.placement == "auto" and is_first_start):
            return running[0] if running else new_process
        if peer not in records:  # a slice that is being added
            if worker := next((one for one in self._shared.stored.workers if peer in one), None):
                return self._join_worker(worker) or new_process
            if (operation := self._operations.present) is not None and operation.placement == MERGE:
                return records[Peer(CONNECTION_POINT, slot=operation.wanted[CONNECTION_POINT][0])].process
        elif (former := records[peer].process) != _OWN_PROCESS:  # a restarted slice stays with its neighbours
            if former in running:
                return former
            self._rename_process(former, new_process)
            return new_process
        return new_process if peer.layer == CONNECTION_POINT and self.placement == "auto" else _OWN_PROCESS

    def _rename_process(self, lost: str, replacement: str) -> None:
        """Make all slices of a lost process restart in its replacement, even those whose start is retried later."""
        for record in self._shared.records.values():
            if record.process == lost:
                record.process = replacement

    def _join_worker(self, worker: tuple[Peer, ...]) -> str | None:
        """Return the process of a worker's first existing slice, naming it if necessary. None for a new worker."""
        for peer in worker:
            if (record := self._shared.records.get(peer)) is not None:
                record.process = record.process or Spawn.own_process(record.incarnation)
                return record.process
        return None
