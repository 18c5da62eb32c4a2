"""The notifications that a durable session's client has not acknowledged, by position, and which positions are settled.

Positions are given in order. Each of them is unsettled, settled, or reserved for what a new subscription is given as
valid (`places.py`). Everything below the first position that is not settled is settled; above it, the settled ones are
kept as ranges.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

import msgspec

from cluster.config import Durable
from cluster.connection_point.durable.entries import OwedNotification, StoredNotification
from cluster.connection_point.journal import Append, Discard, Write
from cluster.wire.sequences import Ranges


class SharedUsage:
    """Bytes that all durable sessions of a connection point hold."""

    def __init__(self) -> None:
        self.bytes = 0


class UnsettledQueue:
    """The unsettled notifications of the session with this number.

    entries:   by position, ascending. bytes: what they cost to keep.
    next:      the position that is given next.
    stored:    everything up to this position is on disk, but for the positions in `unstored`: they were reserved, and
               filled after later ones.
    settled:   the settled positions above the first unsettled one.
    discarded: everything up to this position is settled, and removed from disk.
    _fresh:    notifications that are still to be written.
    _count:    how many were ever appended since the start; _ends: their bytes.
    """

    def __init__(self, number: int, usage: SharedUsage, config: Durable) -> None:
        self._number = number
        self._usage = usage
        self._config = config
        self.entries: OrderedDict[int, OwedNotification] = OrderedDict()
        self.bytes = 0
        self.next = 1
        self.stored = 0
        self.unstored: set[int] = set()
        self.settled = Ranges()
        self.discarded = 0
        self._fresh: list[OwedNotification] = []
        self._count = self._ends = 0

    def __len__(self) -> int:
        return len(self.entries)

    # Coming and going --------------------------------------------------------------------------------------------

    def push(self, entry: OwedNotification) -> OwedNotification:
        """Give a notification the next position."""
        entry.position = self.next
        self.next += 1
        self.add(entry)
        return entry

    def reserve(self, count: int) -> int:
        """Reserve `count` positions, to be filled later; return the first."""
        first = self.next
        self.next += count
        return first

    def add(self, entry: OwedNotification, *, stored: bool = False) -> None:
        """Keep a notification; it is to be written, unless it is `stored`."""
        size = entry.size
        self._append(entry)
        self.bytes += size
        self._usage.bytes += size
        if not stored:
            self._fresh.append(entry)

    def _append(self, entry: OwedNotification) -> None:
        self._count += 1
        self._ends += entry.size
        entry.count, entry.end = self._count, self._ends
        self.entries[entry.position] = entry

    def sort(self) -> None:
        """Put all into the order of their positions, after some were added below others. Takes a few milliseconds for
        some thousands."""
        for position in sorted(self.entries):
            self._append(self.entries.pop(position))

    def remove(self, position: int) -> None:
        """Remove a notification that is settled."""
        entry = self.entries.pop(position)
        self.bytes -= entry.size
        self._usage.bytes -= entry.size
        self.settled.add(position)

    def narrow(self, entry: OwedNotification, numbers: bytes) -> None:
        """Leave a notification to these subscriptions alone, fewer than before."""
        gained = len(entry.numbers) - len(numbers)
        entry.numbers = numbers
        self.bytes -= gained
        self._usage.bytes -= gained

    def end(self) -> None:
        """Remove everything, as the session has ended."""
        self._usage.bytes -= self.bytes
        self.bytes = 0
        self.entries.clear()

    # How much there is -------------------------------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """Whether there is more than the limits of a session, or of all sessions, allow."""
        config = self._config
        return (
            len(self.entries) > config.queue_messages
            or self.bytes > config.queue_bytes
            or self._usage.bytes > config.total_bytes
        )

    @property
    def half_empty(self) -> bool:
        """Whether less than half of what a session may have is used, and there is room for all sessions."""
        config = self._config
        return (
            2 * len(self.entries) < config.queue_messages
            and 2 * self.bytes < config.queue_bytes
            and self._usage.bytes < config.total_bytes
        )

    def extent(self, first: OwedNotification, position: int) -> tuple[int, int]:
        """Return how many notifications, and bytes, there are from the first one to that position, at the least; to
        the end of the queue if there is nothing at that position any more. (0, 0) if it lies before."""
        last = self.entries.get(position)
        if last is None:
            if position < first.position:
                return 0, 0
            last = self.entries[next(reversed(self.entries))]
        return last.count - first.count, last.end - (first.end - first.size)

    # On disk -----------------------------------------------------------------------------------------------------

    def upto(self, free: int | None) -> int:
        """Return the position up to which everything is settled. free: the first reserved one that is not filled."""
        upto = next(iter(self.entries)) - 1 if self.entries else self.next - 1
        return upto if free is None else min(upto, free - 1)

    def fresh_below_stored(self) -> list[int]:
        """Return the positions that are about to be written after later ones."""
        return [entry.position for entry in self._fresh if entry.position in self.unstored]

    def appends(self) -> list[Write]:
        """Return what writes the new notifications to disk, a segment for each run of positions without a gap."""
        writes: list[Write] = []
        fresh, self._fresh = sorted(self._fresh, key=lambda entry: entry.position), []
        begin = 0
        for end in range(1, len(fresh) + 1):
            if end < len(fresh) and fresh[end].position == fresh[end - 1].position + 1:
                continue
            encoded = msgspec.msgpack.encode([entry.to_store() for entry in fresh[begin:end]])
            writes.append(Append(self._number, fresh[begin].position, fresh[end - 1].position, encoded))
            begin = end
        return writes

    def discard(self, upto: int) -> list[Write]:
        """Return what removes everything up to this position from disk, as it is settled; nothing if that was done."""
        self.settled.forget(upto)
        if upto <= self.discarded:
            return []
        self.discarded = upto
        return [Discard(self._number, upto)]

    # Another home ------------------------------------------------------------------------------------------------

    def put_before(
        self,
        upto: int,
        following: int,
        settled: Iterable[tuple[int, int]],
        entries: Iterable[tuple[int, StoredNotification]],
    ) -> list[OwedNotification]:
        """Put the notifications of a former home before those that have come here; return the latter.

        upto, settled: which positions were settled there. following: the position that it would have given next.
        """
        own = list(self.entries.values())
        first = own[0].position if own else self.next
        begin = min((first, *(one for one, _ in self.settled.pairs())))
        assert following <= begin, "the former home has given positions of this one"
        self.discarded = upto
        self.settled.forget(upto)
        self.entries.clear()
        for position, one in entries:
            self.add(OwedNotification.stored(position, one))
        mine, self.settled = self.settled.pairs(), Ranges()
        for low, high in (*settled, (following, begin - 1), *mine):
            if low <= high and high > upto:
                self.settled.add_all(max(low, upto + 1), high)
        self.unstored.update(entry.position for entry in self._fresh if entry.position < begin)
        for entry in own:
            self._append(entry)
        return own

    def check(self) -> None:
        """Assert what holds of it alone; costly, for tests."""
        assert self.bytes == sum(entry.size for entry in self.entries.values())
        assert list(self.entries) == sorted(self.entries), "positions ascend"
        assert not any(position in self.settled for position in self.entries)
        entries = list(self.entries.values())
        assert [entry.count for entry in entries] == sorted(entry.count for entry in entries)
        self.settled.check()
