"""Polls the coordinator once on behalf of all open consoles, and keeps an hour of load samples."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from typing import Final

from actors.commands.admin_client import open_admin
from actors.links.health import with_link_faults
from actors.storage.database import StoreError
from actors.web.console.access import Caller
from actors.web.console.overview import LoadSample, cluster_screen, sample_of, size_screen
from actors.web.console.sharing import SharedAnswers
from actors.web.site import Site
from cluster.admin import Admin, Document
from cluster.errors import ConfigError, KittiwakeError
from cluster.output.errors import OutputError

FRESH_S = 0.9
"""How long a coordinator response is cached. Each open console polls once a second."""
SAMPLE_S = 5.0
SAMPLES: Final = 720
DECISIONS: Final = 100


class NoStatus(KittiwakeError):
    """The coordinator has not sent its status."""


def error_text(error: Exception, caller: Caller | None) -> str:
    """Describe an error to a caller. Only operators learn the cluster's paths, addresses and processes."""
    is_internal = isinstance(error, OSError | NoStatus | StoreError | OutputError | ConfigError)
    if is_internal and (caller is None or not caller.is_operator):
        return "the broker cannot answer now; its operator can see why"
    return str(error)


class ClusterWatch:
    """Builds the console screens that need the coordinator. Methods raise KittiwakeError if it does not respond."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.answers = SharedAnswers()
        self._samples: deque[LoadSample] = deque(maxlen=SAMPLES)

    def admin(self) -> Admin:
        return self._site.admin or open_admin(self._site.config)

    async def run(self) -> None:
        """Sample the load and layer sizes every SAMPLE_S until cancelled, even if no console is open."""
        while True:
            status = None
            with contextlib.suppress(KittiwakeError):
                status = await self.status()
            if status is not None or self._samples:
                self._samples.append(sample_of(status, time.time(), self._samples))
            await asyncio.sleep(SAMPLE_S)

    async def status(self) -> Document:
        try:
            return await self.answers.get("status", lambda: self.admin().status(), FRESH_S)
        except KittiwakeError as error:
            raise NoStatus(str(error)) from error

    async def cluster(self) -> Document:
        own, clients = await self.status(), None
        status = await self.answers.get("links", lambda: asyncio.to_thread(with_link_faults, own), FRESH_S)
        with contextlib.suppress(KittiwakeError):  # this screen must still work when a connection point hangs
            clients = await self._clients("", "waiting")
        return cluster_screen(status, clients, self._samples, time.time())

    async def size(self) -> Document:
        admin, status, explained = self.admin(), await self.status(), None
        operations = await self.answers.get("operations", admin.transitions, FRESH_S)
        try:
            explained = await self.answers.get("decisions", lambda: admin.autoscaler(count=DECISIONS), FRESH_S)
        except KittiwakeError as error:
            if "has no autoscaler" not in str(error):
                raise
        return size_screen([*self._samples, sample_of(status, time.time(), self._samples)], explained, operations)

    async def clients(self, prefix: str, order: str) -> Document:
        busiest = await self.answers.get("busiest", lambda: self.admin().busiest(10), FRESH_S)
        return await self._clients(prefix, order) | {"busiest": busiest["subscriptions"]}

    async def payloads(self) -> Document:
        return await self.answers.get("payloads", self.admin().payloads, 2 * FRESH_S)

    async def _clients(self, prefix: str, order: str) -> Document:
        # A connection point needs about 2 ms per 1,000 sessions to answer, so cache longer if there are many.
        status = await self.status()
        thousands = max(status["sessions"], status["durable_sessions"]) / 1000
        keep_s = FRESH_S * min(max(thousands, 2), 20)
        return await self.answers.get((prefix, order), lambda: self.admin().clients(prefix, order), keep_s)
