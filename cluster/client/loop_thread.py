"""The blocking client's event loop thread, and the queue that carries publications to it."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

from cluster.client.core.publishing import CHUNK_BYTES_MAX, CHUNK_COUNT_MAX
from cluster.errors import ConnectionLostError

T = TypeVar("T")

GATHERED_MAX = 4 * CHUNK_COUNT_MAX
GATHERED_BYTES_MAX = 4 * CHUNK_BYTES_MAX
"""The capacity of the queue from the caller's thread to the event loop, in publications and in bytes."""


class LoopThread:
    """Runs an event loop in a daemon thread until `stop` is called."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._stopping = False
        """Set by `stop`. No coroutine may be submitted afterwards, because it would never run."""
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
        return self._stopping

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine on the event loop. Raises ConnectionLostError after `stop` or a fork."""
        if os.getpid() != self._pid:  # a forked child has no loop thread, and would wait forever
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
        """Run a coroutine on the event loop and return its result. Interrupting the caller cancels the coroutine."""
        future = self.submit(coroutine)
        try:
            return future.result()
        except CancelledError:
            raise closed() from None
        except BaseException:
            future.cancel()
            raise

    def stop(self) -> None:
        """Stop the event loop and join its thread. Does nothing in a forked child."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if not self._stopping:
                self._stopping = True
                self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()


def closed() -> ConnectionLostError:
    return ConnectionLostError("the client is closed", reason_code="closed")


class Crossing:
    """A bounded queue that carries encoded publications from the caller's thread to the event loop."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._gathered: list[bytes] = []
        self._size = 0
        self._ended = False
        self._abandoned = False
        self._waiter: asyncio.Future[None] | None = None
        """The future on which the consumer waits. It is swapped under the lock and resolved in the event loop."""

    def put(self, packed: bytes) -> bool:
        """Enqueue a publication, blocking while the queue is full. Return False if the consumer has stopped."""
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
        """Signal that the producer has no more publications."""
        with self._changed:
            self._ended = True
            if not self._abandoned:
                self._wake()

    def abandon(self) -> None:
        with self._changed:
            self._abandoned = True
            self._waiter = None
            self._changed.notify_all()

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.get_loop().call_soon_threadsafe(_resolve, waiter)

    async def batches(self) -> AsyncIterator[list[bytes]]:
        """Yield the queued publications in batches of at most one frame, until `end` is called."""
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
