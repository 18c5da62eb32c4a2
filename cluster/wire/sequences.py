"""Track sequence numbers: `Ranges` stores a set of them, and `Watermarks` the highest from each publisher.

Watermarks deduplicate after a failure. A publisher's publications arrive in sequence order everywhere, even when they
are retransmitted. A publication at or below the watermark is therefore a duplicate, or was overtaken by a later one and
must no longer be delivered.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import ItemsView, Iterable, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any

Key = tuple[str, int]
"""A publisher's client id and instance number."""

_origin = itemgetter(0, 1)


def consecutive(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Return the (first, last) of each stretch in which the numbers rise by one. There must be at least one number."""
    ranges = []
    first = last = numbers[0]
    for number in numbers[1:]:
        if number != last + 1:
            ranges.append((first, last))
            first = number
        last = number
    return [*ranges, (first, last)]


class Ranges:
    """A set of integers stored as sorted, inclusive (first, last) ranges that neither overlap nor touch."""

    __slots__ = ("_first", "_last")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._first: list[int] = []
        self._last: list[int] = []
        for first, last in ranges:
            self._first.append(first)
            self._last.append(last)
        self.check()

    def __len__(self) -> int:
        """Return the number of ranges, not of integers."""
        return len(self._first)

    def __contains__(self, number: int) -> bool:
        place = bisect_right(self._first, number) - 1
        return place >= 0 and number <= self._last[place]

    def below(self, number: int) -> int:
        """Return the number of ranges that start at or below `number`."""
        return bisect_right(self._first, number)

    def pairs(self) -> list[tuple[int, int]]:
        return list(zip(self._first, self._last, strict=True)) if self._first else []

    def add_all(self, first: int, last: int) -> None:
        """Add the integers from `first` to `last`, none of which may be in the set already."""
        assert first <= last, f"a range from {first} to {last}"
        place = bisect_right(self._first, first)
        assert place == 0 or self._last[place - 1] < first, f"{first} is in already"
        assert place == len(self._first) or last < self._first[place], f"{last} is in already"
        if place < len(self._first) and self._first[place] == last + 1:
            last = self._last[place]
            del self._first[place], self._last[place]
        if place and self._last[place - 1] == first - 1:
            self._last[place - 1] = last
        else:
            self._first.insert(place, first)
            self._last.insert(place, last)

    def add_range(self, first: int, last: int) -> None:
        low = bisect_left(self._last, first - 1)  # the ranges from `low` to before `high` overlap or touch the new one
        high = bisect_right(self._first, last + 1)
        if low < high:
            first, last = min(first, self._first[low]), max(last, self._last[high - 1])
        self._first[low:high] = [first]
        self._last[low:high] = [last]

    def forget(self, upto: int) -> None:
        """Remove all integers at or below `upto`."""
        place = bisect_left(self._last, upto + 1)
        del self._first[:place], self._last[:place]
        if self._first and self._first[0] <= upto:
            self._first[0] = upto + 1

    def check(self) -> None:
        for place, (first, last) in enumerate(zip(self._first, self._last, strict=True)):
            assert first <= last, f"a range from {first} to {last}"
            assert place == 0 or self._last[place - 1] < first - 1, f"{first} touches the range before it"


class Watermarks:
    """The highest sequence number seen from each of the `limit` most recently active publisher instances."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._upto: OrderedDict[Key, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._upto)

    def copy(self) -> Watermarks:
        twin = Watermarks(self._limit)
        twin._upto = self._upto.copy()
        return twin

    def items(self) -> ItemsView[Key, int]:
        return self._upto.items()

    def latest(self, count: int) -> list[tuple[Key, int]]:
        """Return the watermarks of the most recently active publishers, oldest first."""
        return list(islice(reversed(self._upto.items()), count))[::-1]

    def upto(self, key: Key) -> int:
        """Return the highest sequence number seen from the publisher, or 0."""
        return self._upto.get(key, 0)

    def of(self, runs: Iterable[tuple[Any, ...]]) -> dict[Key, int]:
        """Return the watermarks of the publishers of `runs`, which are tuples that start with (publisher, instance)."""
        upto = self._upto.get
        return {key: upto(key, 0) for key in map(_origin, runs)}

    def raise_to(self, key: Key, sequence: int) -> bool:
        """Record a publication, and return whether it is new rather than a duplicate."""
        if sequence <= self._upto.get(key, 0):
            return False
        self._upto[key] = sequence
        self._upto.move_to_end(key)
        if len(self._upto) > self._limit:
            self._evict()
        return True

    def _evict(self) -> None:
        self._upto.popitem(last=False)

    def discard(self, key: Key) -> bool:
        """Stop tracking a publisher, and return whether it was tracked."""
        return self._upto.pop(key, None) is not None

    def take(self, of_run: Iterable[tuple[Any, ...]], sequences: Iterable[int]) -> set[int]:
        """Record publications in order, and return the indices of the duplicates. Takes about 60 ns per publication.

        Args:
            of_run: For each publication, a tuple that starts with (publisher, instance). Publications of the same run
                must share one tuple object.
        """
        duplicates: set[int] = set()
        marks = self._upto
        current: tuple[Any, ...] = ()  # the run whose watermark is cached in `upto`
        key: Key = ("", 0)
        upto = 0
        for place, (run, sequence) in enumerate(zip(of_run, sequences, strict=True)):
            if run is not current:
                if current:
                    marks[key] = upto
                current = run
                key = run[:2]
                upto = marks.get(key, 0)
                if upto:
                    marks.move_to_end(key)
            if sequence <= upto:
                duplicates.add(place)
            else:
                upto = sequence
        if current:
            marks[key] = upto
        while len(marks) > self._limit:
            self._evict()
        return duplicates

    def take_runs(self, runs: Iterable[tuple[Any, ...]], run_of: Sequence[int], sequences: Sequence[int]) -> set[int]:
        """Record batches of publications, and return the indices of the duplicates.

        This is like `take`, but costs about a microsecond per run of one publisher's consecutive publications.

        Args:
            runs: Tuples that start with (publisher, instance).
            run_of: Each publication's index into `runs`, ascending.
            sequences: Each publication's sequence number, ascending within a run.
        """
        duplicates: set[int] = set()
        begin = 0
        for at, run in enumerate(runs):
            end = bisect_right(run_of, at, begin)
            if end > begin:
                key = run[:2]
                if sequences[begin] <= (upto := self._upto.get(key, 0)):
                    duplicates.update(range(begin, bisect_right(sequences, upto, begin, end)))
                    self.take((run,), (sequences[end - 1],))  # unlike `raise_to`, this always marks it as active
                else:
                    self.raise_to(key, sequences[end - 1])
            begin = end
        return duplicates
