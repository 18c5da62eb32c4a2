"""Starts the new broker processes when the cluster scales out.

The existing processes learn of a new one only after it has joined and loaded.
"""

from collections.abc import Sequence, Set

from cluster.coordinator.roster import Roster
from cluster.coordinator.shared import SharedState
from cluster.messages import Peer, Send


class Newcomers:
    """Starts new broker processes (slices), and tracks when they are ready to become cluster members."""

    def __init__(self, shared: SharedState, roster: Roster) -> None:
        self._shared = shared
        self._roster = roster
        self.deadline_ms: int | None = None

    def ensure_started(self, newcomers: Sequence[Peer]) -> bool:
        """Start the new processes if necessary, and return whether all have installed the view."""
        shared = self._shared
        if not shared.leaving.isdisjoint(newcomers):
            return False  # the slot's previous process has not stopped yet
        unknown = [peer for peer in newcomers if peer not in shared.records]
        if unknown:
            self.deadline_ms = shared.now_ms + shared.settings.start_timeout_ms
            self._roster.spawn(unknown)
        for peer in newcomers:
            record = shared.records[peer]
            if record.has_joined and not record.view_sent:
                record.view_sent = True
                shared.out.append(Send(peer, shared.current_view.install()))
        return all(shared.records[peer].installed for peer in newcomers)

    def extend_deadline(self) -> None:
        """Restart the timeout for the new processes that are still starting."""
        if self.deadline_ms is not None:
            self.deadline_ms = self._shared.now_ms + self._shared.settings.start_timeout_ms

    def dismiss_unwanted(self, wanted: Set[Peer], present: Set[Peer]) -> None:
        """Stop processes that were started for an earlier scaling request and are no longer needed."""
        for peer in sorted(self._shared.records.keys() - wanted - present - self._shared.leaving):
            self._roster.dismiss(peer)

    def pop_overdue(self) -> list[Peer]:
        """Return the new processes that did not start in time. They are reported only once."""
        if self.deadline_ms is None or self._shared.now_ms <= self.deadline_ms:
            return []
        self.deadline_ms = None
        return sorted(peer for peer, record in self._shared.records.items() if not record.installed)
