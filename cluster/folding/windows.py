"""Accumulators for the stateful functions of rule expressions: sliding windows, running totals and latest values.

They are serialised directly as tagged msgpack arrays.

A sliding window is a two-stack queue. Values are pushed onto the newer stack. When the older stack is empty, the newer
one is reversed into it, storing a running aggregate with each value. The window's aggregate then combines just two
numbers. Nothing is ever subtracted, so floating-point sums do not drift.
"""

from __future__ import annotations

import msgspec

from cluster.errors import RefusedError
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST, Scalar

NEVER = 2**62
"""A timestamp in microseconds that is never reached. It means that no timer is set."""

Number = int | float


class SlidingWindow(msgspec.Struct, array_like=True, tag=1):
    """A time-based sliding window of numbers that maintains their sum, minimum or maximum."""

    older_times: list[int] = msgspec.field(default_factory=list)
    older: list[Number] = msgspec.field(default_factory=list)
    """The window's older part, oldest last. Entry i is the sum, minimum or maximum of this part's values 0 to i."""
    newer_times: list[int] = msgspec.field(default_factory=list)
    newer: list[Number] = msgspec.field(default_factory=list)
    """The window's recently added values, newest last: the newer stack of a two-stack queue."""
    newer_total: Number = 0
    """The sum, minimum or maximum of the values in `newer`, if there are any."""

    def __len__(self) -> int:
        return len(self.older) + len(self.newer)

    def add(self, function: str, time_us: int, value: Number, limit: int) -> None:
        """Append a value. Timestamps must not decrease. Raises RefusedError if the window has `limit` values."""
        if len(self.older) + len(self.newer) >= limit:
            raise RefusedError(
                f"a window of more than {limit} values: make its time shorter, or its filter narrower",
                code="fold_window",
                limit=limit,
            )
        self.newer_total = combined(function, self.newer_total, value) if self.newer else value
        self.newer_times.append(time_us)
        self.newer.append(value)

    def expire(self, function: str, before_us: int) -> None:
        """Evict the values whose timestamp is at or before `before_us`."""
        while True:
            if not self.older:
                if not self.newer or self.newer_times[0] > before_us:
                    return
                self._turn(function)
            while self.older and self.older_times[-1] <= before_us:
                self.older_times.pop()
                self.older.pop()
            if self.older:
                return

    def _turn(self, function: str) -> None:
        total: Number | None = None
        for value in reversed(self.newer):
            total = value if total is None else combined(function, value, total)
            self.older.append(total)
        self.older_times = self.newer_times[::-1]
        self.newer_times, self.newer, self.newer_total = [], [], 0

    @property
    def oldest_us(self) -> int:
        """The timestamp of the oldest value, or NEVER if the window is empty."""
        if self.older:
            return self.older_times[-1]
        return self.newer_times[0] if self.newer else NEVER

    def total(self, function: str) -> Number | None:
        """Return the window's sum, minimum or maximum, or None if it is empty."""
        if not self.older:
            return self.newer_total if self.newer else None
        return combined(function, self.older[-1], self.newer_total) if self.newer else self.older[-1]


class Tally(msgspec.Struct, array_like=True, tag=2):
    """The running count, sum, minimum and maximum of a series of numbers."""

    count: int = 0
    sum: Number = 0
    lowest: Number | None = None
    highest: Number | None = None

    def add(self, value: Number) -> None:
        self.count += 1
        self.sum = combined("sum", self.sum, value)
        if self.lowest is None or value < self.lowest:
            self.lowest = value
        if self.highest is None or value > self.highest:
            self.highest = value

    def join(self, other: Tally) -> None:
        self.count += other.count
        self.sum = combined("sum", self.sum, other.sum)
        if other.lowest is not None and (self.lowest is None or other.lowest < self.lowest):
            self.lowest = other.lowest
        if other.highest is not None and (self.highest is None or other.highest > self.highest):
            self.highest = other.highest

    def result(self, function: str) -> Number | None:
        """Return the count, sum, mean, min or max. The last three are None for an empty tally."""
        if function == "count":
            return self.count
        if function == "sum":
            return self.sum
        if function == "mean":
            return self.sum / self.count if self.count else None
        return self.lowest if function == "min" else self.highest


class NewestValue(msgspec.Struct, array_like=True, tag=3):
    """An attribute's latest value, for the rule function `last`, and its value at the last result, for `told`."""

    newest: Scalar | None = None
    told: Scalar | None = None


class Members(msgspec.Struct, array_like=True, tag=4):
    """The state of the rule function `how_many`: which sensors' latest readings satisfy its condition, and how many."""

    satisfied: dict[Scalar, bool] = msgspec.field(default_factory=dict)
    count: int = 0

    def set(self, name: Scalar, satisfied: bool | None, limit: int) -> None:
        """Record a sensor's latest result. An unknown result (None) keeps the previous one, or False for a new
        sensor.
        """
        before = self.satisfied.get(name)
        if before is None and len(self.satisfied) >= limit:
            raise RefusedError(f"how_many counts {limit} at most", code="fold_window", limit=limit)
        after = bool(before) if satisfied is None else satisfied
        if after is not before:
            self.satisfied[name] = after
            self.count += after - bool(before)


Accumulator = SlidingWindow | Tally | NewestValue | Members


def combined(function: str, one: Number, other: Number) -> Number:
    """Return the sum, minimum or maximum of two numbers. An integer sum beyond 64 bits becomes a float."""
    if function == "min":
        return min(one, other)
    if function == "max":
        return max(one, other)
    total = one + other
    if type(total) is int and not INTEGER_LOWEST <= total <= INTEGER_HIGHEST:
        return float(total)
    return total
