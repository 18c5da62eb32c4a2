"""Makes writers wait while the disk is full or hung or the store is unavailable, and reports that they are waiting.

Exiting would not help, because the replacement process could not write either. Writers therefore keep their data,
acknowledge nothing, and retry. Any other storage error still terminates the process.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

from actors.broker.storage.database import StoreUnavailable
from actors.broker.storage.full_disk import is_disk_full, probe_space
from cluster.messages import DISK_FULL, DISK_HUNG, DISK_SLOW, STORE_UNAVAILABLE

RETRY_S = 0.5
SILENCE_S = 3.0
"""How long a call to PostgreSQL may take before the writer is reported as waiting."""
HUNG_S = 30.0
"""The same for a disk. A sound SD card can take several seconds for a sync."""
STEP_S_MAX = 2.0
"""The most that the time between two checks counts, because the process may have been suspended meanwhile."""
BLOCK_S = 0.25
"""How long the coordinator's event loop waits for a write, before it goes on answering requests."""

_WAITS = {DISK_FULL: "waits for disk space", STORE_UNAVAILABLE: "waits for the store", DISK_HUNG: "waits for the disk"}
_RESUMES = {
    DISK_FULL: "has disk space again",
    STORE_UNAVAILABLE: "can use the store again",
    DISK_HUNG: "can use the disk again",
}


log = logging.getLogger("kittiwake")


class Retry(Protocol):
    def __call__[T](self, work: Callable[[], T], /) -> T:
        """Call `work`, and decide whether to repeat it if it raises StoreUnavailable."""


def once[T](work: Callable[[], T]) -> T:
    """A Retry that never waits, for commands."""
    return work()


def must_wait(error: BaseException, directory: Path | None = None) -> bool:
    """Return whether the error is a full disk or an unavailable store, so that the failed call should be repeated."""
    return isinstance(error, StoreUnavailable) or is_disk_full(error, directory)


class StoreWait:
    """Logs when a writer starts waiting for disk space or for the store, and when the writer resumes.

    `changed` is called with each new `cause`.
    """

    def __init__(self, writer: str, changed: Callable[[str], None] = lambda _: None) -> None:
        self._writer = writer
        self._changed = changed
        self.cause = ""
        """Why the writer waits (see `WritesWait`), or ""."""
        self.is_remote = False
        """Whether the calls go to a server instead of a disk."""
        self._calls: dict[object, float] = {}
        """For each call in progress, for how many seconds `watch` has seen it."""
        self._watched_s = time.monotonic()
        self._lock = threading.RLock()

    def begin(self, error: BaseException) -> None:
        """Report that a call failed with an error for which `must_wait` is true."""
        self._change(STORE_UNAVAILABLE if isinstance(error, StoreUnavailable) else DISK_FULL, error)

    def end(self) -> None:
        """Report that a call succeeded."""
        self._change("")

    def _change(self, cause: str, reason: object = "") -> None:
        with self._lock:
            if cause != self.cause:
                if cause in _WAITS:
                    log.warning("%s %s: %s", self._writer, _WAITS[cause], reason)
                elif self.cause in _RESUMES:
                    log.warning("%s %s", self._writer, _RESUMES[self.cause])
                self.cause = cause
                self._changed(cause)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Have `watch` report it if the body hangs. Several threads may be in such a body."""
        with self._lock:
            self._calls[call := object()] = 0.0
        try:
            yield
        finally:
            with self._lock:
                del self._calls[call]
                if self.cause == DISK_HUNG and max(list(self._calls.values()), default=0) <= HUNG_S:
                    self.end()

    def watch(self) -> None:
        """Report a wait if a call is overdue. Call this periodically, from any thread.

        A commit neither fails nor returns while the disk hangs, or the server is suspended or lacks its standby.
        """
        with self._lock:
            before_s, self._watched_s = self._watched_s, time.monotonic()
            for call in list(self._calls):
                self._calls[call] += min(self._watched_s - before_s, STEP_S_MAX)
                if self.is_remote and self._calls[call] > SILENCE_S:
                    self._change(STORE_UNAVAILABLE, f"PostgreSQL has not answered for {SILENCE_S:g} s")
                elif self._calls[call] > HUNG_S:
                    self._change(DISK_HUNG, f"a call has not returned for {HUNG_S:g} s")

    def block_briefly(self, write: Callable[[], object]) -> asyncio.Future[None] | None:
        """Run a write for the event loop, and return None. After BLOCK_S, report a wait and return a future instead."""

        def run() -> None:
            with self.watched():
                write()

        thread = futures.ThreadPoolExecutor(1)
        writing = thread.submit(run)
        thread.shutdown(wait=False)
        if futures.wait([writing], BLOCK_S).done:
            return writing.result()
        self._change(self.cause or DISK_SLOW)
        return asyncio.wrap_future(writing)

    def retry[T](self, work: Callable[[], T], closing: threading.Event, directory: Path | None = None) -> T:
        """Repeat `work` until it succeeds, and return its result. Blocking.

        Raises the error of `work` if waiting cannot help, or if `closing` is set.
        """
        while True:
            try:
                self._calls[call := object()] = 0.0  # as in `watched`, which would cost 4 % of a small commit
                try:
                    result = work()
                finally:
                    with self._lock:
                        del self._calls[call]
            except Exception as error:
                if not must_wait(error, directory):
                    raise
                self.begin(error)
                if closing.wait(RETRY_S):
                    raise
            else:
                if self.cause:
                    self.end()
                return result

    async def retry_in_thread[T](self, work: Callable[[], T], directory: Path | None = None) -> T:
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
