"""Keeps the periods of a report open for the backlogs of gateways and links: `show ... every ... late` without `at`.

A period closes when every gateway that has recently fed the rule has confirmed it, or after `late`. All keys wait
together, because a gateway that is cut off may hold readings of any key. Unlike in `forwarded.py`, a later reading is
no proof, because it may have overtaken the backlog. All times are in rule time.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.rules.lexer import SECOND
from cluster.rules.summary import summary_in
from cluster.rules.table import RowTable

RECENT_US = 86_400 * SECOND
"""A gateway is awaited for this long after its last reading, or for `late` if that is longer."""
FED_STEP_US = 600 * SECOND
"""The time of a gateway's last reading is rounded up to this, so that it is not stored again for each reading."""
GATEWAY_SIZE = 400
"""Estimated memory per gateway, in bytes."""


class GatewayProgress(msgspec.Struct, array_like=True, gc=False):
    fed_us: int
    """When the gateway's last reading arrived."""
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
        self.live_us = 0
        """No gateway can be asked about a period that closes before this time, because the rule runs on the past."""
        self._end_us: int | None = None  # the end of the period that `_missing` is for; None to recompute it
        self._missing: set[str] = set()
        """The gateways that have not confirmed the period that ends at `_end_us`."""
        self._latest: dict[str, tuple[int, int]] = {}
        """The time of each gateway's last reading, and how late it arrived."""

    def add(self, name: str, progress: GatewayProgress) -> None:
        self.known[name], self._end_us = progress, None
        self._table.charge(GATEWAY_SIZE)

    def take(self, name: str, own_us: int, arrived_us: int, attributes: dict[str, Any]) -> bool:
        """Record a gateway's reading or summary. Return False, and count it as skipped, if its period has closed."""
        if name not in self.known and len(self.known) < self._table.limits.parts and self._table.budget.fill < 1:
            self.add(name, GatewayProgress(arrived_us))
        if name in self.known:
            self.known[name].fed_us = arrived_us + -arrived_us % FED_STEP_US
            self._latest[name] = own_us, arrived_us - own_us
        if own_us < self.closed_us:
            count = 1 if (summary := summary_in(attributes)) is None else summary.readings
            self._table.skips.add("late", "its period has already closed; a longer 'late' keeps periods open", count)
        return own_us >= self.closed_us

    def confirm(self, name: str, until_us: int, is_assumed: bool) -> None:
        """Record a gateway's progress. If that is only assumed, it lags as much as the gateway's last reading."""
        if (progress := self.known.get(name)) is None:
            return
        lag_us = self._latest[name][1] if is_assumed and name in self._latest else 0
        progress.confirmed_us = max(progress.confirmed_us, until_us - lag_us)
        if self._end_us is not None and progress.confirmed_us >= self._end_us:
            self._missing.discard(name)
            self.awaited.discard(name)

    def due_us(self, end_us: int, clock_us: int) -> int:
        """Return when to call `close` for the oldest open period, which ends at `end_us`."""
        if end_us != self._end_us or end_us <= self.closed_us or not self._missing:
            return end_us
        return min(self._table.rule.deadline(end_us, self._late_us), self._table.rule.period_end(clock_us))

    def close(self, end_us: int, clock_us: int) -> int | None:
        """Close the period that ends at `end_us`, and return the number of missing gateways. None if it must wait."""
        if end_us != self._end_us:  # the first call for this period, or a gateway was added
            oldest_us = end_us - max(RECENT_US, self._late_us)
            for name in [name for name, one in self.known.items() if one.fed_us < oldest_us]:
                del self.known[name]
                self._latest.pop(name, None)
                self._table.charge(-GATEWAY_SIZE)
            self._end_us = end_us
            self._missing = {name for name, one in self.known.items() if one.confirmed_us < end_us}
        if end_us > self.closed_us:
            if self._missing and clock_us < self._table.rule.deadline(end_us, self._late_us):
                # The others are asked too, so that they have confirmed the later periods if they are cut off next.
                self.awaited = set(self.known)
                return None
            if end_us + self._late_us < self.live_us:  # a past period, for which a later reading must do as proof
                self._missing -= {name for name, (own_us, _) in self._latest.items() if own_us >= end_us}
            self.closed_us, self.awaited = end_us, set()
        return len(self._missing)
