"""Which sequences have come: `Ranges` keeps a set of numbers, `Watermarks` the last one of each publisher.

Watermarks find what comes twice after a fault. A publisher's publications come everywhere in the order of their
sequences, also those that are sent again. So one at or below the last sequence that came is a double, or was overtaken
by a later one and is not to be delivered any more.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import ItemsView, Iterable, Sequence
from typing import Any

Key = tuple[str, int]
"""A publisher and its instance."""


class Ranges:
    """A set of numbers, kept as ranges (first, last): small where neighbours are mostly in it together.

    The ranges ascend, and no two overlap or touch.
    """

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._first: list[int] = []
        self._last: list[int] = []
        for first, last in ranges:
            self._first.append(first)
            self._last.append(last)
        self.check()

    def __len__(self) -> int:
        """Return how many ranges there are."""
        return len(self._first)

    def __contains__(self, number: int) -> bool:
        place = bisect_right(self._first, number) - 1
        return place >= 0 and number <= self._last[place]

    def below(self, number: int) -> int:
        """Return how many ranges begin at or below the number."""
        return bisect_right(self._first, number)

    def pairs(self) -> list[tuple[int, int]]:
        """Return the ranges."""
        return list(zip(self._first, self._last, strict=True))

    def add_all(self, first: int, last: int) -> None:
        """Put all numbers from `first` to `last` in, none of which is."""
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

    def add(self, number: int) -> None:
        """Put a number in. Cost: O(log n) to find the place, O(n) words to move."""
        place = bisect_right(self._first, number)
        if place and number <= self._last[place - 1]:
            return
        joins_before = place > 0 and self._last[place - 1] == number - 1
        joins_after = place < len(self._first) and self._first[place] == number + 1
        if joins_before and joins_after:
            self._last[place - 1] = self._last[place]
            del self._first[place], self._last[place]
        elif joins_before:
            self._last[place - 1] = number
        elif joins_after:
            self._first[place] = number
        else:
            self._first.insert(place, number)
            self._last.insert(place, number)

    def add_range(self, first: int, last: int) -> None:
        """Put in all numbers from first to last. Cost: as `add`."""
        low = bisect_left(self._last, first - 1)
        high = bisect_right(self._first, last + 1)
        if low < high:
            first, last = min(first, self._first[low]), max(last, self._last[high - 1])
        self._first[low:high] = [first]
        self._last[low:high] = [last]

    def forget(self, upto: int) -> None:
        """Take out everything at or below the number."""
        place = bisect_left(self._last, upto + 1)
        del self._first[:place], self._last[:place]
        if self._first and self._first[0] <= upto:
            self._first[0] = upto + 1

    def check(self) -> None:
        """Assert what always holds."""
        for place, (first, last) in enumerate(zip(self._first, self._last, strict=True)):
            assert first <= last, f"a range from {first} to {last}"
            assert place == 0 or self._last[place - 1] < first - 1, f"{first} touches the range before it"


class Watermarks:
    """Publisher and instance -> the last sequence that came; of the `limit` publishers that were heard last."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._upto: OrderedDict[Key, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._upto)

    def copy(self) -> Watermarks:
        """Return one that goes its own way from here."""
        twin = Watermarks(self._limit)
        twin._upto = self._upto.copy()
        return twin

    def items(self) -> ItemsView[Key, int]:
        """Return every publisher with the last sequence that came."""
        return self._upto.items()

    def upto(self, key: Key) -> int:
        """Return the last sequence that came, 0 for none."""
        return self._upto.get(key, 0)

    def raise_to(self, key: Key, sequence: int) -> bool:
        """Take note of a publication; tell whether it is new."""
        if sequence <= self._upto.get(key, 0):
            return False
        self._upto[key] = sequence
        self._upto.move_to_end(key)
        if len(self._upto) > self._limit:
            self._upto.popitem(last=False)
        return True

    def take(self, of_run: Iterable[tuple[Any, ...]], sequences: Iterable[int]) -> set[int]:
        """Take note of publications in their order; return the places of those that are doubles.

        of_run: per publication its run, which begins with the publisher and its instance; the same object for those of
        one run. About 60 ns a publication.
        """
        doubles: set[int] = set()
        marks = self._upto
        current: tuple[Any, ...] = ()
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
                doubles.add(place)
            else:
                upto = sequence
        if current:
            marks[key] = upto
        while len(marks) > self._limit:
            marks.popitem(last=False)
        return doubles

    def take_runs(self, runs: Iterable[tuple[Any, ...]], run_of: Sequence[int], sequences: Sequence[int]) -> set[int]:
        """Do what `take` does at about a microsecond a run, however long it is.

        Args:
            runs: Each begins with the publisher and its instance.
            run_of: For each publication the index of its run, ascending.
            sequences: For each publication its sequence, ascending within a run.
        """
        duplicates: set[int] = set()
        begin = 0
        for at, run in enumerate(runs):
            end = bisect_right(run_of, at, begin)
            if end > begin:
                duplicates.update(range(begin, bisect_right(sequences, self.upto(run[:2]), begin, end)))
                self.take((run,), (sequences[end - 1],))
            begin = end
        return duplicates
