"""A wall clock that ignores temporary jumps of the system clock.

The system clock can be wrong by months for a short time, for example before the first NTP response. Retention based on
such a clock would delete everything, and a high-water mark would stall until real time caught up.
"""

from typing import Final

LASTING_S: Final = 600.0
"""A jump of the system clock is accepted once it has persisted for this long."""
SLACK_S: Final = 60.0
"""A jump of the system clock up to this size is accepted immediately."""


class SteadyClock:
    """A clock that advances by elapsed time, and adopts the system time only after small or persistent jumps."""

    def __init__(self, now_s: float) -> None:
        self._now_s = now_s
        self._off_s = self._lasted_s = 0.0
        """The system clock's offset from this clock, and how long that offset has persisted."""

    def read(self, shown_s: float, passed_s: float) -> float:
        """Return the Unix time, given the system clock's value `shown_s` and the seconds since the last call."""
        self._now_s += passed_s
        off_s = shown_s - self._now_s
        same = abs(off_s - self._off_s) <= SLACK_S
        self._lasted_s = self._lasted_s + passed_s if same else 0.0
        self._off_s = off_s
        if abs(off_s) <= SLACK_S or self._lasted_s >= LASTING_S:
            self._now_s, self._off_s, self._lasted_s = shown_s, 0.0, 0.0
        return self._now_s
