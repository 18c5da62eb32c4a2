"""The tasks that the active coordinator runs for a cluster with a store, so that the cluster needs no `kittiwake up`.

The tasks send the stored users to the connection points, run the web, sink and pipeline processes, collect the facts
that `kittiwake status` needs about Ray and the store, and carry out `kittiwake stop`. They move with the coordinator. A
separate Ray actor would come back later than the coordinator, and not at all while Ray's head is down.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec

from actors.broker.clients.admin_client import admin_of
from actors.broker.clients.erasures import resume_erasures
from actors.broker.startup.ray_facts import RayFacts, kill_actors, kill_self
from actors.broker.startup.run_files import RunFile, write_run_file
from actors.broker.startup.run_record import RUN, delete_record, is_stop_requested, wait_for_successor
from actors.broker.storage.listed_users import in_force
from actors.broker.storage.shared_store import SharedStore, open_store
from actors.broker.storage.stored_users import SOURCE, USERS, decode_users
from actors.broker.storage.users_file import users_warnings
from actors.broker.supervision.spares import in_own_thread
from actors.broker.supervision.succession import wait_for_port
from actors.broker.supervision.supervisor import STOP_S
from actors.services.sinks.supervisor import RELOADED, supervise_sinks
from actors.tools.lifecycle.service_files import ServiceFiles
from cluster.admin import acting_for
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.installation import import_own
from cluster.users.document import encode
from cluster.users.missing import next_end_ms

POLL_S = 1.0
FACTS_S = 5.0
"""Interval between two queries of Ray's nodes and the store's settings, and the timeout for Ray."""
SEAL_S = 10.0
"""How long to wait for the stopped exit points to release the log of matched publications."""

_DURABILITY = ("fsync", "synchronous_commit", "synchronous_standby_names")

log = logging.getLogger("kittiwake")
ray_facts = RayFacts()
service_files = ServiceFiles()  # also for a cluster whose services run with `kittiwake up`


def preload(config: Config) -> None:
    """Do the costly first steps of the tasks in advance, so that clients do not wait for them at a switch. Blocking."""
    if config.web.enabled:
        import_own("actors.services.web.child")
    ray_facts.read()  # the first call starts processes


class ClusterServices:
    """Runs the tasks in the background until `close` is called.

    Args:
        policy: The scaling policy as JSON, or None.
        address: The coordinator's own host and port.
        environment: The `environment` section of the status document, which the tasks keep up to date.
        end: Stops the coordinator and the broker processes.
        reloaded: Returns the configuration in effect, which is a new object after each reload.
    """

    def __init__(
        self,
        config: Config,
        secret: bytes,
        policy: bytes | None,
        address: tuple[str, int],
        environment: dict[str, Any],
        end: Callable[[], Awaitable[None]],
        reloaded: Callable[[], Config] | None = None,
    ) -> None:
        self._reloaded = reloaded or (lambda: config)
        self._config = config
        self._environment = environment
        self._end = end
        self._run = RunFile(config.name, 0, *address, secret.hex(), [], settings=msgspec.to_builtins(config))
        self._run.policy = None if policy is None else msgspec.json.decode(policy)
        self._admin = admin_of(self._run)
        self._store = SharedStore(config)
        # With one thread, the call of a cancelled task cannot reopen the connection after `close`.
        self._thread = ThreadPoolExecutor(1, "services")
        self._users_digest: bytes | None = b""  # matches neither a document nor its absence
        self._users_end_ms = math.inf  # when a missing user's day ends
        self._is_recorded = False  # whether the store has this coordinator's run record (`startup/run_record.py`)
        self._ray_query: asyncio.Future[dict[str, Any]] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._repeat(self._send_users, POLL_S)
        self._repeat(self._query_store, FACTS_S)
        if config.is_detached:
            environment.setdefault("connection_points_min", None)  # the autoscaler sets it
            self._repeat(self._keep_record, POLL_S)
            self._repeat(self._query_ray, FACTS_S)
            self._repeat(self._run_sinks, POLL_S)
            self._tasks.append(asyncio.get_running_loop().create_task(self._resume_erasures()))
            if config.pipeline is not None:
                self._repeat(self._run_pipeline, POLL_S)
            if config.web.enabled:
                self._repeat(self._serve_page, FACTS_S)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        await self._in_thread(self._store.close)

    async def _in_thread[T](self, work: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._thread.submit(work, *arguments))

    def _repeat(self, step: Callable[[], Coroutine[Any, Any, None]], pause_s: float) -> None:
        async def repeat() -> None:
            reported = ""
            while True:
                try:
                    await step()
                    reported = ""
                except Exception as error:  # a failed task must not end the coordinator
                    if reported != (reported := str(error)):  # log a repeated error only once
                        log.warning("%s; retrying", error, exc_info=not isinstance(error, KittiwakeError))
                await asyncio.sleep(pause_s)

        self._tasks.append(asyncio.get_running_loop().create_task(repeat()))

    async def _send_users(self) -> None:
        digest = await self._in_thread(self._store.digest, USERS)
        if digest == self._users_digest and time.time() * 1000 < self._users_end_ms:
            return
        stored = decode_users(await self._in_thread(self._store.documents.get, USERS))
        encoded, damage, now_ms = b"", list[str](), time.time_ns() // 1_000_000
        try:
            if stored.revision:
                document, damage = await self._in_thread(stored.parse)
                encoded = encode(in_force(stored.listed, document))
                for warning in users_warnings(document, self._config):
                    log.warning("%s: %s", SOURCE, warning)
        except ConfigError as error:
            await self._admin.users(failed=str(error))
        else:
            is_edited = digest != self._users_digest  # or else a missing user's day has ended
            with acting_for(stored.by if is_edited and stored.by else SOURCE):
                await self._admin.users(encoded, failed="\n".join(damage), revision=stored.revision)
        self._users_digest, self._users_end_ms = digest, next_end_ms(stored.listed, now_ms)

    async def _keep_record(self) -> None:
        """Write the run record once, and start the shutdown when `kittiwake stop` requests it."""
        if await self._in_thread(is_stop_requested, self._store, self._run):
            self._stopping = self._stopping or asyncio.get_running_loop().create_task(self._stop())
        elif not self._is_recorded:
            await self._in_thread(self._store.documents.put, RUN, msgspec.json.encode(self._run))
            self._is_recorded = True
            with contextlib.suppress(OSError):  # only a cache
                write_run_file(self._config, self._run)

    async def _stop(self) -> None:
        """Stop the cluster, then this process. Calls to Ray block while its head is down, so each step has a limit."""
        for step, limit_s in (
            (self._end, STOP_S + FACTS_S),
            (lambda: in_own_thread(self._seal_output), 6 * SEAL_S),
            (lambda: in_own_thread(kill_actors), FACTS_S),
            (lambda: in_own_thread(self._delete_record), 2 * FACTS_S),
        ):
            try:
                async with asyncio.timeout(limit_s):
                    await step()
            except Exception as error:
                log.warning("a step of the shutdown failed: %r", error)
        await in_own_thread(kill_self)

    def _delete_record(self) -> None:
        with open_store(self._config) as store:
            delete_record(store, self._run)

    def _seal_output(self) -> None:
        if self._config.output.path is not None and not self._is_output_taken_over():
            from actors.broker.storage.output_writer import seal_output  # needs pyarrow

            seal_output(self._config, SEAL_S)

    def _is_output_taken_over(self) -> bool:
        """Return whether a replacement continues the matched output. Sealing would compete with its exit points."""
        with open_store(self._config) as store:
            successor = wait_for_successor(store, self._run)
        return successor is not None and (successor.settings or {})["output"]["path"] == self._config.output.path

    async def _query_store(self) -> None:
        query = "SELECT name, setting FROM pg_settings WHERE name = ANY(%s)", (list(_DURABILITY),)
        try:
            self._environment["store"] = dict(await self._in_thread(self._store.postgres.run, query))
        except KittiwakeError as error:
            self._environment["store"] = {"error": str(error)}

    async def _query_ray(self) -> None:
        if self._ray_query is None or self._ray_query.done():
            self._ray_query = asyncio.ensure_future(in_own_thread(ray_facts.read))
        try:
            async with asyncio.timeout(FACTS_S):
                self._environment["ray"] = await asyncio.shield(self._ray_query)
        except Exception as error:
            self._environment["ray"] = {"error": str(error).partition("\n")[0] or "no response"}

    async def _run_sinks(self) -> None:
        # The sinks find the coordinator by its record. Without a connection point, they would fail and back off.
        if self._is_recorded and any(one.get("client_address") for one in (await self._admin.status())["members"]):
            await supervise_sinks(
                self._config, self._run, lambda: self._in_thread(self._store.documents.get, RELOADED), log.warning
            )

    async def _resume_erasures(self) -> None:
        while not self._is_recorded:  # the requests find the coordinator by its record
            await asyncio.sleep(POLL_S)
        await resume_erasures(self._config)

    async def _run_pipeline(self) -> None:
        from actors.services.pipeline.supervisor import run_until_cancelled, supervised_pipeline

        if self._is_recorded:  # the process finds the coordinator by its record
            await run_until_cancelled(supervised_pipeline(self._config, log.warning))

    async def _serve_page(self) -> None:
        from actors.services.web.child import web_child
        from actors.services.web.listening import USUAL_PORT

        config = self._reloaded()
        web = config.web
        try:
            # The web process of a dead coordinator on this machine may still have the port.
            await wait_for_port(web.host, USUAL_PORT if web.port is None else web.port, FACTS_S)
            async with web_child(config, log.warning, self._run.host) as page:
                assert page is not None
                while True:
                    self._environment["web"] = {"url": page.url, "machine": self._run.host, "files": page.files}
                    await asyncio.sleep(POLL_S)
                    if config is not (config := self._reloaded()):
                        await page.update(config)
        except Exception as error:
            self._environment["web"] = {"error": str(error)}
            raise
