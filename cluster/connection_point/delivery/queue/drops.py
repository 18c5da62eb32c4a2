"""Notifications that a client's queue has dropped: counted for operators and for the client, by reason."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

import numpy as np

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.wire import columns
from cluster.wire.columns import UINT32

FEW_BYTES = 400
"""Up to so many bytes, subscription numbers are looked at one by one: a vector operation takes about 20 µs at least."""
NOTHING: Final[Mapping[str, int]] = MappingProxyType({})


@dataclass(slots=True)
class Drops:
    """Notifications dropped for one reason since the last report, and of which subscriptions (number -> how many)."""

    notifications: int = 0
    counts: dict[int, int] = field(default_factory=dict)


class DropLog:
    """What one queue has dropped.

    total: how many in all. on_drop: called with the reason and the notifications whenever some are dropped.
    """

    def __init__(self) -> None:
        self._unreported: dict[str, Drops] = {}
        self._uncounted: dict[str, int] = {}
        self.total = 0
        self.on_drop: Callable[[str, Chunk], None] | None = None

    def __bool__(self) -> bool:
        """Tell whether the client is to be told of something."""
        return bool(self._unreported)

    def add(self, lost: Chunk, reason: str) -> None:
        """Note that these notifications are dropped."""
        drops = self._unreported.get(reason)
        if drops is None:
            drops = self._unreported[reason] = Drops()
        notifications = len(lost)
        if len(lost.numbers) <= FEW_BYTES:
            for number in columns.unpack(UINT32, lost.numbers):
                drops.counts[number] = drops.counts.get(number, 0) + 1
        else:
            numbers, counts = np.unique(columns.u32(lost.numbers), return_counts=True)
            for number, count in zip(numbers.tolist(), counts.tolist(), strict=True):
                drops.counts[number] = drops.counts.get(number, 0) + count
        drops.notifications += notifications
        self.total += notifications
        self._uncounted[reason] = self._uncounted.get(reason, 0) + notifications
        if self.on_drop is not None:
            self.on_drop(reason, lost)

    def take_counts(self) -> Mapping[str, int]:
        """Return how many were dropped since the last call, by reason."""
        if not self._uncounted:
            return NOTHING
        dropped, self._uncounted = self._uncounted, {}
        return dropped

    def take(self) -> dict[str, Drops]:
        """Return what the client is to be told, by reason, once."""
        drops, self._unreported = self._unreported, {}
        return drops
