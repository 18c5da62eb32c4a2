"""Moves slices to a machine that has been added or has come back, so that the next loss of a machine is survived too.

A move is an ordinary `replace` operation of one slice. It runs only in a cluster with a store, where all machines serve
the same clients and data.
"""

import contextlib

from cluster.coordinator.operations import Operations
from cluster.coordinator.placement import Placement
from cluster.coordinator.scaling import ScaleRequests
from cluster.coordinator.shared import SharedState
from cluster.coordinator.subscribers import subscriber_obstacle
from cluster.coordinator.target import TargetError
from cluster.messages import Log, Peer

CALM_MS = 5_000
"""How long the set of machines must be stable, and the cluster free of other changes, before a slice is moved."""
BETWEEN_MS = 1_000
"""The pause between two moves."""
RETRY_MS = 60_000
"""The pause after a move that was aborted."""


class Balancing:
    """Replaces one misplaced slice at a time while the cluster is calm."""

    def __init__(
        self, shared: SharedState, placement: Placement, operations: Operations, scaling: ScaleRequests
    ) -> None:
        self._shared = shared
        self._placement = placement
        self._operations = operations
        self._scaling = scaling
        self._usable: list[str] = []
        self._due_ms = 0
        self._logged: set[str] = set()
        self._move: int | None = None  # the number of the operation that is moving a slice

    def tick(self) -> None:
        shared = self._shared
        if self._move is not None:
            operation = self._operations.find(self._move)
            if operation is not None and (operation.state == "running" or shared.stored.leaving):
                return
            self._move = None
            is_aborted = operation is not None and operation.state == "aborted"
            self._due_ms = shared.now_ms + (RETRY_MS if is_aborted else BETWEEN_MS)
        usable = [machine.id for machine in shared.machines.usable()]
        if usable != self._usable:
            self._usable, self._due_ms = usable, shared.now_ms + CALM_MS
        elif not self._is_calm():
            self._due_ms = max(self._due_ms, shared.now_ms + CALM_MS)
        elif shared.now_ms >= self._due_ms:
            self._due_ms = shared.now_ms + BETWEEN_MS
            if (peer := self._next_to_move()) is not None:
                with contextlib.suppress(TargetError):  # a slice is unreachable, or its rule state would not fit
                    self._move = self._scaling.relocate(peer, "another machine spreads the cluster better")

    def _next_to_move(self) -> Peer | None:
        """Return the next misplaced slice whose move makes no subscriber miss messages, and log the others once."""
        shared, pinned = self._shared, set(self._scaling.pinned())
        while (peer := self._placement.misplaced(pinned)) is not None and shared.spares_subscribers:
            replaced = next((worker for worker in shared.kept_workers() if peer in worker), (peer,))
            if not (obstacle := subscriber_obstacle(shared, replaced)):
                break
            pinned.update(replaced)
            if obstacle not in self._logged:
                self._logged.add(obstacle)
                shared.out.append(Log(f"{peer} does not move to another machine: {obstacle}"))
        return peer

    def _is_calm(self) -> bool:
        """Return whether nothing else is changing, and no slice is on a machine that is quiet or being drained."""
        shared = self._shared
        if not self._operations.is_settled:  # the barriers of moving clients must not keep a new machine waiting
            return False
        return all(record.node in self._usable for record in shared.records.values() if record.node)
