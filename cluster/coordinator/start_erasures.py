"""Carries out the requests to erase devices that a cluster finds at its start, mostly from while it was stopped.

A restored rule must not emit an erased device's values, for example for an overdue period. So `Serve` includes the
requests, and a connection point deletes the devices from its rules before any timer fires or any client connects.
Nothing waits for the rest, which is an ordinary erasure (`retirements.py`) that also finds the retained messages.

The requests that a command delivers are recorded as done here too. The command may stop before it has removed them from
the cluster's copy, and the next start must not delete the devices' later state.
"""

from collections.abc import Mapping
from functools import partial

from cluster.coordinator.retirements import Retirements
from cluster.coordinator.shared import SharedState
from cluster.coordinator.stored_state import StoredState
from cluster.messages.erasures import ErasureRequest


def load_erasures(stored: StoredState, requests: Mapping[str, ErasureRequest]) -> None:
    """Record a starting cluster's requests, by name. Those that were carried out before are not repeated."""
    stored.erased = [name for name in stored.erased if name in requests]
    stored.erasing = {name: one for name, one in requests.items() if name not in stored.erased}


class StartErasures:
    """Moves one request at a time from `StoredState.erasing` to `StoredState.erased`."""

    def __init__(self, shared: SharedState, retirements: Retirements) -> None:
        self._shared = shared
        self._retirements = retirements
        self._is_busy = False

    def includes(self, name: str) -> bool:
        return name in self._shared.stored.erasing or self.is_done(name)

    def is_done(self, name: str) -> bool:
        return name in self._shared.stored.erased

    def advance(self) -> None:
        """Begin the next request, unless one is in progress."""
        if self._shared.stored.erasing and not self._is_busy:
            name, request = next(iter(self._shared.stored.erasing.items()))
            self._retirements.start_erasure(request, self._shared.now_ms, partial(self._finish, name))
            self._is_busy = True

    def record_done(self, name: str, _rules: int) -> None:
        self._shared.stored.erased.append(name)
        self._shared.persist()

    def _finish(self, name: str, rules: int) -> None:
        del self._shared.stored.erasing[name]
        self.record_done(name, rules)
        self._is_busy = False
