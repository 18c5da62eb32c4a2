"""Processes that wait to become a slice: started and warm, so that one that dies is soon replaced.

A spare has loaded all that any layer needs, the compiled matching code as well; what is left is to open its ports and
to join. As many are kept as the configuration says. One that was taken is replaced when the recovery or change that
took it is over, as both need the processor. Where no spare is warm, one that is still loading is taken: it is ready
sooner than a new process.

When a cluster starts, the launcher makes a process for each slice, at the same time as the coordinator's. Those are
taken first.

Spares outlive the coordinator's process. Its next incarnation takes over those that say that they are free.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

REFILL_S = 0.5
"""Between two looks whether the recovery or change that took a spare is over. With a spare a slice starts in 0.2 s."""
CALM_S = 30.0
"""A spare that was taken is replaced after this time, though the recovery or change goes on."""
RETRY_S = 30.0
"""How long to wait when a spare could not be started."""
AT_ONCE = 2
"""How many are started at the same time: each takes a processor for a second."""
PREFIX = "spare-"

log = logging.getLogger("kittiwake")


class _Spare:
    def __init__(self, actor: Any) -> None:
        self.actor = actor
        self.warm = False


class Spares:
    """Keeps spares and hands them out. count: how many to keep. incarnation: the coordinator's, for the names.

    make: returns a new actor of this name. kill: ends one. Both block.
    calm: tells whether the cluster has the sizes asked for, and neither a change nor a recovery is under way.
    first: names and actors of processes that were made for the slices that the cluster begins with.
    """

    def __init__(
        self,
        count: int,
        incarnation: int,
        make: Callable[[str], Any],
        kill: Callable[[Any], None],
        calm: Callable[[], bool],
        first: Iterable[tuple[str, Any]] = (),
    ) -> None:
        self._count = count
        self._incarnation = incarnation
        self._make = make
        self._kill = kill
        self._calm = calm
        self._first = list(first)
        self._next = 1
        self._spares: dict[str, _Spare] = {}  # the oldest first
        self._expected = 0  # spares that are being made, or asked whether they are free
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: set[asyncio.TimerHandle] = set()
        self._closed = False

    def __len__(self) -> int:
        return len(self._spares)

    def begin(self, found: Iterable[tuple[str, Any]] = ()) -> None:
        """Start the spares. found: names and actors of spares that an earlier coordinator has left.

        Of these, and of the processes made for the first slices, those that are not needed are ended.
        """
        found = [*self._first, *found]
        self._first.clear()
        for name, actor in found:
            if self._expected < self._count:
                self._expected += 1
                self._run(self._adopt(name, actor))
            else:
                self._run(self._end(actor))
        self._fill()

    def take(self) -> tuple[str, Any] | None:
        """Return a spare's name and actor, a warm one if there is one; None if there is none at all."""
        if self._first:
            return self._first.pop(0)
        name = next((name for name, spare in self._spares.items() if spare.warm), next(iter(self._spares), None))
        if name is None:
            return None
        self._fill_when_calm(asyncio.get_running_loop().time() + CALM_S)
        return name, self._spares.pop(name).actor

    async def close(self) -> None:
        """End them all."""
        self._closed = True
        for timer in self._timers:
            timer.cancel()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for spare in self._spares.values():
            await self._end(spare.actor)
        self._spares.clear()

    async def _end(self, actor: Any) -> None:
        with contextlib.suppress(Exception):  # it may be dead
            await asyncio.to_thread(self._kill, actor)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)  # the loop itself holds tasks weakly
        task.add_done_callback(self._tasks.discard)

    def _fill_when_calm(self, latest: float) -> None:
        def due() -> None:
            if self._calm() or asyncio.get_running_loop().time() >= latest:
                self._fill()
            else:
                self._fill_when_calm(latest)

        self._later(REFILL_S, due)

    def _later(self, after_s: float, work: Callable[[], None]) -> None:
        def due() -> None:
            self._timers.discard(timer)
            work()

        if not self._closed:
            timer = asyncio.get_running_loop().call_later(after_s, due)
            self._timers.add(timer)

    def _fill(self) -> None:
        """Begin to start those that are missing, as many as may start at the same time."""
        starting = self._expected + sum(not spare.warm for spare in self._spares.values())
        missing = self._count - self._expected - len(self._spares)
        for _ in range(0 if self._closed else min(missing, AT_ONCE - starting)):
            name = f"{PREFIX}{self._incarnation}-{self._next}"
            self._next += 1
            self._expected += 1
            self._run(self._start(name))

    async def _start(self, name: str) -> None:
        try:
            actor = await asyncio.to_thread(self._make, name)
        except Exception as error:
            self._failed(error)
            return
        finally:
            self._expected -= 1
        await self._keep(name, actor)

    async def _adopt(self, name: str, actor: Any) -> None:
        try:
            free = await call(actor.free)
        except Exception as error:
            log.debug("spare %s of an earlier coordinator: %s", name, error)
            free = False
        finally:
            self._expected -= 1
        if free:
            await self._keep(name, actor)
        else:
            await self._end(actor)  # it is dead, or a slice that the view does not have
            self._fill()

    async def _keep(self, name: str, actor: Any) -> None:
        """Offer a spare until it is taken, or dies."""
        spare = self._spares[name] = _Spare(actor)
        try:
            await call(actor.warm)
            spare.warm = True
            self._fill()
            await call(actor.last)
        except Exception as error:
            if self._spares.pop(name, None) is not None:
                self._failed(error, RETRY_S if not spare.warm else REFILL_S)
                # It may be alive: Ray raises the same error for an actor that it cannot reach for a moment.
                await self._end(actor)

    def _failed(self, error: Exception, again_s: float = RETRY_S) -> None:
        log.warning("a spare has died or could not be started: %s", str(error).partition("\n")[0])
        self._later(again_s, self._fill)


async def call(method: Any) -> Any:
    """Call an actor's method; return what it returns."""
    return await method.remote()
