"""Holds a queue's notifications as ranges of consecutive positions.

A client that acknowledges in order has one range, which grows at its end and shrinks at its start. A batch of
notifications is then added, sent and removed as one slice of two lists. Removing from the middle splits a range, and a
reservation (`reservations.py`) or a move leaves a gap between two.

A long queue has a `MatchIndex`, whose parts are the runs of PART_POSITIONS positions. Closing or pausing a subscription
then visits only the parts in which it has matches.
"""

from bisect import bisect
from collections.abc import Collection, Iterable, Iterator, Set
from itertools import chain, compress, count
from operator import attrgetter

import msgspec

from cluster.connection_point.durable.entries import Entries, Envelope, HeldMessage, OwedNotification, size_of
from cluster.connection_point.queue.match_index import MatchIndex
from cluster.helpers.empty import NO_LIST
from cluster.wire.columns import UINT32, unpack

RANGE_MAX = 1024
"""The most notifications in one range, which bounds the time to remove its first one or to split it."""
COST_SAMPLES = 16
INDEXED_FROM = 2048
"""A queue with more notifications is indexed until it is empty. That is twice the default window."""
PART_POSITIONS = 256

_first, _numbers = attrgetter("first"), attrgetter("numbers")


class _Range(msgspec.Struct, gc=False):
    first: int  # the position of `messages[0]`
    messages: list[HeldMessage]  # never empty
    envelopes: list[Envelope]  # as many
    size: int

    @property
    def positions(self) -> range:
        return range(self.first, self.first + len(self.messages))

    def part(self, begin: int, end: int) -> Entries:
        return Entries.of(self.messages[begin:end], self.envelopes[begin:end])

    def cost(self) -> int:
        step = len(self.messages) // COST_SAMPLES | 1  # odd, because two kinds of message often alternate
        sample = Entries.of(self.messages[::step], self.envelopes[::step])
        if step > 1 and not 3 * self.size <= 4 * step * sample.size <= 5 * self.size:  # a few large messages dominate
            sample = self.part(0, len(self.messages))
        return sample.cost() * self.size // sample.size

    def oldest_first(self) -> Iterator[OwedNotification]:
        return map(OwedNotification, count(self.first), self.messages, self.envelopes)

    def newest_first(self) -> Iterator[OwedNotification]:
        return reversed(list(self.oldest_first()))


class EntryRanges:
    """Notifications in ascending order of position. Reading works as with a dictionary by position."""

    __slots__ = ("_index", "_ranges", "count")

    def __init__(self) -> None:
        self._ranges: list[_Range] = NO_LIST
        self._index: MatchIndex | None = None
        self.count = 0

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(one.positions for one in self._ranges)

    def __contains__(self, position: int) -> bool:
        return self._range_of(position) is not None

    def __getitem__(self, position: int) -> OwedNotification:
        return self.slice(position, 1)[0]

    def get(self, position: int) -> OwedNotification | None:
        if (found := self._range_of(position)) is None:
            return None
        at = position - found.first
        return OwedNotification(position, found.messages[at], found.envelopes[at])

    def values(self) -> Iterator[OwedNotification]:
        return chain.from_iterable(map(_Range.oldest_first, self._ranges))

    def newest_first(self) -> Iterator[OwedNotification]:
        return chain.from_iterable(map(_Range.newest_first, reversed(self._ranges)))

    def ranges(self) -> Iterator[tuple[range, Entries]]:
        """Return the positions and the notifications of each range."""
        return ((one.positions, one.part(0, len(one.messages))) for one in self._ranges)

    @property
    def first_position(self) -> int | None:
        return self._ranges[0].first if self._ranges else None

    @property
    def oldest(self) -> OwedNotification | None:
        return self.get(self._ranges[0].first) if self._ranges else None

    def slice(self, first: int, most: int) -> list[OwedNotification]:
        """Return up to `most` notifications of one range from position `first` on, or none if `first` is missing."""
        if (found := self._range_of(first)) is None:
            return []
        begin = first - found.first
        end = begin + most
        return list(map(OwedNotification, count(first), found.messages[begin:end], found.envelopes[begin:end]))

    def positions_from(self, first: int) -> Iterator[int]:
        return chain.from_iterable(range(max(first, one.first), one.positions.stop) for one in self._ranges_from(first))

    def _ranges_from(self, position: int) -> Iterator[_Range]:
        """Return the ranges in order, without those that end before the one in which `position` would lie."""
        ranges = self._ranges
        return map(ranges.__getitem__, range(max(bisect(ranges, position, key=_first) - 1, 0), len(ranges)))

    def subscriptions(self) -> Collection[int]:
        """Return the numbers of all subscriptions that have a queued match, and perhaps of others."""
        if self._index is not None:
            return self._index.subscriptions
        return _subscriptions_in(chain.from_iterable(one.envelopes for one in self._ranges))

    def matching(self, subscriptions: Set[int], after: int = 0) -> Iterator[OwedNotification]:
        """Yield, in order, the notifications behind position `after` that match one of these subscriptions.

        The caller may narrow or remove each notification that it has got.
        """
        if not subscriptions or not self._ranges:
            return
        if (index := self._index) is None:
            yield from self._matching_between(subscriptions, after + 1, self._ranges[-1].positions.stop)
            return
        parts, has_found = index.parts_of(subscriptions), False
        for part in parts[bisect(parts, after // PART_POSITIONS - 1) :]:
            first = part * PART_POSITIONS
            if found := self._matching_between(subscriptions, max(first, after + 1), first + PART_POSITIONS):
                has_found = True
                yield from found
        if not has_found and not after:
            index.discard(subscriptions)

    def _matching_between(self, subscriptions: Set[int], first: int, stop: int) -> list[OwedNotification]:
        found: list[OwedNotification] = []
        for one in self._ranges_from(first):
            if one.first >= stop:
                break
            begin, end = max(first - one.first, 0), stop - one.first
            envelopes = one.envelopes[begin:end]
            matches = list(map(_numbers, envelopes))
            if hits := {numbers for numbers in set(matches) if not subscriptions.isdisjoint(unpack(UINT32, numbers))}:
                rows = map(OwedNotification, count(one.first + begin), one.messages[begin:end], envelopes)
                found += compress(rows, map(hits.__contains__, matches))
        return found

    def _range_of(self, position: int) -> _Range | None:
        ranges = self._ranges
        if not ranges:
            return None
        found = ranges[bisect(ranges, position, key=_first) - 1 if len(ranges) > 1 else 0]
        return found if 0 <= position - found.first < len(found.messages) else None

    def cost(self) -> int:
        """Estimate `Entries.cost` for all notifications, from a sample of each range."""
        return sum(map(_Range.cost, self._ranges))

    def fit(self, first: int, last: int, most: int, most_bytes: int) -> bool:
        """Return whether the notifications from position `first` to `last` are within both limits."""
        ranges = self._ranges
        for at in range(max(bisect(ranges, first, key=_first) - 1, 0), len(ranges)):
            one = ranges[at]
            if one.first > last:
                break
            begin, end = max(first - one.first, 0), min(last + 1 - one.first, len(one.messages))
            if end - begin == len(one.messages):
                most_bytes -= one.size
            else:
                most_bytes -= sum(map(size_of, one.messages[begin:end])) + sum(map(size_of, one.envelopes[begin:end]))
            most -= max(end - begin, 0)
            if most < 0 or most_bytes < 0:
                return False
        return True

    def add(self, first: int, entries: Entries) -> None:
        """Add notifications at the positions from `first` on, none of which is in the queue."""
        ranges = self._ranges = self._ranges or []
        at, added = len(ranges), len(entries.messages)
        self.count += added
        if self.count > INDEXED_FROM or self._index is not None:
            self._add_to_index(first, entries.envelopes)
        if at and first < ranges[-1].first:
            at = bisect(ranges, first, key=_first)
        if at:
            before = ranges[at - 1]
            if before.first + len(before.messages) == first and len(before.messages) + added <= RANGE_MAX:
                before.messages += entries.messages
                before.envelopes += entries.envelopes
                before.size += entries.size
                return
        whole = _Range(first, entries.messages.copy(), entries.envelopes.copy(), entries.size)
        if added <= RANGE_MAX:
            ranges.insert(at, whole)
            return
        parts = {first + begin: whole.part(begin, begin + RANGE_MAX) for begin in range(0, added, RANGE_MAX)}
        ranges[at:at] = [_Range(start, one.messages, one.envelopes, one.size) for start, one in parts.items()]

    def _add_to_index(self, first: int, envelopes: list[Envelope]) -> None:
        """Index notifications that are not in the ranges yet. The first call indexes the ranges too."""
        if self._index is None:
            self._index = MatchIndex()
            for one in self._ranges:
                _index_parts(self._index, one.first, one.envelopes)
        if _index_parts(self._index, first, envelopes):
            spans = (*(one.positions for one in self._ranges), range(first, first + len(envelopes)))
            self._index.prune(set(chain.from_iterable(map(_parts_of, spans))))

    def relabel(self, position: int, envelope: Envelope) -> None:
        """Replace the envelope of a notification by one with some of its matches."""
        found = self._range_of(position)
        assert found is not None, f"position {position} is not queued"
        found.size += envelope.size - found.envelopes[position - found.first].size
        found.envelopes[position - found.first] = envelope

    def remove(self, first: int, last: int) -> list[tuple[int, Entries]]:
        """Remove the notifications from position `first` to `last`, of which some may be missing.

        Returns each removed range with its first position.
        """
        ranges, removed = self._ranges, []
        at = max(bisect(ranges, first, key=_first) - 1, 0) if len(ranges) > 1 else 0
        while at < len(ranges) and (one := ranges[at]).first <= last:
            length = len(one.messages)
            begin, end = max(first - one.first, 0), min(last + 1 - one.first, length)
            if begin >= end:
                at += 1
                continue
            taken = one.part(begin, end)
            removed.append((one.first + begin, taken))
            self.count -= end - begin
            if end - begin == length:
                del ranges[at]
                continue
            if begin and end < length:
                tail = one.part(end, length)
                ranges.insert(at + 1, _Range(one.first + end, tail.messages, tail.envelopes, tail.size))
                one.size -= tail.size
                end = length
            elif not begin:
                one.first += end
            one.size -= taken.size
            del one.messages[begin:end], one.envelopes[begin:end]
            at += 1
        if not ranges:
            self._ranges, self._index = NO_LIST, None
        return removed


def _subscriptions_in(envelopes: Iterable[Envelope]) -> set[int]:
    return set(unpack(UINT32, b"".join(set(map(_numbers, envelopes)))))


def _parts_of(positions: range) -> range:
    return range(positions.start // PART_POSITIONS, (positions.stop - 1) // PART_POSITIONS + 1)


def _index_parts(index: MatchIndex, first: int, envelopes: list[Envelope]) -> bool:
    """Index the notifications from position `first` on, and return whether the index needs pruning."""
    needs_pruning = False
    for part in _parts_of(range(first, first + len(envelopes))):
        begin = part * PART_POSITIONS - first
        needs_pruning = index.add(part, _subscriptions_in(envelopes[max(begin, 0) : begin + PART_POSITIONS]))
    return needs_pruning
