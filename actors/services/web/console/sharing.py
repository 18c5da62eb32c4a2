"""Shares work among the open consoles, so that ten pages cost the cluster no more than one."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Hashable
from dataclasses import dataclass
from typing import Any

from actors.services.web.conditions import ConditionAlarms
from actors.services.web.console.access import Caller, Unavailable

IDLE_S = 60.0
"""How long a user's view stays open after its last request."""
VIEWS_MAX = 200
"""Beyond this many views, only operators get another one."""

log = logging.getLogger("kittiwake.web")


class SharedAnswers:
    """Coalesces identical requests, and briefly caches their result or error."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, asyncio.Future[Any]] = {}
        self._pending: set[asyncio.Future[Any]] = set()

    async def get[T](self, key: Hashable, ask: Callable[[], Awaitable[T]], keep_s: float) -> T:
        """Call `ask`, and cache its result under `key` for `keep_s` seconds. Concurrent callers share one call."""

        def expire(done: asyncio.Future[T]) -> None:
            if self._answers.get(key) is done:
                self.discard(key)

        def expire_later(done: asyncio.Future[T]) -> None:
            self._pending.discard(done)
            if not done.cancelled():
                done.exception()  # retrieve the exception, or asyncio logs it if all callers have gone
            done.get_loop().call_later(keep_s, expire, done)

        if key not in self._answers:
            self._answers[key] = asyncio.ensure_future(ask())
            self._answers[key].add_done_callback(expire_later)
            self._pending.add(self._answers[key])
        answer: T = await asyncio.shield(self._answers[key])
        return answer

    def discard(self, key: Hashable) -> None:
        self._answers.pop(key, None)

    async def close(self) -> None:
        """End the pending calls. They outlive the requests that began them, and may hold connections."""
        while self._pending:
            await _cancel(self._pending)
            await asyncio.sleep(0)  # `gather` need not yield, and the callbacks must run


@dataclass(slots=True)
class _OpenView:
    view: ConditionAlarms
    caller: Caller
    task: asyncio.Task[None]
    used_s: float = 0.0


class UserViews:
    """Runs one view for each user who is looking, so that no data structure holds the readings of two users.

    A user whose permission changes gets a new view.
    """

    def __init__(self, open_view: Callable[[Caller], ConditionAlarms]) -> None:
        self._open_view = open_view
        self._views: dict[Hashable, _OpenView] = {}

    def of(self, caller: Caller) -> ConditionAlarms:
        """Return the caller's view, and open it if necessary. Raises Unavailable at the limit."""
        entry = self._views.get(caller.scope)
        if entry is not None and entry.task.done():
            log.error("the console reopens a view of %r", caller.name, exc_info=entry.task.exception())
            del self._views[caller.scope]
            entry = None
        if entry is None:
            if len(self._views) >= VIEWS_MAX and not caller.is_operator:
                raise Unavailable("too many users have the console open; try again in a minute")
            view = self._open_view(caller)
            entry = self._views[caller.scope] = _OpenView(view, caller, asyncio.create_task(view.run()))
        entry.caller.session, entry.used_s = caller.session, time.monotonic()  # it reconnects with the newest secret
        return entry.view

    async def run(self) -> None:
        """Close the idle views until cancelled, and then all."""
        try:
            while True:
                await asyncio.sleep(IDLE_S / 4)
                for scope, entry in list(self._views.items()):
                    if time.monotonic() - entry.used_s > IDLE_S:
                        self._views.pop(scope).task.cancel()
        finally:
            await _cancel([entry.task for entry in self._views.values()])


async def _cancel(tasks: Collection[asyncio.Future[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
