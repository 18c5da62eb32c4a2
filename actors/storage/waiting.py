"""Makes writers wait while the disk is full or the store is unavailable, and reports that they are waiting.

Exiting would not help, because the replacement process could not write either. Writers therefore keep their data,
acknowledge nothing, and retry. Any other storage error still terminates the process.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, TypeVar

from actors.storage.database import StoreUnavailable
from actors.storage.full_disk import is_disk_full, probe_space
from cluster.messages import DISK_FULL, STORE_UNAVAILABLE

RETRY_S = 0.5
SILENCE_S = 3.0
"""How long a call to PostgreSQL may take before the writer is reported as waiting."""

_WAITS = {DISK_FULL: "waits for disk space", STORE_UNAVAILABLE: "waits for the store"}
_RESUMES = {DISK_FULL: "has disk space again", STORE_UNAVAILABLE: "can use the store again"}

T = TypeVar("T")

log = logging.getLogger("kittiwake")


class Retry(Protocol):
    def __call__(self, work: Callable[[], T], /) -> T:
        """Call `work`, and decide whether to repeat it if it raises StoreUnavailable."""


def once(work: Callable[[], T]) -> T:
    """A Retry that never waits, for commands."""
    return work()


def must_wait(error: BaseException, directory: Path | None = None) -> bool:
    """Return whether the error is a full disk or an unavailable store, so that the failed call should be repeated.

    Args:
        directory: The file's directory, which is probed with a test write if an SQLite error is ambiguous.
    """
    return isinstance(error, StoreUnavailable) or is_disk_full(error, directory)


class StoreWait:
    """Logs when a writer starts waiting for disk space or for the store, and when the writer resumes.

    Args:
        writer: The writer's name in the log.
        changed: Called with the new `cause` on each change.
    """

    def __init__(self, writer: str, changed: Callable[[str], None] = lambda _: None) -> None:
        self._writer = writer
        self._changed = changed
        self.cause = ""
        """DISK_FULL or STORE_UNAVAILABLE while the writer waits, otherwise ""."""
        self.is_remote = False
        """Whether the calls go to a server, so that `watch` reports a slow one."""
        self._called_s: float | None = None
        self._lock = threading.RLock()

    def begin(self, error: BaseException) -> None:
        """Report that a call failed with an error for which `must_wait` is true."""
        cause = STORE_UNAVAILABLE if isinstance(error, StoreUnavailable) else DISK_FULL
        with self._lock:
            self._called_s = None
            if cause != self.cause:
                self.cause = cause
                log.warning("%s %s: %s", self._writer, _WAITS[cause], error)
                self._changed(cause)

    def end(self) -> None:
        """Report that a call succeeded."""
        with self._lock:
            self._called_s = None
            if self.cause:
                log.warning("%s %s", self._writer, _RESUMES[self.cause])
                self.cause = ""
                self._changed("")

    def watch(self) -> None:
        """Report a wait if a call in `retry` is overdue. Call this periodically, from any thread.

        A commit neither fails nor returns while the server is suspended, or lacks its synchronous standby.
        """
        if self.is_remote:
            with self._lock:
                if self._called_s is not None and time.monotonic() - self._called_s > SILENCE_S:
                    self.begin(StoreUnavailable(f"PostgreSQL has not answered for {SILENCE_S:g} s"))

    def retry(self, work: Callable[[], T], closing: threading.Event, directory: Path | None = None) -> T:
        """Repeat `work` until it succeeds, and return its result. Blocking.

        Raises the error of `work` if waiting cannot help, or if `closing` is set.
        """
        while True:
            self._called_s = time.monotonic()
            try:
                result = work()
            except Exception as error:
                if not must_wait(error, directory):
                    self._called_s = None
                    raise
                self.begin(error)
                if closing.wait(RETRY_S):
                    raise
            else:
                self.end()
                return result

    async def retry_in_thread(self, work: Callable[[], T], directory: Path | None = None) -> T:
        """Run `retry` without blocking the event loop. Cancellation stops the retries."""
        closing = threading.Event()
        try:
            return await asyncio.to_thread(self.retry, work, closing, directory)
        finally:
            closing.set()


async def wait_for_space(writer: str, directory: Path) -> None:
    """Wait until a small file can be written to the directory."""
    wait = StoreWait(writer)
    while (error := probe_space(directory)) is not None:
        wait.begin(error)
        await asyncio.sleep(RETRY_S)
    wait.end()
