"""Tracks the last sequence number written to the on-disk log for each publisher.

It also tracks which publications had no match. A publisher's *watermark* is the last sequence that a record covers.
Every publication up to the watermark was released, and was either written, unmatched, or lost to a full disk.

After a recovery, a retransmitted publication that was written is delivered again, because its notifications may have
been lost. One that was unmatched is not delivered even if a new subscription matches it, because its row could no
longer be written in order. Output records (`MatchedRun`) identify the unmatched publications, including those between
records. Only the few that can still be retransmitted are tracked.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, compress

from cluster.helpers import fast_paths
from cluster.messages.matched import Matched
from cluster.wire.columns import UINT32, unpack
from cluster.wire.sequences import Ranges

Key = tuple[str, int]
"""A publisher's name and instance."""


class WrittenMarks:
    """Each publisher's last sequence number in the on-disk log, from the least to the most recently written."""

    def __init__(self, upto: Mapping[Key, int] | None = None) -> None:
        self.upto: OrderedDict[Key, int] = OrderedDict(upto or {})
        self.unmatched: dict[Key, Ranges] = {}
        """Per publisher, the sequence numbers that matched nothing. Their retransmissions are not delivered."""

    def __len__(self) -> int:
        return len(self.upto)

    def add(self, matched: Matched) -> None:
        """Update the watermarks from an output record. Each publisher's records must be passed in order."""
        self._add(matched, range(len(matched.runs)))

    def take_all(self, records: Sequence[Matched]) -> list[Key]:
        """Update the watermarks from output records. Return their publishers, with the most recent one last.

        A run has no effect once a later one reports it as acknowledged. Skipping those leaves one run per device.
        """
        settled: dict[Key, int] = {}  # per publisher, the acknowledged sequence number that its latest run reports
        effective: list[tuple[Matched, list[int]]] = []  # records with the indexes of their relevant runs
        for matched in reversed(records):
            indexes = []
            at = len(matched.runs)
            for run in reversed(matched.runs):
                at -= 1
                key = run.publisher, run.instance
                if key not in settled:
                    settled[key] = run.settled
                elif run.first_sequence + run.count - 1 <= settled[key]:
                    continue
                indexes.append(at)
            if indexes:
                effective.append((matched, indexes[::-1]))
        for matched, indexes in reversed(effective):
            self._add(matched, indexes)
        return list(reversed(settled))

    def _add(self, matched: Matched, indexes: Iterable[int]) -> None:
        """Update the watermarks from `matched.runs[index]`, for each of the indexes."""
        places: set[int] = set()
        for one in matched.hits:
            places.update(compress(unpack(UINT32, one.matched), unpack(UINT32, one.notifications)))
        hits = sorted(places)
        firsts = [0, *accumulate([run.count for run in matched.runs])]
        for at in indexes:
            run, first = matched.runs[at], firsts[at]
            key = run.publisher, run.instance
            self._raise_watermark(key, run.first_sequence + run.count - 1)
            is_single = fast_paths.ENABLED and run.count == 1
            if is_single and run.settled == run.first_sequence - 1 and not run.skipped and first in places:
                self.unmatched.pop(key, None)  # fast path for a device's matched reading
                continue
            ranges = self.unmatched.get(key) or Ranges()
            # The gaps between the hits are unmatched: a run of 10 to 14 with a hit at 12 adds 10..11 and 13..14.
            shift = run.first_sequence - first  # converts a batch position to a sequence number
            decided = first + run.skipped  # the first batch position that is not classified yet
            if run.since:  # the publications between the previous record and this run had no match
                _add_range(ranges, run.since, decided - 1 + shift)
            stop = first + run.count
            for place in hits[bisect_left(hits, decided) : bisect_left(hits, stop)]:
                _add_range(ranges, decided + shift, place - 1 + shift)
                decided = place + 1
            _add_range(ranges, decided + shift, stop - 1 + shift)
            ranges.forget(run.settled)  # acknowledged publications are never retransmitted
            self._set_unmatched(key, ranges)

    def put(self, key: Key, upto: int, unmatched: Iterable[tuple[int, int]]) -> None:
        """Raise a publisher's last written sequence number, and replace its ranges of unmatched publications."""
        self._raise_watermark(key, upto)
        self._set_unmatched(key, Ranges(unmatched))

    def merge(self, other: WrittenMarks) -> None:
        """Merge in the watermarks from another exit point's log."""
        for key, upto in other.upto.items():
            self._raise_watermark(key, upto)
        for key, ranges in other.unmatched.items():
            own = self.unmatched.setdefault(key, Ranges())
            for first, last in ranges.pairs():
                own.add_range(first, last)

    def remove(self, key: Key) -> bool:
        """Stop tracking a publisher, and return whether it was tracked."""
        self.unmatched.pop(key, None)
        return self.upto.pop(key, None) is not None

    def evict_oldest(self) -> None:
        """Evict the least recently written publisher."""
        key, _ = self.upto.popitem(last=False)
        self.unmatched.pop(key, None)

    def _raise_watermark(self, key: Key, upto: int) -> None:
        self.upto[key] = max(upto, self.upto.get(key, 0))
        self.upto.move_to_end(key)

    def _set_unmatched(self, key: Key, ranges: Ranges) -> None:
        if len(ranges):
            self.unmatched[key] = ranges
        else:
            self.unmatched.pop(key, None)


def _add_range(ranges: Ranges, first: int, last: int) -> None:
    if first <= last:
        ranges.add_range(first, last)
