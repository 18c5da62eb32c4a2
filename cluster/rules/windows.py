"""Accumulators for the stateful functions of rule expressions: sliding windows, running totals and latest values.

They are serialised directly as tagged msgpack arrays.

A sliding window is a two-stack queue. Values are pushed onto the newer stack. When the older stack is empty, the newer
one is reversed into it, storing a running aggregate with each value. The window's aggregate then combines just two
numbers. Nothing is ever subtracted, so floating-point sums do not drift. For a sum:

    add 1, 2, 4     older []        newer [1, 2, 4]    the sum is 7
    the 1 expires   older [4, 6]    newer []           the reversal gave [4, 4+2, 4+2+1], and the top was popped
    add 8           older [4, 6]    newer [8]          the sum is 6 + 8

A window for `min`, `max` or `last` drops each value that a newer value makes irrelevant. Any window can also be
*summarised*: it then stores one aggregate for each of BUCKETS intervals, and an interval expires with its newest value.
A value then leaves the window up to 1/BUCKETS of the window's length late, and never early.

Each accumulator's `size` estimates its memory in bytes. Tests compare the estimates with `tracemalloc`.
"""

from typing import Any

import msgspec

from cluster.errors import RefusedError
from cluster.language.tree import Scalar
from cluster.rules.counter_steps import CounterPart, Values, advanced, assumed_context, interleaved, next_step
from cluster.rules.counters import storable

NEVER = 2**62
"""A timestamp in microseconds that is never reached. It means that no timer is set."""
BUCKETS = 100
"""The number of buckets into which a large window is compressed to save memory."""

Number = int | float


class SlidingWindow(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A sliding window that maintains the sum, minimum, maximum, first or last of its values.

    In a count window, a value's "time" is its position in the series.
    """

    older_times: list[int] = msgspec.field(default_factory=list)
    older: list[Scalar] = msgspec.field(default_factory=list)
    """The window's older part, oldest last. Entry i is the aggregate of this part's entries 0 to i."""
    newer_times: list[int] = msgspec.field(default_factory=list)
    newer: list[Scalar] = msgspec.field(default_factory=list)
    """The window's recently added values, newest last: the newer stack of a two-stack queue."""
    newer_total: Scalar = 0
    """The aggregate of the values in `newer`, if there are any."""
    counts: tuple[list[int], list[int]] | None = None
    """The cumulative value counts for the entries of `older` and `newer`; None unless the window is summarised."""
    text_size: int = 0
    """The size of the longest string since the window was last empty."""

    def __len__(self) -> int:
        """Return the number of values, which is meaningful only for a window that sums them."""
        if self.counts is None:
            return len(self.older) + len(self.newer)
        return sum(counts[-1] for counts in self.counts if counts)

    @property
    def size(self) -> int:
        entries = len(self.older) + len(self.newer)
        if self.counts is None:
            return 440 + (76 + self.text_size) * entries
        return 660 + (116 + self.text_size) * entries

    def add(self, function: str, time_us: int, value: Scalar, length: int, limit: int) -> None:
        """Append a value to the window. Timestamps must not decrease.

        `length` is the window's length. A window with more than `limit` entries is summarised.
        """
        newer, times = self.newer, self.newer_times
        self.newer_total = combined(function, self.newer_total, value) if newer else value
        if type(value) is str:
            self.text_size = max(self.text_size, size_of_value(value))
        counts = None if self.counts is None else self.counts[1]  # those of the newer stack
        count = counts[-1] + 1 if counts else 1
        while newer and function in _SUPERSEDED and combined(function, newer[-1], value) == value:
            del newer[-1], times[-1]
            if counts:
                del counts[-1]
        if counts and _bucket(times[-1], length) == _bucket(time_us, length):
            newer[-1], times[-1], counts[-1] = combined(function, newer[-1], value), time_us, count
            return
        times.append(time_us)
        newer.append(value)
        if counts is not None:
            counts.append(count)
        elif len(self.older) + len(newer) > limit:
            self.summarise(function, length)

    def summarise(self, function: str, length: int) -> bool:
        """Compress the window to one aggregate per time bucket, and return whether it changed.

        The window stays summarised until it is empty. A window with no more entries than a summary would have stays
        exact.
        """
        if self.counts is not None or len(self.older) + len(self.newer) <= BUCKETS:
            return False
        older, older_times, newer, newer_times = self.older, self.older_times, self.newer, self.newer_times
        self.older, self.older_times, self.newer, self.newer_times, self.counts = [], [], [], [], ([], [])
        counts = self.counts[0]  # those of the older stack
        for count, (time_us, total) in enumerate(zip(older_times, older, strict=True), 1):
            if counts and _bucket(self.older_times[-1], length) == _bucket(time_us, length):
                self.older[-1], counts[-1] = total, count
            else:
                self.older_times.append(time_us)
                self.older.append(total)
                counts.append(count)
        for time_us, value in zip(newer_times, newer, strict=True):
            self.add(function, time_us, value, length, NEVER)
        return True

    def expire(self, function: str, before_us: int) -> None:
        """Evict the values whose timestamp is at or before `before_us`."""
        while True:
            if not self.older:
                if not self.newer:
                    self.counts, self.text_size = None, 0
                    return
                if self.newer_times[0] > before_us:
                    return
                self._refill_older(function)
            while self.older and self.older_times[-1] <= before_us:
                self.older_times.pop()
                self.older.pop()
            if self.counts is not None:
                del self.counts[0][len(self.older) :]
            if self.older:
                return

    def _refill_older(self, function: str) -> None:
        """Reverse the newer stack into the empty older one."""
        total: Scalar | None = None
        for value in reversed(self.newer):
            total = value if total is None else combined(function, value, total)
            self.older.append(total)
        self.older_times = self.newer_times[::-1]
        self.newer_times, self.newer, self.newer_total = [], [], 0
        if self.counts is not None:
            _, newer_counts = self.counts  # cumulative from the oldest entry, whereas `older` counts from the newest
            *earlier, count = 0, *newer_counts
            self.counts = [count - before for before in reversed(earlier)], []

    @property
    def oldest_us(self) -> int:
        """The timestamp of the oldest value, or NEVER if the window is empty."""
        if self.older:
            return self.older_times[-1]
        return self.newer_times[0] if self.newer else NEVER

    @property
    def next_position(self) -> int:
        """The position of the next value in a count window."""
        if self.newer:
            return self.newer_times[-1] + 1
        return self.older_times[0] + 1 if self.older else 0

    def total(self, function: str) -> Any:
        """Return the window's aggregate, or None if the window is empty."""
        if not self.older:
            return self.newer_total if self.newer else None
        return combined(function, self.older[-1], self.newer_total) if self.newer else self.older[-1]

    def result(self, function: str) -> Any:
        """Return the value of a rule function. For an empty window, that is 0 for a count or a sum, else None."""
        if function == "count":
            return len(self)
        total = self.total(function)
        if function == "mean":
            return None if total is None else total / len(self)
        return total or 0 if function == "sum" else total


_SUPERSEDED = frozenset(("min", "max", "last"))
"""The functions for which a new value can make older values irrelevant."""


def _bucket(time_us: int, length: int) -> int:
    return time_us * BUCKETS // length


class Tally(msgspec.Struct, array_like=True, tag=2, gc=False):
    """The running count, sum, minimum and maximum of a series of numbers."""

    count: int = 0
    sum: Number = 0
    lowest: Number | None = None
    highest: Number | None = None

    @property
    def size(self) -> int:
        return 150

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
        assert function in ("min", "max"), function
        return self.lowest if function == "min" else self.highest


class NewestValue(msgspec.Struct, array_like=True, tag=3, gc=False):
    """The state of the rule functions `last` and `told` for one attribute."""

    newest: Scalar | None = None
    told: Scalar | None = None  # the value when the rule last emitted a result

    @property
    def size(self) -> int:
        return 48 + size_of_value(self.newest) + size_of_value(self.told)


class Members(msgspec.Struct, array_like=True, tag=4, gc=False):
    """The state of the rule function `how_many`: which sensors' latest readings satisfy its condition, and how many."""

    satisfied: dict[Scalar, bool] = msgspec.field(default_factory=dict)
    count: int = 0
    names_size: int = 0

    def __post_init__(self) -> None:
        self.names_size = sum(map(size_of_value, self.satisfied))

    @property
    def size(self) -> int:
        return 300 + 48 * len(self.satisfied) + self.names_size

    def set(self, name: Scalar, satisfied: bool | None, limit: int) -> None:
        """Record a sensor's latest result. An unknown result (None) keeps the previous one, or False for a new sensor.

        Raises:
            RefusedError: The sensor is new, and `limit` sensors are known already.
        """
        before = self.satisfied.get(name)
        if before is None:
            if len(self.satisfied) >= limit:
                raise RefusedError(f"how_many counts {limit} at most", code="fold_window", limit=limit)
            self.names_size += size_of_value(name)
        after = bool(before) if satisfied is None else satisfied
        if after is not before:
            self.satisfied[name] = after
            self.count += after - bool(before)

    def remove(self, name: Scalar) -> bool:
        """Stop counting a sensor, and return whether it was known."""
        if name not in self.satisfied:
            return False
        self.count -= self.satisfied.pop(name)
        self.names_size -= size_of_value(name)
        return True


class PreviousValue(msgspec.Struct, array_like=True, tag=5, gc=False):
    """The state of the rule function `previous`.

    The predecessor of a number is the number before it, so that a text such as "unavailable" cannot hide a step.
    """

    previous: Scalar | None = None
    newest: Scalar | None = None
    newest_number: Number | None = None

    @property
    def size(self) -> int:
        return 80 + size_of_value(self.previous) + size_of_value(self.newest)

    def add(self, value: Scalar) -> None:
        self.previous = self.newest
        if type(value) is int or type(value) is float:
            self.previous, self.newest_number = self.newest_number, value
        self.newest = value


class Increase(msgspec.Struct, array_like=True, tag=6, gc=False):
    """The state of the rule function `increase`: a counter's latest values, and its steps from reading to reading."""

    steps: SlidingWindow | Tally
    context: Values | Number | None = ()
    """Always `Values` once decoded. Formats up to 6 have the newest value or None."""

    def __post_init__(self) -> None:
        self.context = context_of(self.context)

    @property
    def size(self) -> int:
        return 190 + self.steps.size

    def step_to(self, value: Number) -> Number:
        """Record the counter's new value, and return what it adds to the increase."""
        context = self.context
        assert type(context) is tuple
        self.context = advanced(context, value)
        return next_step(context, value)


def context_of(stored: Values | Number | None) -> Values:
    """Return a counter's latest values, of which the stored formats up to 6 have at most one."""
    if isinstance(stored, tuple):
        return stored
    return () if stored is None else (stored,)


class Endpoints(msgspec.Struct, array_like=True, tag=7, gc=False):
    """The first and last value of a series by timestamp and, for the function `increase`, the counter's steps.

    Values may be added in any order. A value between the first and the last is ignored, which changes the increase only
    if the counter was reset or had a stray next to that value.
    """

    first_us: int = 0
    first: Scalar | None = None
    last_us: int = 0
    last: Scalar | None = None
    increase: Number = 0
    """The increase from `first` to `last`, if there is no `counter`. Release 0.26 stores and sends only this."""
    counter: CounterPart | None = None

    @property
    def size(self) -> int:
        return 160 + size_of_value(self.first) + size_of_value(self.last)

    def counter_part(self) -> CounterPart:
        if self.counter is not None:
            return self.counter
        if not isinstance(self.first, int | float) or not isinstance(self.last, int | float):
            return CounterPart()
        is_single = self.first_us == self.last_us and self.first == self.last and not self.increase
        tail = () if is_single else assumed_context(self.last, self.increase)
        return CounterPart((self.first,), tail, self.increase)

    def add(self, function: str, value: Any, at_us: int) -> None:
        if self.last is not None and at_us < self.last_us:
            if at_us < self.first_us:
                self._prepend(function, Endpoints(at_us, value, at_us, value))
            return
        if function == "increase":
            if self.counter is None:
                self.counter = self.counter_part()
            self.counter.append(value)
        if self.first is None:
            self.first_us, self.first = at_us, value
        self.last_us, self.last = at_us, value

    def join(self, function: str, later: Endpoints) -> None:
        """Append a later series."""
        if later.first is None:
            return
        if function == "increase":
            self.counter = self.counter_part()
            self.counter.extend(later.counter_part())
        if self.first is None:
            self.first_us, self.first = later.first_us, later.first
        self.last_us, self.last = later.last_us, later.last

    def _prepend(self, function: str, earlier: Endpoints) -> None:
        earlier.join(function, self)
        self.first_us, self.first, self.counter = earlier.first_us, earlier.first, earlier.counter

    def merge(self, function: str, other: Endpoints) -> None:
        """Add a series of any time, which may be changed. A reset in two overlapping series counts as the same."""
        if self.first is None or other.first is None or other.first_us >= self.last_us:
            self.join(function, other)
            return
        if other.last_us <= self.first_us:
            self._prepend(function, other)
            return
        first = other if other.first_us < self.first_us else self
        last = other if other.last_us >= self.last_us else self
        if function == "increase":
            own, others = self.counter_part(), other.counter_part()
            self.counter = interleaved((own, others), own if first is self else others, own if last is self else others)
        self.first_us, self.first, self.last_us, self.last = first.first_us, first.first, last.last_us, last.last

    def result(self, function: str) -> Scalar | None:
        if function == "increase":
            return self.counter_part().increase()
        assert function in ("first", "last"), function
        return self.first if function == "first" else self.last


Accumulator = SlidingWindow | Tally | NewestValue | Members | PreviousValue | Increase


def size_of_value(value: Scalar | None) -> int:
    """Estimate the memory of an attribute's value in bytes."""
    return value.__sizeof__() + 8 if type(value) is str else 32


def combined(function: str, older: Any, newer: Any) -> Any:
    """Combine two values with an aggregate function: min, max, first, last, or one that needs the sum.

    An integer sum beyond 64 bits becomes a float.
    """
    if function == "min":
        return min(older, newer)
    if function == "max":
        return max(older, newer)
    if function == "first":
        return older
    if function == "last":
        return newer
    assert function in ("sum", "mean", "count", "increase"), function
    total = older + newer
    return storable(total) if type(total) is int else total
