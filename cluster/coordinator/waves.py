"""How many key groups move in one view change, and whether the next one begins at once.

The markers of a view change travel behind the data, so a slow switch means long queues. Then the next view change moves
half as many key groups, and begins a Tick later, so that the queues run empty. After a quick switch it begins at once
and moves twice as many, up to what is configured.

Waves that only fill new copies are limited by their bytes alone. No publication waits for a matcher that is being
filled, and it adds no capacity before it is complete, so small waves would only prolong an overload.
"""

from __future__ import annotations

from cluster.coordinator.shared import SharedState
from cluster.coordinator.transition import Transition, TransitionPhase
from cluster.view import KEY_GROUPS, tables_of

SMALLEST_WAVE = 8


class Waves:
    """Sets the size of each view change by how the one before went.

    _groups: how many key groups the next one may move. pause: whether it waits for the next Tick.
    """

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._groups = shared.settings.wave_groups
        self.pause = False

    def begin(self) -> None:
        """Begin a new operation with waves of the configured size."""
        self._groups = self._shared.settings.wave_groups

    def over(self, transition: Transition) -> None:
        """Set the size of the next view change, and its pause, by how long the switch of this one took."""
        settings = self._shared.settings
        switch_ms = transition.times.spent_ms.get(TransitionPhase.SWITCHING.value, 0)
        self.pause = switch_ms > settings.slow_switch_ms
        if self.pause:
            self._groups = max(self._groups // 2, SMALLEST_WAVE)
        else:
            self._groups = min(2 * self._groups, settings.wave_groups)

    def groups(self, strategy: str, owners: bytes) -> int:
        """Return how many key groups the next view change may move. owners: the operation's final tables."""
        if strategy != "waves":
            return KEY_GROUPS
        view = self._shared.in_force
        tables = {table.tobytes() for table in tables_of(owners)}
        only_fills = all(view.copies[index].owners in tables for index in view.serving)
        filled = max(len(tables) - len(view.serving), 1) if only_fills else 1
        held = self.subscription_bytes() * filled
        by_bytes = KEY_GROUPS if not held else self._shared.settings.wave_bytes * KEY_GROUPS // held
        return max(min(KEY_GROUPS if only_fills else self._groups, by_bytes), 1)

    def subscription_bytes(self) -> int:
        """Return the bytes of one copy of all subscriptions, by the matchers' last heartbeats."""
        view = self._shared.in_force
        peers = view.copies[view.serving[0]].peers
        return sum(self._shared.records[peer].counters.get("subscription_bytes", 0) for peer in peers)
