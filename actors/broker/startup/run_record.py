"""Finds a cluster that outlives `kittiwake up`, from any machine that has the cluster's configuration.

Such a detached cluster keeps three documents in the store:

    run      its `RunFile`, with the secret and the settings. The coordinator writes it, and deletes it on shutdown.
    stop     the id of a run that `kittiwake stop` or a replacement wants to end. The coordinator polls it.
    launch   a lock, held by the command that is starting the cluster or cleaning up after it

These documents and the lease are a contract between releases, because `kittiwake up --replace` relies on them.

The coordinator's current address is in its lease. Each machine caches the record and the address in `run.json`, so
commands reach a running coordinator even while the store is unreachable.
"""

import asyncio
import contextlib
import secrets
import threading
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

import msgspec

from actors.broker.startup.run_files import RunFile, forget_run_file, write_run_file
from actors.broker.storage.database import StoreError
from actors.broker.storage.lease import read_lease, run_id
from actors.broker.storage.shared_store import SharedStore, open_store
from actors.broker.supervision.succession import STOP
from cluster.config import Config
from cluster.errors import KittiwakeError

RUN, LAUNCH = "run", "launch"
POLL_S = 0.25
RENEW_S = 1.0
ABANDONED_S = 15.0
"""How long the launch lock must stay unchanged before another command takes it."""
TAKEN_S = 0.5
"""The time within which a waiting replacement takes a released lease."""
DEAD_S = 8.0
"""How long the coordinator's lease must stay unchanged before the cluster counts as dead, by default.

A standby coordinator would have taken over by then.
"""


class NotRunning(KittiwakeError):
    """The store has no record of a running cluster."""


def read_record(store: SharedStore) -> RunFile | None:
    content = store.documents.get(RUN)
    try:
        return None if content is None else msgspec.json.decode(content, type=RunFile)
    except msgspec.DecodeError as error:
        raise StoreError(f"{store.postgres.name}: the cluster's run record is corrupt: {error}") from error


def delete_record(store: SharedStore, run: RunFile) -> None:
    """Delete the run record, unless it belongs to a later start of the cluster."""
    content = store.documents.get(RUN)
    if content is not None and msgspec.json.decode(content, type=RunFile).secret == run.secret:
        store.replace(RUN, content, None)


def request_stop(store: SharedStore, run: RunFile) -> None:
    store.documents.put(STOP, _run_id(run))


def is_stop_requested(store: SharedStore, run: RunFile) -> bool:
    return store.documents.get(STOP) == _run_id(run)


def wait_for_successor(store: SharedStore, run: RunFile) -> RunFile | None:
    """Return the record of the cluster that takes the lease which `run` has just released, or None. Blocking."""
    begun_s = time.monotonic()
    while (record := read_record(store)) is None or record.secret == run.secret:
        if time.monotonic() - begun_s > (DEAD_S + store.longer_lease_s if read_lease(store.postgres).run else TAKEN_S):
            return None
        time.sleep(POLL_S)
    return record


def _run_id(run: RunFile) -> bytes:
    return run_id(bytes.fromhex(run.secret)).encode()


def locate(config: Config) -> RunFile:
    """Read a detached cluster's record and its coordinator's address from the store, and cache them. Blocking.

    Raises:
        NotRunning: The cluster has not started, or was stopped.
        StoreError: The store is unreachable.
    """
    with open_store(config) as store:
        run = read_record(store)
        if run is None:
            forget_run_file(config)
            raise NotRunning(f"no cluster {config.name!r} runs on {store.postgres.name} (`kittiwake up` starts one)")
        lease = read_lease(store.postgres)
    # Paths of certificates and passwords must be this machine's, so the cache holds the local settings.
    run = msgspec.structs.replace(run, host=lease.host, port=lease.port, settings=msgspec.to_builtins(config))
    with contextlib.suppress(OSError):
        write_run_file(config, run)
    return run


async def has_coordinator(store: SharedStore, timeout_s: float) -> bool:
    """Return whether a coordinator renews its lease within `timeout_s` and `longer_lease_s`. Raises StoreError."""
    deadline = time.monotonic() + timeout_s + store.longer_lease_s
    lease = first = await asyncio.to_thread(read_lease, store.postgres)
    # A lease that is released but still names its run is being handed over to the standby.
    while (bool(lease.run) if lease.released else lease == first) and time.monotonic() < deadline:
        await asyncio.sleep(POLL_S)
        lease = await asyncio.to_thread(read_lease, store.postgres)
    return not lease.released and lease != first


@contextlib.asynccontextmanager
async def launch_lock(store: SharedStore) -> AsyncIterator[None]:
    """Exclude the other commands that start this cluster or clean up after it. Raises StoreError."""
    token, seen, seen_s = secrets.token_bytes(16), None, time.monotonic()
    while True:
        holder = await asyncio.to_thread(store.documents.get, LAUNCH)
        if holder != seen:
            seen, seen_s = holder, time.monotonic()
        if (holder is None or time.monotonic() - seen_s > ABANDONED_S) and store.replace(LAUNCH, holder, token):
            break
        await asyncio.sleep(POLL_S)
    is_done = threading.Event()

    def renew() -> None:  # in a thread, because connecting to Ray blocks the event loop
        while True:
            is_last = is_done.wait(RENEW_S)
            with contextlib.suppress(StoreError):
                held = store.documents.get(LAUNCH)
                if held is not None and held.startswith(token):  # a new suffix shows the others that this command lives
                    store.replace(LAUNCH, held, None if is_last else token + secrets.token_bytes(8))
            if is_last:
                return

    renewing = threading.Thread(target=renew, name="launch-lock", daemon=True)
    renewing.start()
    try:
        yield
    finally:
        is_done.set()
        renewing.join()


def changed_keys(running: Mapping[str, Any], given: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted names of the settings that differ. Values are omitted, because they may be secret."""
    for key in dict.fromkeys([*running, *given]):
        one, other = running.get(key), given.get(key)
        if isinstance(one, dict) and isinstance(other, dict):
            yield from changed_keys(one, other, f"{prefix}{key}.")
        elif msgspec.json.encode(one, order="sorted") != msgspec.json.encode(other, order="sorted"):
            yield prefix + key
