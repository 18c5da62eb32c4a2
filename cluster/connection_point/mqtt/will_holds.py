"""Decides how long the wills of devices that the broker itself has disconnected wait for their return.

A hold lasts `mqtt.will_hold_s`. Every clean stop counts as part of a restart, because a signal cannot distinguish the
two, and no subscriber could receive a will before the next start anyway. After a start, the holds begin when the
cluster serves. They last longer after a long outage, and while other devices keep returning.
"""

from cluster.connection_point.state.clock import Clock

BACKOFF_MAX_S = 130
"""The longest hold after an outage. It exceeds the 120 s that paho-mqtt waits at most between two attempts."""
PATIENT_S = 30
"""The shortest hold that grows with an outage. A site with a shorter one prefers early wills to right ones."""
RETURNING_MAX_MS = 600_000
"""For how long after a start returning devices can prolong the hold of the other devices' wills."""


class WillHolds:
    def __init__(self, clock: Clock, hold_s: int) -> None:
        self._clock = clock
        self.hold_s = hold_s
        self.serving_ms: int | None = None
        """When the cluster admitted publishers. No will is published before that."""
        self.has_restored = False  # whether any will has been held since before the start
        self.away_since_us = 0  # the last time at which the former process is known to have run; 0 if there is none
        self._returning_until_ms = 0

    def serve(self) -> None:
        """Begin the holds. Devices that back off exponentially can take as long to return as the outage has lasted."""
        self.serving_ms = self._clock.now_ms
        if self.has_restored and self.away_since_us and self.hold_s >= PATIENT_S:
            outage_ms = max(self._clock.time_us - self.away_since_us, 0) // 1000
            self._returning_until_ms = self.serving_ms + min(1000 * self.hold_s + outage_ms, 1000 * BACKOFF_MAX_S)

    @property
    def is_fleet_returning(self) -> bool:
        """Whether held wills wait beyond their time, because their devices may be backing off or queued."""
        return self._clock.now_ms < self._returning_until_ms

    def is_over(self, held_ms: int, hold_s: int) -> bool:
        """Return whether a hold of `hold_s` that began at `held_ms` has ended."""
        if self.serving_ms is None or self.is_fleet_returning:
            return False
        return self._clock.now_ms - max(held_ms, self.serving_ms) >= 1000 * hold_s

    def count_return(self, hold_s: int) -> None:
        """Record the login of a device whose will was held for `hold_s`.

        After a start, the other wills wait until no device has returned for a third of the hold. With a hold of 30 s,
        a return at second 28 prolongs it to second 38. A return after the holds have ended does not revive them.
        """
        if self.serving_ms is None or not self.has_restored:
            return
        now_ms = self._clock.now_ms
        if now_ms < self.serving_ms + 1000 * hold_s or self.is_fleet_returning:
            until_ms = min(now_ms + 1000 * hold_s // 3, self.serving_ms + RETURNING_MAX_MS)
            self._returning_until_ms = max(self._returning_until_ms, until_ms)
