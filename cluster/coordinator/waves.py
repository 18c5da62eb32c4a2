"""Divides the move of many subscriptions into several view changes, called waves.

A wave holds no publication back, so its size does not affect the latency, and each wave costs several round trips.
Waves are therefore large. Their limit in bytes only makes a very long move useful before its end: the matchers are
relieved with each wave, and an abort discards only the last one.
"""

from cluster.coordinator.shared import SharedState
from cluster.view import KEY_GROUPS


class Waves:
    """Decides how many key groups (hash buckets of subscriptions) one view change moves."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared

    def group_limit(self, strategy: str) -> int:
        """Return how many key groups the next view change may move."""
        total_bytes, wave_bytes = self.subscription_bytes(), self._shared.settings.wave_bytes
        if strategy == "all_at_once" or total_bytes <= wave_bytes:
            return KEY_GROUPS
        return max(wave_bytes * KEY_GROUPS // total_bytes, 1)

    def subscription_bytes(self) -> int:
        """Return the total size of all subscriptions, not counting replicas, from the matchers' latest heartbeats."""
        view = self._shared.current_view
        peers = view.copies[view.serving[0]].peers
        return sum(self._shared.records[peer].counters.get("subscription_bytes", 0) for peer in peers)
