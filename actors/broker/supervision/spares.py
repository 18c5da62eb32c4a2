"""A pool of idle, preloaded processes (spares), so that a recovery or a new worker waits for no process.

A warm spare has loaded the modules of all layers and the compiled matching code, and only has to open its ports and
join. If no spare is warm, one that is still loading is used, since it is ready sooner than a new process. The pool is
refilled after the recovery or scaling operation finishes, so as not to compete with it for CPU.

While the coordinator expects more workers, the pool grows to their number. These spares start all at once, because the
coordinator expects no more workers than there are cores. They end when they have not been expected for HOLD_S.

At startup, the launcher creates the slices' processes in parallel with the coordinator. These are used first.

Spares outlive the coordinator's process, and its next incarnation adopts those that are still free.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from typing import Any

from actors.broker.process.tasks import Tasks

REFILL_S = 0.5
"""Interval between checks whether the current recovery or scaling has ended, so that the pool may be refilled."""
CALM_S = 30.0
"""Maximum delay before replacing a used spare process, even if the recovery or scaling is still running."""
RETRY_S = 30.0
HOLD_S = 60.0
"""How long a spare is kept after its worker was last expected, so that a varying load does not keep restarting it."""
UNREACHABLE_S = 0.2
"""The pause before a request is repeated that did not reach Ray's head or an actor."""
AT_ONCE = 2
"""Spare processes starting at once, unless more workers are expected. Each needs about one second of CPU time."""
PREFIX = "spare-"


log = logging.getLogger("kittiwake")


class _Spare:
    def __init__(self, actor: Any) -> None:
        self.actor = actor
        self.warm = False


class Spares:
    """Maintains a pool of `count` idle, preloaded processes (spares) for recovery and scaling.

    Args:
        incarnation: Makes the actor names unique, for example the coordinator's incarnation.
        make: Creates an actor with the given name. Blocking.
        kill: Kills an actor. Blocking.
        calm: Returns whether the cluster has its requested sizes and is neither scaling nor recovering.
        node: The id of the Ray node that `make` creates actors on, which becomes part of their names; or "".
        first: Names and actors of the processes that the launcher started for the first slices.
    """

    def __init__(
        self,
        count: int,
        incarnation: int | str,
        make: Callable[[str], Any],
        kill: Callable[[Any], None],
        calm: Callable[[], bool],
        first: Iterable[tuple[str, Any]] = (),
        node: str = "",
    ) -> None:
        self._count = count
        self._expected_until: list[float] = []  # the loop's time for each expected worker, latest first
        self._suffix = f"@{node}" if node else ""
        self._incarnation = incarnation
        self._make = make
        self._kill = kill
        self._calm = calm
        self._first = list(first)
        self._next = 1
        self._spares: dict[str, _Spare] = {}  # oldest first
        self._unreported: dict[str, Any] = {}  # the actors that a thread has created, until `_start` resumes
        self._pending = 0  # spares that are being created or adopted
        self._tasks = Tasks()
        self._timers: set[asyncio.TimerHandle] = set()
        self._closed = False

    @property
    def warm(self) -> int:
        """The number of spare processes that have finished loading."""
        return len(self._first) + sum(spare.warm for spare in self._spares.values())

    def any_warm(self) -> Any:
        return next((spare.actor for spare in self._spares.values() if spare.warm), None)

    @property
    def extra(self) -> int:
        """The number of loaded spares that exist only because more workers are expected."""
        return max(sum(spare.warm for spare in self._spares.values()) - self._count, 0)

    @property
    def _size(self) -> int:
        return max(self._count, len(self._expected_until))

    def expect(self, workers: int) -> None:
        """Keep at least this many spares for HOLD_S, or until they are taken. Call this regularly, also with 0.

        It starts none during a recovery or scaling operation, whose own processes need the CPU.
        """
        now, before = asyncio.get_running_loop().time(), self._size
        renewed = [now + HOLD_S] * workers if workers and self._calm() else []
        self._expected_until = renewed + [until for until in self._expected_until[len(renewed) :] if until > now]
        if self._size > before:
            self._fill()
        self._end_surplus()

    def resize(self, count: int) -> None:
        """Change the size of the pool. Surplus spares are killed, newest first; missing ones start once it is calm."""
        if count > self._count:
            self._fill_when_calm(asyncio.get_running_loop().time() + CALM_S)
        self._count = count
        self._end_surplus()

    def _end_surplus(self) -> None:
        for name in list(self._spares)[self._size :]:
            self._tasks.start(self._end(self._spares.pop(name).actor))

    def begin(self, found: Iterable[tuple[str, Any]] = ()) -> None:
        """Fill the pool of spare processes for the first time.

        Spares left over from startup or from the previous coordinator (`found`) are reused, or killed if surplus.
        """
        found = [*self._first, *found]
        self._first.clear()
        for name, actor in found:
            if self._pending < self._count:
                self._pending += 1
                self._tasks.start(self._adopt(name, actor))
            else:
                self._tasks.start(self._end(actor))
        self._fill()

    def take(self) -> tuple[str, Any] | None:
        """Take a spare process, preferably a fully loaded one, and return its name and actor, or None if none."""
        if self._first:
            return self._first.pop(0)
        del self._expected_until[:1]  # that worker has come, with or without a spare
        name = next((name for name, spare in self._spares.items() if spare.warm), next(iter(self._spares), None))
        if name is None:
            return None
        self._fill_when_calm(asyncio.get_running_loop().time() + CALM_S)
        return name, self._spares.pop(name).actor

    async def close(self) -> None:
        self._closed = True
        for timer in self._timers:
            timer.cancel()
        self._tasks.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        actors = [*(actor for _, actor in self._first), *(spare.actor for spare in self._spares.values())]
        self._first, self._spares = [], {}
        await asyncio.gather(*map(self._end, [*actors, *self._unreported.values()]))

    async def _end(self, actor: Any) -> None:
        with contextlib.suppress(Exception):  # it may already be dead
            await in_own_thread(self._kill, actor)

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
        """Start spare processes until the pool is full, a limited number at a time."""
        starting = self._pending + sum(not spare.warm for spare in self._spares.values())
        missing = self._size - self._pending - len(self._spares)
        at_once = max(AT_ONCE, len(self._expected_until))
        for _ in range(0 if self._closed else min(missing, at_once - starting)):
            name = f"{PREFIX}{self._incarnation}-{self._next}{self._suffix}"
            self._next += 1
            self._pending += 1
            self._tasks.start(self._start(name))

    async def _start(self, name: str) -> None:
        def make() -> None:
            actor = self._unreported[name] = self._make(name)
            if self._closed:  # `close` may have come too early to see the actor
                self._kill(actor)

        try:
            await in_own_thread(make)
        except Exception as error:
            self._failed(error)
            return
        finally:
            self._pending -= 1
        await self._keep(name, self._unreported.pop(name))

    async def _adopt(self, name: str, actor: Any) -> None:
        try:
            free = await call(actor.free)
        except asyncio.CancelledError:
            self._spares[name] = _Spare(actor)  # `close` kills it
            raise
        except Exception as error:
            log.debug("spare %s of an earlier coordinator: %s", name, error)
            free = False
        finally:
            self._pending -= 1
        if free:
            await self._keep(name, actor)
        else:
            await self._end(actor)  # dead, or a slice that is not in the view
            self._fill()

    async def _keep(self, name: str, actor: Any) -> None:
        """Keep a spare process in the pool until it is taken or dies."""
        spare = self._spares[name] = _Spare(actor)
        try:
            await call(actor.warm)
            spare.warm = True
            self._fill()
            await call(actor.last)
        except Exception as error:
            if self._spares.pop(name, None) is not None:
                self._failed(error, RETRY_S if not spare.warm else REFILL_S)
                # Kill it to be sure: Ray raises the same error for an actor that is only briefly unreachable.
                await self._end(actor)

    def _failed(self, error: Exception, again_s: float = RETRY_S) -> None:
        log.warning("a spare has died or could not be started: %s", str(error).partition("\n")[0])
        self._later(again_s, self._fill)


def node_of(name: str) -> str:
    """Return the Ray node id in a spare's name, or "" if Ray has placed the spare."""
    return name.partition("@")[2]


async def in_own_thread[T](work: Callable[..., T], *arguments: Any) -> T:
    """Run a blocking Ray call in a new thread.

    Such a call can hang while a machine is silent. In a shared thread pool, a few of them would delay all others.
    """
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(work(*arguments))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)


async def until_answered[T](request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request to Ray for as long as Ray's head or the actor is unreachable, which proves no death."""
    while True:
        try:
            return await request()
        except Exception as error:
            from ray.exceptions import ActorUnavailableError, GetTimeoutError, RpcError

            if not isinstance(error, ActorUnavailableError | GetTimeoutError | RpcError):
                raise
            await asyncio.sleep(UNREACHABLE_S)


async def call(method: Any, *arguments: Any) -> Any:
    """Call a Ray actor's method and return its result."""
    return await method.remote(*arguments)
