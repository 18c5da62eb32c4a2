"""Splits long work on an event loop into turns, between which other tasks run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

T = TypeVar("T")

TURN_S = 0.003


class Turn:
    """The time that one job may use in each iteration of the event loop. The job's tasks share one instance."""

    def __init__(self) -> None:
        self._until_s = 0.0

    async def wait(self) -> None:
        """Return at once if the turn has time left, and otherwise in a later iteration."""
        # Not the loop's clock: uvloop's stands still within an iteration.
        while 0 < self._until_s < time.monotonic():
            await asyncio.sleep(0)
        if not self._until_s:
            self._until_s = time.monotonic() + TURN_S
            asyncio.get_running_loop().call_soon(self._end)

    def _end(self) -> None:
        self._until_s = 0.0


async def in_turns(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over the items, letting other tasks run every TURN_S seconds."""
    until_s = time.monotonic() + TURN_S
    for item in items:
        yield item
        if time.monotonic() > until_s:
            await asyncio.sleep(0)
            until_s = time.monotonic() + TURN_S
