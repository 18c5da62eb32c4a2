"""The extra time that rules allow for readings which wait somewhere inside the broker (`coordinator/waits.py`)."""

from __future__ import annotations

from cluster.connection_point.state.clock import Clock

MARGIN_MS = 1500
"""A wait is measured in heartbeats, so it may have begun this much earlier."""
NOTICE_MS = 10_000
"""How long a notice holds. A coordinator that crashes does not withdraw it."""
ALLOWANCE_MS_MAX = 300_000
"""The longest delay of an alarm, so that one stuck slice cannot hide the silent devices of all others for ever."""


class WaitAllowance:
    """Follows the coordinator's ReadingsWait notices."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_ms = self._until_ms = 0
        self.length_us = 0
        """How long a reading that has not reached its rule may have waited, or 0 if the broker keeps up."""

    def update(self, wait_ms: int) -> None:
        now_ms = self._clock.now_ms
        self._since_ms, self._until_ms = now_ms - wait_ms - MARGIN_MS, now_ms + NOTICE_MS if wait_ms else 0
        self.tick()

    def tick(self) -> None:
        now_ms = self._clock.now_ms
        self.length_us = 1000 * min(now_ms - self._since_ms, ALLOWANCE_MS_MAX) if now_ms < self._until_ms else 0
