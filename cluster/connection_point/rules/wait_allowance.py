"""The extra time that rules allow for readings which wait somewhere inside the broker (`coordinator/waits.py`).

Any wait holds the rules' clock back. A wait in a socket also makes the reading's own time late.

A device that waits for its acknowledgement or its login sends its next reading only some time after the wait. For a
rule with `silent`, a wait therefore counts for as long again after its end, but at most for the rule's duration.
"""

from dataclasses import dataclass
from typing import NamedTuple

from cluster.connection_point.state.clock import Clock
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages.reports import NOTICED_WAIT_MS, ReadingsWait

MARGIN_MS = 1500
"""A wait is measured in heartbeats, so it may have begun this much earlier."""
DRAIN_MS = 2000
"""How long a wait still counts after a newer measurement, while the readings travel on."""
NOTICE_MS = 10_000
"""How long the newest measurement holds. A coordinator that crashes does not withdraw it."""
ALLOWANCE_MS_MAX = 300_000
"""The longest delay of an alarm, so that one stuck slice cannot hide the silent devices of all others for ever.

It does not apply to an outage of the store, which may keep any device from sending, and holds only `silent` rules.
"""
STEP_MS = 250
"""The beginning of a wait is rounded down to this, so that the measurements of one wait replace each other."""


class _Wait(NamedTuple):
    is_own: bool  # whether this connection point has measured it, and not the coordinator
    began_ms: int
    unread_since_ms: int | None  # None if the readings were accepted in time
    is_for_store: bool


@dataclass(slots=True)
class _Validity:
    measured_ms: int
    until_ms: int


class WaitAllowance:
    """Follows the coordinator's notices, and the waits that this connection point measures itself."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._recent: dict[_Wait, _Validity] = {}
        self._lengths_us: dict[int, tuple[int, int]] = {}  # caches `_lengths` until the next tick

    def update(self, wait: ReadingsWait, *, is_own: bool = False) -> None:
        now_ms = self._clock.now_ms
        for one, validity in self._recent.items():
            if one.is_own == is_own:
                validity.until_ms = min(validity.until_ms, now_ms + DRAIN_MS)
        if wait.wait_ms >= NOTICED_WAIT_MS:
            began_ms, unread_ms = ((now_ms - ms) // STEP_MS * STEP_MS for ms in (wait.wait_ms, wait.unread_ms))
            measured = _Wait(is_own, began_ms, unread_ms if wait.unread_ms else None, wait.is_for_store)
            self._recent[measured] = _Validity(now_ms, now_ms + NOTICE_MS)
        self._lengths_us.clear()

    def tick(self, *, is_recovering: bool) -> None:
        """Drop the waits that have ended. A recovery continues them: a new coordinator cannot know their beginning."""
        if self._recent:
            now_ms = self._clock.now_ms
            self._recent = {one: self._recent[one] for one in self._valid(ALLOWANCE_MS_MAX)}
            for validity in self._recent.values() if is_recovering else ():
                if now_ms < validity.until_ms:  # a wait that has ended must not be revived by every later crash
                    validity.measured_ms, validity.until_ms = now_ms, now_ms + DRAIN_MS
            self._lengths_us.clear()

    def deadline_ms(self) -> Deadline:
        return soon_if(self._recent)

    def length_us(self, silent_us: int = 0) -> int:
        """Return by how much the clock of a rule with this duration of `silent` must lag. 0 if the broker keeps up."""
        return self._lengths(silent_us)[0] if self._recent else 0

    def excused_us(self, silent_us: int) -> int:
        """Return by how much a reading may miss its silence deadline. The result is 0 only if nothing waits.

        If the key's previous reading fell into the wait, the device may have been waiting for its acknowledgement.
        """
        length_us, unread_us = self._lengths(silent_us) if self._recent else (0, 0)
        return length_us and max(unread_us, length_us - silent_us, 1)

    def _valid(self, silent_ms: int) -> list[_Wait]:
        return [
            one
            for one, validity in self._recent.items()
            if self._clock.now_ms < validity.until_ms + min(validity.measured_ms - one.began_ms, silent_ms)
        ]

    def _lengths(self, silent_us: int) -> tuple[int, int]:
        """Return how long a reading may have waited in total, and before its acceptance."""
        if silent_us not in self._lengths_us:
            waits = [one for one in self._valid(silent_us // 1000) if silent_us or not one.is_for_store]
            unread = [self._since_us(one.unread_since_ms, one) for one in waits if one.unread_since_ms is not None]
            total = [self._since_us(one.began_ms, one) for one in waits]
            self._lengths_us[silent_us] = max(total, default=0), max(unread, default=0)
        return self._lengths_us[silent_us]

    def _since_us(self, start_ms: int, wait: _Wait) -> int:
        length_ms = self._clock.now_ms - start_ms + MARGIN_MS
        return 1000 * (length_ms if wait.is_for_store else min(length_ms, ALLOWANCE_MS_MAX))
