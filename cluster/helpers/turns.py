"""Splits long work on an event loop into turns, between which other tasks run."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable

TURN_S = 0.003


class Turn:
    """The time that one job may use in each iteration of the event loop. The job's tasks share one instance."""

    __slots__ = ("_until_s",)

    def __init__(self) -> None:
        self._until_s = 0.0

    def is_over(self) -> bool:
        """Return whether the job must wait for the next iteration. The first call in an iteration starts the turn."""
        # Use `time.monotonic`, because uvloop's `loop.time()` does not advance within an iteration.
        if self._until_s:
            return self._until_s < time.monotonic()
        self._until_s = time.monotonic() + TURN_S
        asyncio.get_running_loop().call_soon(self._end)
        return False

    async def wait(self) -> None:
        """Return at once if the turn has time left, and otherwise in a later iteration."""
        while self.is_over():
            await asyncio.sleep(0)

    def _end(self) -> None:
        self._until_s = 0.0


async def in_turns[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over the items, letting other tasks run every TURN_S seconds."""
    turn = Turn()
    for item in items:
        while turn.is_over():  # `wait` would cost a coroutine for each item
            await asyncio.sleep(0)
        yield item
