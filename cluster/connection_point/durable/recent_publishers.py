"""Tracks the few publishers from which a durable session has recently received publications.

A migrating session needs the watermarks (`marks.py`) of only these publishers, because no other can retransmit
something that the session already has. Without this list, each session would take all of its connection point's
watermarks along, and moving 5,000 devices that publish and subscribe would write 25 million rows.

A publisher stays listed for at least `durable.publisher_away_s` after its last publication and after the last recovery
or restart. `marks.py` explains why that is long enough. To that end, time is divided into periods of that length, and
the list covers the current and the previous one. No period ends while the session is migrating.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.wire.sequences import Key

LISTED_MAX = 16
"""Maximum number of publishers per period. The list is small because it is stored with each change of the session."""


class RecentPublishers:
    """The publishers of the current and the previous period. A period with too many of them is None."""

    def __init__(self) -> None:
        self._previous: set[Key] | None = set()
        self._current: set[Key] | None = set()
        self.since_ms: int | None = None
        """When the current period started; None until the next tick."""

    def listed(self) -> list[Key] | None:
        """Return the recent publishers, or None if any publisher may be one."""
        return None if self._previous is None or self._current is None else sorted(self._previous | self._current)

    def add(self, publishers: Iterable[Key]) -> bool:
        """Record the publishers of new notifications, and return whether the session must be saved again."""
        if self._current is None:
            return False
        count = len(self._current)
        self._current.update(publishers)
        if len(self._current) > LISTED_MAX:
            self._current = None
        return self._current is None or len(self._current) > count

    def inherit(self, listed: list[Key] | None) -> None:
        """Add the publishers that were saved before a restart or migration, and restart the expiry timer."""
        is_known = listed is not None and len(listed) <= 2 * LISTED_MAX
        self._previous = self._previous.union(listed or ()) if is_known and self._previous is not None else None
        self.since_ms = None

    def tick(self, now_ms: int, period_ms: int) -> bool:
        """Expire the oldest publishers after `period_ms`. Return whether an overflowed or unknown list has expired."""
        was_unknown = self._previous is None
        if self.since_ms is None:
            self.since_ms = now_ms
        elif now_ms - self.since_ms > period_ms:
            self._previous, self._current, self.since_ms = self._current, set(), now_ms
        return was_unknown and self._previous is not None
