"""Finds one page of the retained messages that match a filter, in the order of their ids."""

from bisect import bisect_right
from collections.abc import Iterable, Set

from cluster.connection_point.retained.index import EntryId, intersection
from cluster.connection_point.retained.store import OVERHEAD_BYTES, RetainedStore, attributes_of, outward
from cluster.language import normal_matches
from cluster.language.normal import NormalForm
from cluster.messages import RetainedPublication
from cluster.wire.pieces import once_if_large
from cluster.wire.split import READINGS, readings_in

SORTED_MAX = 2_000
"""The most candidate ids that a search sorts. More are picked from the store's sorted ids, at about 0.1 µs per id."""
IDS_PER_LOOK = 16
"""Selecting this many candidates costs about as much as evaluating a small filter once."""

_attributes_of = once_if_large(attributes_of)


class RetainedSearch:
    """An incremental search that produces one page of the retained messages that match a filter.

    The search may miss publications that are added after its first step. The subscription receives those live.
    """

    def __init__(
        self, form: NormalForm, after: EntryId | None, *, most: int, most_bytes: int, most_looked_at: int, cost: int
    ) -> None:
        self.form = form
        self.cost = cost
        """The cost of evaluating the filter once, relative to a small filter."""
        self.after = after  # the id of the last candidate tested
        self._most = most
        self._bytes_left = most_bytes
        self._looks_left = most_looked_at  # a look is one test of the filter on one candidate
        self._sorted: list[EntryId] | None = None  # the candidates, if they are few
        self._sets: list[Set[EntryId]] | None = None  # the sets that all contain each candidate
        self.wait_after: EntryId | None = None
        """The page waits for the live copies of its results after this id (`in_flight.py`); None for no wait."""
        self.found: list[RetainedPublication] = []
        self.ended = False
        self.is_blocked = False
        """Whether the search waits for a publication that has no version yet, and may therefore still be dropped."""

    @property
    def full(self) -> bool:
        """Whether the page is ready to send, because the search has ended or reached a size or scan limit."""
        return self.ended or len(self.found) >= self._most or self._bytes_left <= 0 or self._looks_left <= 0

    @property
    def awaited(self) -> list[RetainedPublication]:
        """The results that must not be in flight when the page is sent."""
        after = self.wait_after
        return [one for one in self.found if after is not None and (one.publisher, one.instance, one.sequence) > after]

    def step(self, store: RetainedStore, now_ms: int, looks: int) -> int:
        """Test up to `looks` more candidates, and return the cost in evaluations of a small filter."""
        selecting = self._select(store, now_ms) if self._sets is None else 0
        count = 0
        self.is_blocked = False
        for entry_id, entry in store.entries(self._candidates(store), now_ms):
            if count >= looks or self.full:
                break
            if not entry.decided:
                self.is_blocked = True
                break
            count += 1
            self._looks_left -= 1
            self.after = entry_id
            attributes = _attributes_of(entry.payload)
            if READINGS in attributes:
                readings = readings_in(attributes)
                count += len(readings)
                is_match = any(normal_matches(self.form, reading) for reading in readings)
            else:
                is_match = normal_matches(self.form, attributes)
            if is_match:
                self.found.append(outward(entry_id, entry, now_ms))
                publisher, _, _ = entry_id
                self._bytes_left -= len(entry.payload) + len(publisher) + OVERHEAD_BYTES
        else:
            self.ended = True
        return max(count, 1) * self.cost + selecting

    def _select(self, store: RetainedStore, now_ms: int) -> int:
        """Look up the candidates in the index, and return the work done."""
        self._sets = store.index.candidates(self.form, now_ms)
        if self._sets is None:
            return 0
        if len(self._sets[0]) <= SORTED_MAX:
            self._sorted = sorted(intersection(self._sets))
        return len(self._sets[0]) // IDS_PER_LOOK

    def _candidates(self, store: RetainedStore) -> Iterable[EntryId]:
        if self._sorted is not None:
            return self._sorted if self.after is None else self._sorted[bisect_right(self._sorted, self.after) :]
        ids = store.ids_after(self.after)
        for one in self._sets or ():
            ids = filter(one.__contains__, ids)
        return ids
