"""Holds a queue's notifications as ranges of consecutive positions.

A client that acknowledges in order has one range, which grows at its end and shrinks at its start. A batch of
notifications is then added, sent and removed as one slice of a list. Removing from the middle splits a range, and a
reservation (`reservations.py`) or a move leaves a gap between two.
"""

from bisect import bisect
from collections.abc import Iterator
from itertools import chain
from operator import attrgetter

from cluster.connection_point.durable.entries import OwedNotification
from cluster.helpers.empty import NO_LIST

RANGE_MAX = 1024
"""The most notifications in one list, which bounds the time to remove its first one or to split it."""

_position = attrgetter("position")


def _first_position(entries: list[OwedNotification]) -> int:
    return entries[0].position


class EntryRanges:
    """Notifications in ascending order of position. Reading works as with a dictionary by position."""

    __slots__ = ("_ranges", "count")

    def __init__(self) -> None:
        self._ranges: list[list[OwedNotification]] = NO_LIST  # none is empty
        self.count = 0

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        return map(_position, self.values())

    def __reversed__(self) -> Iterator[int]:
        return map(_position, self.newest_first())

    def __contains__(self, position: int) -> bool:
        return bool(self.slice(position, 1))

    def __getitem__(self, position: int) -> OwedNotification:
        return self.slice(position, 1)[0]

    def get(self, position: int) -> OwedNotification | None:
        found = self.slice(position, 1)
        return found[0] if found else None

    def values(self) -> Iterator[OwedNotification]:
        return chain.from_iterable(self._ranges)

    def newest_first(self) -> Iterator[OwedNotification]:
        return chain.from_iterable(map(reversed, reversed(self._ranges)))

    @property
    def oldest(self) -> OwedNotification | None:
        return self._ranges[0][0] if self._ranges else None

    def slice(self, first: int, count: int) -> list[OwedNotification]:
        """Return up to `count` notifications of one range from position `first` on, or none if `first` is missing."""
        ranges = self._ranges
        if not ranges or first < ranges[0][0].position:
            return []
        entries = ranges[bisect(ranges, first, key=_first_position) - 1 if len(ranges) > 1 else 0]
        begin = first - entries[0].position
        return entries[begin : begin + count]

    def add(self, entries: list[OwedNotification]) -> None:
        """Add notifications with consecutive positions, none of which is in the queue."""
        ranges = self._ranges = self._ranges or []
        first, at = entries[0].position, len(ranges)
        if at and first < ranges[-1][0].position:
            at = bisect(ranges, first, key=_first_position)
        if at and ranges[at - 1][-1].position + 1 == first and len(ranges[at - 1]) + len(entries) <= RANGE_MAX:
            ranges[at - 1] += entries
        else:
            for begin in range(0, len(entries), RANGE_MAX):
                ranges.insert(at + begin // RANGE_MAX, entries[begin : begin + RANGE_MAX])
        self.count += len(entries)

    def remove(self, first: int, last: int) -> list[list[OwedNotification]]:
        """Remove the notifications from position `first` to `last`, and return them as ranges. Some may be missing."""
        ranges, removed = self._ranges, []
        at = max(bisect(ranges, first, key=_first_position) - 1, 0) if len(ranges) > 1 else 0
        while at < len(ranges) and (start := ranges[at][0].position) <= last:
            entries = ranges[at]
            begin, end = first - start if first > start else 0, last + 1 - start
            if taken := entries[begin:end]:
                removed.append(taken)
                self.count -= len(taken)
            if begin and end < len(entries):
                ranges.insert(at + 1, entries[end:])
                end = len(entries)
            del entries[begin:end]
            if entries:
                at += 1
            else:
                del ranges[at]
        self._ranges = ranges or NO_LIST
        return removed

    def clear(self) -> None:
        self._ranges, self.count = NO_LIST, 0
