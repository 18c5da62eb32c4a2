"""The extra time that rules allow for readings which wait somewhere inside the broker (`coordinator/waits.py`).

Any wait holds the rules' clock back. A wait in a socket also makes the reading's own time late.
"""

from __future__ import annotations

from typing import NamedTuple

from cluster.connection_point.state.clock import Clock
from cluster.messages.reports import NOTICED_WAIT_MS, ReadingsWait

MARGIN_MS = 1500
"""A wait is measured in heartbeats, so it may have begun this much earlier."""
DRAIN_MS = 2000
"""How long a wait still counts after a newer measurement, while the readings travel on."""
NOTICE_MS = 10_000
"""How long the newest measurement holds. A coordinator that crashes does not withdraw it."""
ALLOWANCE_MS_MAX = 300_000
"""The longest delay of an alarm, so that one stuck slice cannot hide the silent devices of all others for ever."""


class _Measured(NamedTuple):
    wait: ReadingsWait
    is_own: bool
    at_ms: int
    until_ms: int


class WaitAllowance:
    """Follows the coordinator's notices, and the waits that this connection point measures itself."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._recent: list[_Measured] = []
        self.length_us = self._unread_us = 0
        """How long a reading may have waited in total, and in its socket. Both are 0 if the broker keeps up."""

    def update(self, wait: ReadingsWait, *, is_own: bool = False) -> None:
        now_ms = self._clock.now_ms
        self._recent = [
            one._replace(until_ms=min(one.until_ms, now_ms + DRAIN_MS)) if one.is_own == is_own else one
            for one in self._recent
        ]
        if wait.wait_ms >= NOTICED_WAIT_MS:
            self._recent.append(_Measured(wait, is_own, now_ms, now_ms + NOTICE_MS))
        self.tick()

    def tick(self) -> None:
        if self._recent:
            recent = self._recent = [one for one in self._recent if self._clock.now_ms < one.until_ms]
            self.length_us = self._since_us([one.at_ms - one.wait.wait_ms for one in recent])
            self._unread_us = self._since_us([one.at_ms - one.wait.unread_ms for one in recent if one.wait.unread_ms])

    def _since_us(self, starts_ms: list[int]) -> int:
        return 1000 * min(self._clock.now_ms - min(starts_ms) + MARGIN_MS, ALLOWANCE_MS_MAX) if starts_ms else 0

    def excused_us(self, silent_us: int) -> int:
        """Return by how much a reading may miss its silence deadline during a wait. The result is positive.

        If the key's previous reading fell into the wait, the device may have been waiting for its acknowledgement.
        """
        return max(self._unread_us, self.length_us - silent_us, 1)
