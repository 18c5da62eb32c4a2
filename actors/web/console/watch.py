"""Polls the coordinator once on behalf of all open consoles, and keeps an hour of load samples."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, TypeVar

from actors.links.health import with_link_faults
from actors.web.console.overview import LoadSample, cluster_screen, sample_of, size_screen
from cluster.admin import Admin, Document
from cluster.errors import KittiwakeError

T = TypeVar("T")

FRESH_S = 0.9
"""How long a coordinator response is cached. Each open console polls once a second."""
SAMPLE_S = 5.0
SAMPLES: Final = 720
DECISIONS: Final = 100


class SharedAnswers:
    """Coalesces identical requests, and briefly caches their result or error."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, asyncio.Future[Any]] = {}

    async def get(self, key: Hashable, ask: Callable[[], Awaitable[T]], keep_s: float) -> T:
        """Call `ask`, and cache its result under `key` for `keep_s` seconds. Concurrent callers share one call."""

        def expire_later(done: asyncio.Future[T]) -> None:
            if not done.cancelled():
                done.exception()  # retrieve the exception, or asyncio logs it if all callers have gone
            done.get_loop().call_later(keep_s, self._answers.pop, key)

        if key not in self._answers:
            self._answers[key] = asyncio.ensure_future(ask())
            self._answers[key].add_done_callback(expire_later)
        answer: T = await asyncio.shield(self._answers[key])
        return answer


class ClusterWatch:
    """Builds the console screens that need the coordinator. Methods raise KittiwakeError if it does not respond."""

    def __init__(self, admin: Callable[[], Admin]) -> None:
        self._admin = admin
        self._answers = SharedAnswers()
        self._samples: deque[LoadSample] = deque(maxlen=SAMPLES)

    async def record(self) -> None:
        """Sample the load and layer sizes every SAMPLE_S until cancelled, even if no console is open."""
        while True:
            status = None
            with contextlib.suppress(KittiwakeError):
                status = await self.status()
            if status is not None or self._samples:
                self._samples.append(sample_of(status, time.time(), self._samples))
            await asyncio.sleep(SAMPLE_S)

    async def status(self) -> Document:
        return await self._answers.get("status", self._admin().status, FRESH_S)

    async def cluster(self) -> Document:
        own, clients = await self.status(), None
        status = await self._answers.get("links", lambda: asyncio.to_thread(with_link_faults, own), FRESH_S)
        with contextlib.suppress(KittiwakeError):  # this screen must still work when a connection point hangs
            clients = await self._clients("", "waiting")
        return cluster_screen(status, clients, self._samples, time.time())

    async def size(self) -> Document:
        admin, status, explained = self._admin(), await self.status(), None
        operations = await self._answers.get("operations", admin.transitions, FRESH_S)
        try:
            explained = await self._answers.get("decisions", lambda: admin.autoscaler(count=DECISIONS), FRESH_S)
        except KittiwakeError as error:
            if "has no autoscaler" not in str(error):
                raise
        return size_screen([*self._samples, sample_of(status, time.time(), self._samples)], explained, operations)

    async def clients(self, prefix: str, order: str) -> Document:
        busiest = await self._answers.get("busiest", lambda: self._admin().busiest(10), FRESH_S)
        return await self._clients(prefix, order) | {"busiest": busiest["subscriptions"]}

    async def payloads(self) -> Document:
        return await self._answers.get("payloads", self._admin().payloads, 2 * FRESH_S)

    async def _clients(self, prefix: str, order: str) -> Document:
        # A connection point needs about 2 ms per 1,000 sessions to answer, so cache longer if there are many.
        status = await self.status()
        thousands = max(status["sessions"], status["durable_sessions"]) / 1000
        keep_s = FRESH_S * min(max(thousands, 2), 20)
        return await self._answers.get((prefix, order), lambda: self._admin().clients(prefix, order), keep_s)
