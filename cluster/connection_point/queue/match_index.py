"""Finds the notifications of one subscription in a long queue, without visiting those of the others.

A queue divides itself into numbered *parts*, and lists each part under the subscriptions that have a match in it.
Removing a notification does not update the index, so acknowledgements pay nothing. The index may therefore list parts
without a match, which the queue skips, and which `prune` deletes once they may be half of all.

Only a long queue has an index. A subscriber that keeps up pays nothing for it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Set

PRUNED_MIN = 64


class MatchIndex:
    __slots__ = ("_limit", "_parts", "_size")

    def __init__(self) -> None:
        self._parts: defaultdict[int, set[int]] = defaultdict(set)  # by subscription number
        self._size = 0  # the pairs of a subscription and a part
        self._limit = PRUNED_MIN  # the size at which it needs pruning

    @property
    def subscriptions(self) -> Collection[int]:
        """The numbers of all subscriptions that have a queued match, and perhaps of others."""
        return self._parts.keys()

    def add(self, part: int, subscriptions: Iterable[int]) -> bool:
        """Record that a part has matches of these subscriptions. Return whether the index needs pruning."""
        for number in subscriptions:
            if part not in (parts := self._parts[number]):
                parts.add(part)
                self._size += 1
        return self._size > self._limit

    def parts_of(self, subscriptions: Iterable[int]) -> list[int]:
        """Return, in ascending order, the parts that may have a match of one of these subscriptions."""
        return sorted(set[int]().union(*filter(None, map(self._parts.get, subscriptions))))

    def discard(self, subscriptions: Iterable[int]) -> None:
        """Record that these subscriptions have no queued match any more."""
        for number in subscriptions:
            self._size -= len(self._parts.pop(number, ()))

    def prune(self, existing: Set[int]) -> None:
        """Delete all parts but these."""
        remaining = ((number, set(filter(existing.__contains__, parts))) for number, parts in self._parts.items())
        self._parts = defaultdict(set, {number: parts for number, parts in remaining if parts})
        self._size = sum(map(len, self._parts.values()))
        self._limit = 2 * self._size + PRUNED_MIN
