"""Spreads periodic work on all connections or sessions over the ticks of a second.

Visiting 10,000 connections at once would stall publications for 10 to 50 ms. Visiting each once a second still costs 5
% of a core, so an entry without a near deadline can rest: it is skipped for several passes.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import filterfalse
from typing import Final

from cluster.helpers.deadlines import NO_DEADLINE, Deadline

PASS_MS: Final = 1000
BATCH_MIN: Final = 64
"""Minimum number of connections or sessions that the periodic check visits per tick."""
BATCH_AFTER_SLEEP: Final = 1024
"""A process does not sleep for so long that the next batch would have more entries to check than this."""
REST_PASSES: Final = 10
REST_MS: Final = (REST_PASSES + 2) * PASS_MS
"""The longest time for which an idle connection or session may go without its periodic check."""


class Sweep[T]:
    """Iterates over a table in batches, one per tick, completing a pass within `pass_ms`. The table may change."""

    def __init__(self, table: Mapping[int, T], pass_ms: int = PASS_MS) -> None:
        self._pass_ms = pass_ms
        self._table = table
        self._keys: list[int] = []
        """The table's keys at the start of the current pass."""
        self._visited = self._passes = 0
        self._resting: set[int] = set()
        self._waking: dict[int, list[int]] = {}
        """The keys of resting entries, by the number (modulo REST_PASSES) of the pass that visits them next."""

    @property
    def is_complete(self) -> bool:
        """Whether the last batch has completed a pass over the whole table."""
        return self._visited >= len(self._keys)

    def batch(self, elapsed_ms: int) -> Iterator[T]:
        """Yield the next batch of entries, sized by the time since the last call."""
        if self.is_complete:
            self._keys, self._visited = list(self._table), 0
            self._passes += 1
            self._resting.difference_update(self._waking.pop(self._passes % REST_PASSES, ()))
        begin = self._visited
        self._visited += max(BATCH_MIN, len(self._keys) * elapsed_ms // self._pass_ms + 1)
        for key in filterfalse(self._resting.__contains__, self._keys[begin : self._visited]):
            entry = self._table.get(key)
            if entry is not None:
                yield entry

    def deadline_ms(self, now_ms: int, deadline_of: Callable[[T], Deadline]) -> Deadline:
        """Return when the next batch is due. Only in a table that one batch covers is each entry's deadline met."""
        table = self._table
        if len(table) <= BATCH_MIN and self.is_complete:
            return min((deadline_of(table[key]) for key in table.keys() - self._resting), default=NO_DEADLINE)
        rest_of_pass = 1 if self.is_complete else 1 - self._visited / len(self._keys)
        awake = max(len(table) - len(self._resting), 1)
        return now_ms + self._pass_ms * min(rest_of_pass, BATCH_AFTER_SLEEP / awake)

    def rest(self, key: int) -> None:
        """Mark an entry as idle, so that the next passes skip it.

        It is visited again once `wake` is called, and in any case within REST_MS. These visits are staggered by key.
        """
        self._resting.add(key)
        self._waking.setdefault(key % REST_PASSES, []).append(key)

    def wake(self, key: int) -> None:
        """Stop skipping an entry that `rest` has marked as idle."""
        self._resting.discard(key)
