"""Elects the active coordinator with a file lock. The standby takes over as soon as the active one dies.

    coordinator.lock    Held with flock by the active coordinator. The kernel releases it only when that process exits.
                        A suspended process keeps the lock, so there is no takeover; traffic continues meanwhile.
    coordinator.alive   Holds the id of the current run and the coordinator's node, term and address, and is removed on
                        shutdown. A process that gets the lock but does not find its own run id here does not take over.

File locks are reliable only within one machine, so the standby runs on the coordinator's node. On a file system without
locks there is no standby: Ray restarts the single coordinator, and only SQLite's locking prevents a second one.
"""

import asyncio
import fcntl
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from actors.broker.storage.lease import (
    ALIVE_FILE,
    Candidate,
    CoordinatorAddress,
    read_alive_file,
    run_id,
    write_alive_file,
)
from actors.broker.storage.locks import UNSUPPORTED
from actors.broker.storage.waiting import StoreWait, wait_for_space
from actors.broker.supervision.standby import NAMES, keep_local_standby
from actors.broker.supervision.succession import StandbyActors, wait_for_port
from cluster.config import Config
from cluster.errors import KittiwakeError

if TYPE_CHECKING:
    from actors.broker.storage.store import CoordinatorStore

POLL_S = 0.025
"""Interval between attempts to acquire the leader lock. An attempt costs 10 µs, and a takeover about 250 ms."""
LOCK_FILE = "coordinator.lock"
TAKE_S = 2.0
"""How long a starting cluster waits for the previous cluster to release the lock."""
LOAD_AFTER_S = 1.0
"""How long a standby waits before importing its modules, to leave the CPU to the coordinator that has taken over."""
PORT_S = 1.0
"""How long a coordinator that takes over waits for its predecessor's listening port to become free."""
SERVING_S = 0.2
"""Interval between checks whether the first standby may be created."""

log = logging.getLogger("kittiwake")


class LockSuccession:
    """One coordinator process's part in the election (`Succession`), for a cluster without a store.

    Args:
        nodes_alive: Returns the ids of the live Ray nodes. Blocking.
    """

    silent_node: str | None = None
    is_confirmed = True

    def __init__(self, config: Config, secret: bytes, own: Candidate, nodes_alive: Callable[[], set[str]]) -> None:
        self._directory = config.directory
        self._has_standby = config.ray.spares > 0
        self._run = run_id(secret)
        self._own = own
        self._nodes_alive = nodes_alive
        self._lock = CoordinatorLock(config.directory)

    def _last_node(self) -> str | None:
        return read_alive_file(self._directory, self._run)[0]

    def is_running(self) -> bool:
        return self._last_node() is not None

    async def take_first(self, predecessor: str = "") -> None:
        assert not predecessor, "only a cluster with a store can be replaced"
        if not await self._lock.take(TAKE_S):
            raise KittiwakeError(f"{self._directory}: the coordinator of another cluster runs there")

    async def follow(self, prepare: Callable[[], Awaitable[None]]) -> bool:
        if not await self._may_follow():
            return False
        if not self._lock.try_take():
            await asyncio.sleep(LOAD_AFTER_S)
            await prepare()
            await self._lock.take()
        await wait_for_space("the next coordinator", self._directory)
        if not self.is_running():
            self._lock.release()
            return False
        return True

    async def _may_follow(self) -> bool:
        """Return whether this process may take over, which depends on the node of the previous coordinator."""
        last = self._last_node()
        if not self._has_standby or last is None or last == self._own.node:
            return True
        # If that node is dead, Ray has restarted both actors, perhaps on different nodes. Only the first may go on.
        return self._own.actor == NAMES[0] and last not in await asyncio.to_thread(self._nodes_alive)

    async def open_store(self, *, fresh: bool) -> tuple[CoordinatorStore, int]:
        from actors.broker.storage.store import CoordinatorStore, store_path

        self._store = CoordinatorStore(store_path(self._directory), fresh=fresh)
        former, self._former_port = self._store.last_incarnation()
        self._term = former + 1
        return self._store, self._term

    async def choose_port(self, host: str) -> int:
        """Return the predecessor's port, which slices are already redialling, or 0 if another program has it."""
        return self._former_port if await wait_for_port(host, self._former_port, PORT_S) else 0

    def begin(self, address: tuple[str, int], store_wait: StoreWait) -> None:
        del store_wait
        self._store.begin_incarnation(self._term, address[1])
        write_alive_file(self._directory, self._run, self._own.node, CoordinatorAddress(self._term, *address))

    async def keep_standby(self, actors: StandbyActors) -> None:
        if not self._has_standby or not self._lock.lockable:
            return
        while not actors.may_create():
            await asyncio.sleep(SERVING_S)
        await keep_local_standby(self._own, actors)

    def hand_over(self) -> bool:
        return False  # the standby is on the same machine

    async def end(self) -> None:
        (self._directory / ALIVE_FILE).unlink(missing_ok=True)

    async def release(self) -> None:
        self._lock.release()


class CoordinatorLock:
    """The lock file of a data directory."""

    def __init__(self, directory: Path, name: str = LOCK_FILE) -> None:
        self._lock_path = directory / name
        self._file: int | None = None
        self.lockable = True
        """Whether the file system supports locks. Known only after the first attempt."""

    def try_take(self) -> bool:
        """Try to acquire the lock without blocking, and return whether this process holds it.

        Creates the directory if needed. Raises OSError if the lock file cannot be opened.
        """
        if self._file is not None:
            return True
        self._lock_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = os.open(self._lock_path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(file)
            return False
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                os.close(file)
                raise
            self.lockable = False
            log.warning("%s cannot be locked: no coordinator stands by", self._lock_path)
        self._file = file
        return True

    async def take(self, timeout_s: float = math.inf) -> bool:
        """Wait up to `timeout_s` for the lock, and return whether it was acquired. Raises OSError like `try_take`."""
        deadline = time.monotonic() + timeout_s
        while not self.try_take():
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(POLL_S)
        return True

    def release(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
