"""The thread in which a client runs for a program without an event loop, and how publications get there."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

from cluster.client.publishing import CHUNK_BYTES_MAX, CHUNK_COUNT_MAX
from cluster.errors import ConnectionLostError

T = TypeVar("T")

GATHERED_MAX = 4 * CHUNK_COUNT_MAX
GATHERED_BYTES_MAX = 4 * CHUNK_BYTES_MAX
"""What `Crossing` holds at most."""


class LoopThread:
    """An event loop in a daemon thread, until `stop`."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._stopping = False
        """Nothing is handed to the loop any more, for nobody would run it."""
        self._thread = threading.Thread(target=self._main, name="kittiwake client", daemon=True)
        self._thread.start()

    def _main(self) -> None:
        loop = self._loop
        asyncio.set_event_loop(loop)
        try:
            loop.run_forever()
        finally:
            tasks = asyncio.all_tasks(loop)
            for task in tasks:
                task.cancel()
            if tasks:
                loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.close()

    @property
    def stopped(self) -> bool:
        """Whether the loop has ended, or is about to."""
        return self._stopping

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a coroutine in the loop. Raises: ConnectionLostError after `stop` and after a fork."""
        if os.getpid() != self._pid:  # a child process has no copy of the thread, and would wait for ever
            coroutine.close()
            reason = f"the client belongs to process {self._pid}; call connect_sync again after a fork"
            raise ConnectionLostError(reason, reason_code="forked")
        assert threading.current_thread() is not self._thread, "a blocking call inside the client's own thread"
        with self._lock:
            if self._stopping:
                coroutine.close()
                raise closed()
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the loop and return its result; an interrupt of the caller cancels it."""
        future = self.submit(coroutine)
        try:
            return future.result()
        except CancelledError:
            raise closed() from None
        except BaseException:
            future.cancel()
            raise

    def stop(self) -> None:
        """End the loop and its thread, and wait for it. Does nothing in a child process."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if not self._stopping:
                self._stopping = True
                self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()


def closed() -> ConnectionLostError:
    """Return the error for a call of a client that is closed."""
    return ConnectionLostError("the client is closed", reason_code="closed")


class Crossing:
    """Packed publications on their way from the caller's thread into the loop; bounded in number and bytes."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._gathered: list[bytes] = []
        self._size = 0
        self._ended = False
        self._abandoned = False
        self._waiter: asyncio.Future[None] | None = None
        """The loop's side waits for something; set and taken under the lock, resolved in the loop."""

    def put(self, packed: bytes) -> bool:
        """Hand a packed publication over; wait while too many lie here. False when nobody takes them any more."""
        with self._changed:
            while len(self._gathered) >= GATHERED_MAX or self._size >= GATHERED_BYTES_MAX:
                if self._abandoned:
                    return False
                self._changed.wait()
            if self._abandoned:
                return False
            self._gathered.append(packed)
            self._size += len(packed)
            self._wake()
            return True

    def end(self) -> None:
        """Note that the caller has no more publications."""
        with self._changed:
            self._ended = True
            if not self._abandoned:
                self._wake()

    def abandon(self) -> None:
        """Note that the loop takes no more publications, so that `put` does not wait for it."""
        with self._changed:
            self._abandoned = True
            self._waiter = None
            self._changed.notify_all()

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.get_loop().call_soon_threadsafe(_resolve, waiter)

    async def batches(self) -> AsyncIterator[list[bytes]]:
        """Yield the publications that have gathered, at most a frame's worth at a time, until the end."""
        loop = asyncio.get_running_loop()
        while True:
            with self._changed:
                batch = self._gathered[:CHUNK_COUNT_MAX]
                del self._gathered[:CHUNK_COUNT_MAX]
                self._size -= sum(map(len, batch))
                if not batch and self._ended:
                    return
                waiter = loop.create_future()
                if batch:
                    self._changed.notify_all()
                else:
                    self._waiter = waiter
            if batch:
                yield batch
            else:
                await waiter


def _resolve(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
