"""Runs the sink process for `kittiwake up`, `kittiwake edge`, or the coordinator of a detached cluster.

`kittiwake sink reload` writes new settings to a file in the data directory, or for a detached cluster to the store,
where the next coordinator finds them too. The supervisor then restarts the process. These settings name the run of the
cluster that they are for, so a new start uses the configuration file again.
"""

import asyncio
import contextlib
import hashlib
import math
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec

from actors.broker.clients.admin_client import admin_of
from actors.broker.process.child_process import ChildProcess
from actors.broker.process.logs import Info
from actors.broker.startup.run_files import RunFile, read_run_file
from actors.broker.startup.run_record import locate
from actors.broker.storage.shared_store import open_store, read_document
from actors.services.sinks.sink import client_id_of
from cluster.admin import Admin
from cluster.config import Config
from cluster.config.changes import with_changes
from cluster.config.sinks import SESSION_PREFIX, Sink
from cluster.coordinator.start_gate import HOLD_MS
from cluster.errors import KittiwakeError
from cluster.health.verdict import PUSH_SINK
from cluster.helpers.files import exists, replace_file
from cluster.helpers.installation import installed_name
from cluster.users.names import INTERNAL_USER
from cluster.wire.sink_queues import sink_id_of

RELOADED = "sinks.json"
"""The name of the file or the store's document that has the reloaded settings."""
POLL_S = 0.5
START_S = 20.0
"""How long to wait for the sinks to subscribe."""
NOT_STARTED = "some sinks have not started yet, and may miss publications; see `kittiwake sink list`"
QUIET_S = 5.0
"""How long publishers may wait at the start before that is logged."""


class ReloadedSinks(msgspec.Struct):
    run: str
    """A hash of the secret of the cluster's run."""
    revision: str  # a random id of the reload, or "" for the sinks of the configuration file
    sinks: dict[str, Sink]


def _run_id(run: RunFile) -> str:
    return hashlib.sha256(run.secret.encode()).hexdigest()


def request_reload(config: Config, sinks: dict[str, Sink]) -> str:
    """Give a running cluster new sinks, and return the revision that they will report. Raises KittiwakeError."""
    run = locate(config) if config.is_detached else read_run_file(config)
    reloaded = ReloadedSinks(_run_id(run), secrets.token_hex(4), sinks)
    content = msgspec.json.encode(reloaded)
    if config.is_detached:
        with open_store(config) as store:
            store.documents.put(RELOADED, content)
    else:
        replace_file(config.directory / RELOADED, content, durable=False)
    return reloaded.revision


def sinks_in_use(config: Config) -> dict[str, Sink]:
    """Return the sinks of a running cluster, including reloaded ones. Raises KittiwakeError."""
    sinks = reloaded_sinks(config)
    return config.sinks if sinks is None else sinks


def reloaded_sinks(config: Config) -> dict[str, Sink] | None:
    """Return the sinks of the latest reload, or None if there has been none in this run. Raises KittiwakeError."""
    run = locate(config) if config.is_detached else read_run_file(config)
    document = read_document(config, RELOADED) if config.is_detached else _read_file(config)
    wanted = _reloaded_or_configured(document, ReloadedSinks(_run_id(run), "", {}))
    return wanted.sinks if wanted.revision else None


def _read_file(config: Config) -> bytes | None:
    path = config.directory / RELOADED
    return path.read_bytes() if exists(path) else None


def _is_starting(row: dict[str, Any]) -> bool:
    is_changing = row.get("has_previous_filter") or row.get("is_resizing")
    return row["state"] in ("starting", "down") or (row["state"] == "running" and bool(is_changing))


async def wait_for_start(admin: Admin, revision: str | None = None) -> bool:
    """Wait until every sink, of this revision if one is given, has subscribed or failed, for up to START_S.

    Return whether all of them receive what is published from now on.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(START_S):
            while True:
                with contextlib.suppress(KittiwakeError):
                    report = await admin.sinks()
                    if revision in (None, report["revision"]) and not any(map(_is_starting, report["sinks"].values())):
                        rows = report["sinks"].values()
                        return all(row["state"] == "disabled" or row.get("has_queue", True) for row in rows)
                await asyncio.sleep(POLL_S / 10)
    return False


async def wait_for_receivers(admin: Admin, log: Callable[[str], None]) -> None:
    """Wait until a cluster admits publishers and its sinks have started. Log a long wait, and what is missing."""
    log_at_s = time.monotonic() + QUIET_S
    with contextlib.suppress(KittiwakeError, TimeoutError):  # the launcher's watch reports a failing cluster
        async with asyncio.timeout(HOLD_MS / 1000 + START_S):
            while (state := await admin._receivers())["holds"]:
                if state["waiting"] and time.monotonic() > log_at_s:
                    log_at_s = math.inf
                    log(Info(f"publishers wait for {', '.join(state['waiting'])} to subscribe"))
                await asyncio.sleep(POLL_S / 10)
        if missed := ", ".join(state["missed"]):
            log(f"NOT RECEIVING: {missed} could not subscribe at the start; `kittiwake status` has the reason")
    if not await wait_for_start(admin):
        log(NOT_STARTED)


async def supervise_sinks(
    config: Config, run: RunFile, read_reloaded: Callable[[], Awaitable[bytes | None]], log: Callable[[str], None]
) -> None:
    """Run the sink process while there are sinks, until cancelled.

    The queues of removed sinks are only logged, because one start with the wrong file must not delete them.
    """
    admin, run_id = admin_of(run, config=config), _run_id(run)
    revision: str | None = None  # the revision that is running
    has_logged = False  # whether the removed sinks of that revision have been logged
    async with contextlib.AsyncExitStack() as process:
        while True:
            with contextlib.suppress(KittiwakeError, OSError):  # the store or the coordinator is unavailable
                wanted = _reloaded_or_configured(await read_reloaded(), ReloadedSinks(run_id, "", config.sinks))
                if wanted.revision != revision:
                    changes = (await admin.configuration(with_changes=True))["changes"] if wanted.revision else {}
                    await process.aclose()
                    revision, has_logged = wanted.revision, False
                    if wanted.sinks:
                        settings = msgspec.structs.replace(with_changes(config, changes), sinks=wanted.sinks), revision
                        child = ChildProcess("sink", [installed_name("actors.services.sinks")], [settings], log)
                        await process.enter_async_context(child.run())
                if not has_logged:
                    if not wanted.sinks:
                        await admin.sinks({"revision": revision, "sinks": {}})
                    has_logged = await _log_removed(admin, wanted.sinks, log)
            await asyncio.sleep(POLL_S)


async def _log_removed(admin: Admin, sinks: dict[str, Sink], log: Callable[[str], None]) -> bool:
    """Log the queues of removed sinks that had no user. Return False if a connection point has not replied."""
    listing = await admin.clients(f"{INTERNAL_USER}/{SESSION_PREFIX}")
    if listing["missing"]:
        return False
    configured = {client_id_of(*one) for one in sinks.items()}
    if push := (await admin.sinks())["sinks"].get(PUSH_SINK):
        configured.add(push["client_id"])
    for one in listing["clients"]:
        if sink_id_of(one["client_id"]) not in configured:
            queued = f"{one['client_id']}, a removed sink, has {one['waiting']:,} queued notifications"
            log(f"{queued}; `kittiwake sink prune` deletes them")
    return True


def _reloaded_or_configured(document: bytes | None, configured: ReloadedSinks) -> ReloadedSinks:
    with contextlib.suppress(msgspec.DecodeError):  # left by another version, and therefore by another run
        reloaded = None if document is None else msgspec.json.decode(document, type=ReloadedSinks)
        if reloaded is not None and reloaded.run == configured.run:
            return reloaded
    return configured


@contextlib.asynccontextmanager
async def starting_sinks(config: Config, log: Callable[[str], None]) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Run the sinks of a cluster that this process has started. Yield a function that waits until it is ready."""

    async def read_reloaded() -> bytes | None:
        return _read_file(config)

    run = read_run_file(config)
    supervisor = asyncio.create_task(supervise_sinks(config, run, read_reloaded, log))
    try:
        yield lambda: wait_for_receivers(admin_of(run, config=config), log)
    finally:
        supervisor.cancel()
        await asyncio.wait([supervisor])


@contextlib.asynccontextmanager
async def running_sinks(config: Config, log: Callable[[str], None]) -> AsyncIterator[None]:
    """Like `starting_sinks`, but enter the block once the cluster is ready."""
    async with starting_sinks(config, log) as wait:
        await wait()
        yield
