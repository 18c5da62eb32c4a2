"""The two ways in which a thread calls into the blocking client's event loop: with and without waiting.

A thread switch costs far more than most calls. A call that needs no answer is therefore *posted*: it is queued, and a
burst of them wakes the event loop once. Posted calls run in order, and before any later `Call`.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from cluster.client.channel import closed
from cluster.client.notices import LOG

POSTED_MAX = 4096
"""How many posted calls may be queued. Beyond that, a caller waits for the event loop."""


class PostedCalls:
    """A bounded queue of functions for an event loop. It takes no lock, so signal handlers may use it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._functions: deque[Callable[[], object]] = deque()
        self._is_run_due = False
        self.is_open = False
        """Whether the event loop is sure to run even if the caller never waits for it."""

    def add(self, function: Callable[[], object]) -> bool:
        """Queue a function, from any thread. Return False if the caller must wait for the event loop instead."""
        if not self.is_open or len(self._functions) >= POSTED_MAX:
            return False
        self._functions.append(function)
        if not self._is_run_due:
            try:
                self._is_run_due = True
                self._loop.call_soon_threadsafe(self.run)
            except RuntimeError:  # the loop has just closed
                return False
            except BaseException:  # an interrupt, after which the next call must wake the loop
                self._is_run_due = False
                raise
        return True

    def run(self) -> None:
        """Run the queued functions, in the event loop. Later ones wait, so that they cannot starve the connection."""
        self._is_run_due = False
        for _ in range(len(self._functions)):
            try:
                self._functions.popleft()()
            except Exception:
                LOG.exception("a call of the blocking client has failed after it had returned")


class Call[T]:
    """A coroutine whose result another thread waits for.

    `asyncio.run_coroutine_threadsafe` would need another iteration of the event loop, and two chained futures.
    """

    _result: T
    _task: asyncio.Task[None]

    def __init__(self, coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, posted: PostedCalls) -> None:
        self._loop = loop
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()
        loop.call_soon_threadsafe(self._start, coroutine, posted)

    def result(self) -> T:
        """Wait for the coroutine, and cancel it if the caller is interrupted. Call this only once."""
        try:
            self._running.acquire()
        except BaseException:
            self.cancel()
            raise
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            self._error = None  # its traceback references this object, and the cycle would keep the client open

    def cancel(self) -> None:
        with contextlib.suppress(RuntimeError):  # a loop that has closed has cancelled its tasks
            self._loop.call_soon_threadsafe(lambda: self._task.cancel())

    def _start(self, coroutine: Coroutine[Any, Any, T], posted: PostedCalls) -> None:
        posted.run()
        self._task = asyncio.Task(self._run(coroutine), loop=self._loop, eager_start=True)

    async def _run(self, coroutine: Coroutine[Any, Any, T]) -> None:
        try:
            self._result = await coroutine
        except asyncio.CancelledError:
            self._error = closed()
        except BaseException as error:
            self._error = error
        self._loop.call_soon(self._running.release)  # after the writes that the coroutine has scheduled
