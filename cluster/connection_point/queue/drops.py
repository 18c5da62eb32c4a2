"""Counts the notifications that a client's queue has dropped, by reason, for metrics and for the client."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

import numpy as np

from cluster.connection_point.queue.chunk import Chunk
from cluster.helpers import fast_paths
from cluster.wire import columns
from cluster.wire.columns import UINT32

FEW_BYTES = 400
"""Columns of subscription numbers up to this size are processed in plain Python; numpy takes at least 20 µs."""
NOTHING: Final[Mapping[str, int]] = MappingProxyType({})


@dataclass(slots=True)
class Drops:
    """The notifications dropped for one reason since the last report to the client."""

    notifications: int = 0
    counts: dict[int, int] = field(default_factory=dict)
    """The number of drops by subscription number."""


class DropLog:
    """The notifications that one queue has dropped, until they are counted and reported to the client."""

    def __init__(self) -> None:
        self._unreported: dict[str, Drops] = {}
        self._uncounted: dict[str, int] = {}
        self.total = 0
        self.on_drop: Callable[[str, Chunk], None] | None = None
        """A callback that receives the reason and the notifications of every drop."""

    def __bool__(self) -> bool:
        """Return whether there are drops to report to the client."""
        return bool(self._unreported)

    def add(self, lost: Chunk, reason: str) -> None:
        """Record dropped notifications."""
        drops = self._unreported.get(reason)
        if drops is None:
            drops = self._unreported[reason] = Drops()
        notifications = len(lost)
        if fast_paths.ENABLED and len(lost.numbers) <= FEW_BYTES:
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
        """Return the number of drops since the last call, by reason, for the metrics."""
        if not self._uncounted:
            return NOTHING
        dropped, self._uncounted = self._uncounted, {}
        return dropped

    def take(self) -> dict[str, Drops]:
        """Return the drops since the last call, by reason, for the report to the client."""
        drops, self._unreported = self._unreported, {}
        return drops
