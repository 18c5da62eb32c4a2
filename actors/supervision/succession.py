"""Leader election for the coordinator: at most one is active, and the standby takes over as soon as it dies.

    coordinator.lock    Held with flock by the active coordinator. The kernel releases it only when that process exits.
                        A suspended process keeps the lock, so there is no takeover; traffic continues meanwhile.
    coordinator.alive   Holds the id of the current run and the coordinator's node, and is removed on shutdown. A
                        process that gets the lock but does not find its own run id here does not take over.

File locks are reliable only within one machine, so the standby runs on the coordinator's node; see `Where`. On a file
system without locks there is no standby: Ray restarts the single coordinator, and only SQLite's locking prevents a
second one.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import logging
import math
import os
import socket
import time
from collections.abc import Collection
from enum import Enum
from pathlib import Path

from actors.storage.locks import UNSUPPORTED

POLL_S = 0.025
"""Interval between attempts to acquire the leader lock. An attempt costs 10 µs, and a takeover about 250 ms."""
LOCK_FILE = "coordinator.lock"

log = logging.getLogger("kittiwake")


class Where(Enum):
    """Where the previous coordinator ran: on this node, on another live node, or on a dead node.

    This decides whether this process may take over.
    """

    HERE = "here"
    """The last coordinator ran on this node, so whoever gets the lock file takes over."""
    ELSEWHERE = "elsewhere"
    """The last coordinator ran on another live node. File locks do not span nodes, so this process cannot take over."""
    LOST = "lost"
    """The last coordinator's node is dead. Ray has restarted this process as its replacement."""


def where(last: str, own: str, alive: Collection[str]) -> Where:
    """Return whether the previous coordinator ran on this node, on another live node, or on a dead node."""
    if last == own:
        return Where.HERE
    return Where.ELSEWHERE if last in alive else Where.LOST


class Succession:
    """Elects the active coordinator with a lock file.

    A second file marks the cluster as running. `run` identifies this launch of the cluster.
    """

    def __init__(self, directory: Path, run: str) -> None:
        self._lock_path = directory / LOCK_FILE
        self._alive_path = directory / "coordinator.alive"
        self._run = run
        self._file: int | None = None
        self.lockable = True
        """Whether the file system supports locks. Known only after the first attempt."""

    # The run marker ------------------------------------------------------------------------------------------------

    def node(self) -> str | None:
        """Return the node of the most recent coordinator, or None if this cluster has not started or has stopped."""
        try:
            run, _, node = self._alive_path.read_text().partition(" ")
        except OSError:
            return None
        return node if run == self._run else None

    def begin(self, node: str) -> None:
        """Record on disk that the cluster is running, with its coordinator on the given node."""
        aside = self._alive_path.with_suffix(".new")
        aside.write_text(f"{self._run} {node}")
        aside.replace(self._alive_path)

    def end(self) -> None:
        """Record that the cluster has stopped, so that no standby coordinator takes over."""
        self._alive_path.unlink(missing_ok=True)

    # The lock ------------------------------------------------------------------------------------------------------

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

    async def take(self, patience_s: float = math.inf) -> bool:
        """Wait up to `patience_s` for the lock, and return whether it was acquired. Raises OSError like `try_take`."""
        deadline = time.monotonic() + patience_s
        while not self.try_take():
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(POLL_S)
        return True

    def release(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None


async def wait_for_port(host: str, port: int, patience_s: float) -> None:
    """Wait up to `patience_s` until the port is free.

    A dying process may release its lock a millisecond or two before its sockets.
    """
    deadline = time.monotonic() + patience_s
    while port and time.monotonic() < deadline:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            # Match the real server, which also sets this option to ignore connections in TIME_WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    return  # the server that opens the port will report this error
            else:
                return
        await asyncio.sleep(0.002)
