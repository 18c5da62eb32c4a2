"""Periodic work on all connections or sessions, spread over the ticks of a second.

Visiting 10,000 connections at once takes 10 to 50 ms, and every publication would wait that long.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, Generic, TypeVar

T = TypeVar("T")

PASS_MS: Final = 1000
PORTION_MIN: Final = 64
"""A table with no more entries is visited whole with each tick."""


class Sweep(Generic[T]):
    """Visits the entries of a table, a portion with each tick. The table may change at any time.

    pass_ms: how long a pass over all entries takes at most.
    _keys: of the entries that the table had when this pass began. _visited: how many of them have had their turn.
    """

    def __init__(self, table: Mapping[int, T], pass_ms: int = PASS_MS) -> None:
        self._pass_ms = pass_ms
        self._table = table
        self._keys: list[int] = []
        self._visited = 0

    @property
    def is_complete(self) -> bool:
        """Whether the last portion has ended a pass."""
        return self._visited >= len(self._keys)

    def portion(self, elapsed_ms: int) -> Iterator[T]:
        """Yield the entries whose turn it is. elapsed_ms: since the last call."""
        if self.is_complete:
            self._keys, self._visited = list(self._table), 0
        begin = self._visited
        self._visited += max(PORTION_MIN, len(self._keys) * elapsed_ms // self._pass_ms + 1)
        for key in self._keys[begin : self._visited]:
            entry = self._table.get(key)
            if entry is not None:
                yield entry
