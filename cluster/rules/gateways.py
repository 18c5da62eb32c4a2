"""Keeps the periods of a report open for the backlogs of gateways and links: `show ... every ... late` without `at`.

A gateway *confirms* a time by reporting that it has delivered all its readings up to then. A period closes when every
recently active gateway has confirmed its end, or after `late`. With `every 1h late 10m`, the period up to 12:00 is
reported at 12:02 if the last gateway confirms it then, and otherwise at 12:10 with a count of the missing gateways.

All keys wait together, because a gateway that is cut off may hold readings of any key. A later reading is no
confirmation, because it may have overtaken the backlog.

The caller converts all times to one scale, the *rule time*: the broker's wall clock without its jumps. `end_us` is the
end of the oldest open period, `clock_us` the present, and `accepted_us` the time at which a gateway got a reading.
"""

from typing import Any

import msgspec

from cluster.rules.durations import SECOND
from cluster.rules.summary import summary_in
from cluster.rules.table import RowTable

RECENT_US = 86_400 * SECOND
"""A gateway is awaited for this long after its last reading, or for `late` if that is longer."""
ARRIVAL_STEP_US = 600 * SECOND
"""The time of a gateway's last reading is rounded up to this, so that it is not stored again for each reading."""
GATEWAY_SIZE = 400
"""Estimated memory per gateway, in bytes."""


class GatewayProgress(msgspec.Struct, array_like=True, gc=False):
    last_arrival_us: int
    confirmed_us: int = 0
    """The gateway has delivered everything up to this time."""


class Gateways:
    """The gateways and links that feed one rule."""

    def __init__(self, late_us: int, table: RowTable) -> None:
        self._late_us = late_us
        self._table = table
        self.known: dict[str, GatewayProgress] = {}
        self.closed_us = 0
        """The end of the latest period that was reported."""
        self.awaited: set[str] = set()
        """The gateways to ask for their progress."""
        self.replay_until_us = 0
        """Up to this time the rule replays stored readings, so no gateway can be asked. 0 without a replay."""
        self._missing: set[str] = set()  # the gateways that have not confirmed the time `_missing_at_us`
        self._missing_at_us: int | None = None  # None if `_missing` must be computed again
        self._last_reading: dict[str, tuple[int, int]] = {}  # by gateway: (`accepted_us`, the latency from there)

    def add(self, name: str, progress: GatewayProgress) -> None:
        self.known[name], self._missing_at_us = progress, None
        self._table.charge(GATEWAY_SIZE)

    def admit_reading(self, name: str, accepted_us: int, arrived_us: int, attributes: dict[str, Any]) -> bool:
        """Record a gateway's reading or summary. Return False, and count it as skipped, if its period has closed."""
        # `limits.parts` is the general bound on a rule's collections. A gateway beyond the limits is not awaited.
        if name not in self.known and len(self.known) < self._table.limits.parts and self._table.budget.fill < 1:
            self.add(name, GatewayProgress(arrived_us))
        if name in self.known:
            self.known[name].last_arrival_us = arrived_us + -arrived_us % ARRIVAL_STEP_US
            self._last_reading[name] = accepted_us, arrived_us - accepted_us
        if accepted_us < self.closed_us:
            count = 1 if (summary := summary_in(attributes)) is None else summary.readings
            self._table.skips.add("late", "its period has already closed; a longer 'late' keeps periods open", count)
        return accepted_us >= self.closed_us

    def confirm(self, name: str, until_us: int, is_assumed: bool) -> None:
        """Record a gateway's progress.

        A connected gateway that cannot report its progress `is_assumed` to be as far behind as its last reading was.
        """
        if (progress := self.known.get(name)) is None:
            return
        lag_us = 0
        if is_assumed and name in self._last_reading:
            _, lag_us = self._last_reading[name]
        progress.confirmed_us = max(progress.confirmed_us, until_us - lag_us)
        if self._missing_at_us is not None and progress.confirmed_us >= self._missing_at_us:
            self._missing.discard(name)
            self.awaited.discard(name)

    def due_us(self, end_us: int, clock_us: int) -> int:
        """Return when to call `try_close` next."""
        if end_us != self._missing_at_us or end_us <= self.closed_us or not self._missing:
            return end_us
        # The period waits until `late` is over. The gateways are also asked again whenever a later period ends.
        return min(self._table.rule.deadline(end_us, self._late_us), self._table.rule.period_end(clock_us))

    @property
    def missing_count(self) -> int:
        """How many gateways have not confirmed the period of the latest `try_close`."""
        return len(self._missing)

    def try_close(self, end_us: int, clock_us: int) -> bool:
        """Close a period unless it must wait for a gateway, and return whether it is closed. Called for each key."""
        if end_us != self._missing_at_us:
            self._remove_inactive(since_us=end_us - max(RECENT_US, self._late_us))
            self._missing = {name for name, progress in self.known.items() if progress.confirmed_us < end_us}
            self._missing_at_us = end_us
        if end_us <= self.closed_us:
            return True
        if self._missing and clock_us < self._table.rule.deadline(end_us, self._late_us):
            # The others are asked too, so that they have confirmed the later periods if they are cut off next.
            self.awaited = set(self.known)
            return False
        if end_us + self._late_us < self.replay_until_us:  # in a replay, a later reading must do as a confirmation
            self._missing -= {name for name, (accepted_us, _) in self._last_reading.items() if accepted_us >= end_us}
        self.closed_us, self.awaited = end_us, set()
        return True

    def _remove_inactive(self, since_us: int) -> None:
        for name in [name for name, progress in self.known.items() if progress.last_arrival_us < since_us]:
            del self.known[name]
            self._last_reading.pop(name, None)
            self._table.charge(-GATEWAY_SIZE)
