"""Periodic work on all connections or sessions, spread over the ticks of a second.

Visiting 10,000 connections at once takes 10 to 50 ms, and every publication would wait that long. Visiting each
every second still takes a twentieth of a core, so entries without a deadline rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import filterfalse
from typing import Final, Generic, TypeVar

T = TypeVar("T")

PASS_MS: Final = 1000
BATCH_MIN: Final = 64
"""A table with no more entries is visited whole with each tick."""
REST_PASSES: Final = 10
REST_MS: Final = (REST_PASSES + 2) * PASS_MS
"""An entry that rests is visited in one of REST_PASSES passes, and so again within REST_MS."""


class Sweep(Generic[T]):
    """Visits the entries of a table, a portion with each tick. The table may change at any time.

    pass_ms: how long a pass over all entries takes at most.
    _keys: of the entries that the table had when this pass began. _visited: how many of them have had their turn.
    _resting: the keys that are left out. _waking: these, by the pass in which their rest ends, modulo REST_PASSES.
    """

    def __init__(self, table: Mapping[int, T], pass_ms: int = PASS_MS) -> None:
        self._pass_ms = pass_ms
        self._table = table
        self._keys: list[int] = []
        self._visited = self._passes = 0
        self._resting: set[int] = set()
        self._waking: dict[int, list[int]] = {}

    @property
    def is_complete(self) -> bool:
        """Whether the last portion has ended a pass."""
        return self._visited >= len(self._keys)

    def batch(self, elapsed_ms: int) -> Iterator[T]:
        """Yield the entries whose turn it is. elapsed_ms: since the last call."""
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

    def rest(self, key: int) -> None:
        """Leave an entry out until `wake`, for less than REST_MS. Its key decides the pass, so they wake evenly."""
        self._resting.add(key)
        self._waking.setdefault(key % REST_PASSES, []).append(key)

    def wake(self, key: int) -> None:
        """Visit an entry in every pass again."""
        self._resting.discard(key)
