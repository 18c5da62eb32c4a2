"""Restores the number of matcher replicas after a failover has removed a dead matcher from the cluster.

A repair is an ordinary scaling operation: a new matcher is filled from a surviving copy while traffic flows. An aborted
repair is retried with exponential backoff.
"""

import contextlib

from cluster.coordinator.operations import Operations
from cluster.coordinator.records import State
from cluster.coordinator.recovery import RETRY_MS, RETRY_MS_MAX
from cluster.coordinator.scaling import ScaleRequests
from cluster.coordinator.shared import SharedState
from cluster.coordinator.target import COPIES, TargetError


class Repairs:
    """Starts scaling operations until the numbers of partitions and copies are as before the failover."""

    def __init__(self, shared: SharedState, operations: Operations, scaling: ScaleRequests) -> None:
        self._shared = shared
        self._operations = operations
        self._scaling = scaling
        self._pause_ms = RETRY_MS
        self._next_try_ms = 0

    def advance(self) -> None:
        """Start a repair if one is needed, its backoff has elapsed, and nothing else is changing."""
        shared = self._shared
        if shared.stored.repair is None or shared.state is not State.SERVING or self._operations.changes_slices:
            return
        partitions, copies = shared.stored.repair
        view = shared.current_view
        if [len(matchers) for matchers in view.serving_matchers] == [partitions] * copies:
            shared.stored.repair = None
            shared.persist()
            self._pause_ms, self._next_try_ms = RETRY_MS, 0
        elif shared.now_ms >= self._next_try_ms:
            self._next_try_ms = shared.now_ms + self._pause_ms
            self._pause_ms = min(2 * self._pause_ms, RETRY_MS_MAX)
            # `scale` refuses while a slice is unreachable. The status shows that, and the repair is retried.
            with contextlib.suppress(TargetError):
                self._scaling.scale({"matchers": partitions, COPIES: copies})
