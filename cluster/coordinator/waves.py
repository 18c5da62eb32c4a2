"""Adapts the size of scaling steps to the cluster's load.

A step is called a wave. Its size is the number of key groups (hash buckets of subscriptions) that it moves.

View change markers queue behind data, so a slow switch indicates long queues. The next wave is then halved, and delayed
by one Tick to let the queues drain. After a fast switch, the next wave starts immediately at twice the size, up to the
configured limit. A nearly empty wave adds nothing to the queues, and on a slow host each wave costs much time. So the
wave after a slow switch has a floor in bytes, which can also enlarge it.

Waves that only fill new copies are limited by bytes alone. A filling matcher delays no publication and adds no capacity
until it is complete, so small waves would only prolong an overload. The same holds for a split, which frees the shared
process only with its last wave, and a merge has no load to consider.
"""

from cluster.coordinator.shared import SharedState
from cluster.coordinator.transition import Transition, TransitionPhase
from cluster.view import KEY_GROUPS, tables_of

SMALLEST_WAVE = 8


class Waves:
    """Decides how many subscriptions each scaling step (wave) moves, from the duration of the previous step."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._groups = shared.settings.wave_groups
        self.pause = False
        """Whether the next scaling step waits for the next clock tick, to let the queues drain."""

    def begin(self) -> None:
        """Reset the number of key groups moved per step (wave), for a new scaling operation."""
        self._groups = self._shared.settings.wave_groups

    def adapt_to(self, transition: Transition) -> None:
        """Adjust the next wave's size and delay to how long this step took to switch the traffic."""
        settings = self._shared.settings
        switch_ms = transition.times.spent_ms.get(TransitionPhase.SWITCHING.value, 0)
        self.pause = switch_ms > settings.slow_switch_ms
        if self.pause:
            floor = settings.wave_floor_bytes * KEY_GROUPS // max(self.subscription_bytes(), 1)
            self._groups = max(self._groups // 2, SMALLEST_WAVE, min(floor, KEY_GROUPS))
        else:
            self._groups = min(2 * self._groups, settings.wave_groups)

    def group_limit(self, strategy: str, owners: bytes, *, is_urgent: bool = False) -> int:
        """Return how many subscription hash buckets the next scaling step may move.

        `owners` is the assignment of key groups to matchers at the end of the scaling operation. With `is_urgent`,
        only the bytes limit a wave.
        """
        if strategy != "waves":
            return KEY_GROUPS
        view = self._shared.current_view
        tables = {table.tobytes() for table in tables_of(owners)}
        only_fills = all(view.copies[index].owners in tables for index in view.serving)  # no serving copy changes
        new_copies = max(len(tables) - len(view.serving), 1) if only_fills else 1
        total_bytes = self.subscription_bytes() * new_copies
        by_load = KEY_GROUPS if only_fills or is_urgent else self._groups
        by_bytes = KEY_GROUPS if not total_bytes else self._shared.settings.wave_bytes * KEY_GROUPS // total_bytes
        return max(min(by_load, by_bytes), 1)

    def relocation_strategy(self) -> str:
        """Return the strategy for moving slices to another machine, which must not stop the traffic.

        A small set of subscriptions (128 KiB by default) moves at once, because tiny waves would only prolong the move.
        """
        settings = self._shared.settings
        is_small = self.subscription_bytes() * KEY_GROUPS <= settings.wave_bytes * settings.wave_groups
        return "all_at_once" if is_small or settings.strategy == "all_at_once" else "waves"

    def subscription_bytes(self) -> int:
        """Return the total size of all subscriptions, not counting replicas, from the matchers' latest heartbeats."""
        view = self._shared.current_view
        peers = view.copies[view.serving[0]].peers
        return sum(self._shared.records[peer].counters.get("subscription_bytes", 0) for peer in peers)
