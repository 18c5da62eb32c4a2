"""The blocking client's event loop thread, and the queue that carries publications to it."""

import asyncio
import atexit
import logging
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any

from cluster.client.abandonment import close_abandoned
from cluster.client.channel import closed, forked
from cluster.client.client import Client
from cluster.client.connection import CLOSE_TIMEOUT_S
from cluster.client.core.publishing import CHUNK_BYTES_MAX, CHUNK_COUNT_MAX
from cluster.client.notices import LOG
from cluster.client.threads import CallbackThread, isolate_greenlet
from cluster.errors import ConnectionLostError

GATHERED_MAX = 4 * CHUNK_COUNT_MAX
GATHERED_BYTES_MAX = 4 * CHUNK_BYTES_MAX
"""The capacity of the queue from the caller's thread to the event loop, in publications and in bytes."""
CALLBACKS_S = 1.0
"""How long `stop` waits for the last log records and events. Its caller may hold a lock that they need."""

_current = threading.local()  # in an event loop's thread, `callbacks` is that loop's CallbackThread
_clients: weakref.WeakKeyDictionary[Client, CallbackThread] = weakref.WeakKeyDictionary()


def result_of[T](future: Future[T]) -> T:
    """Wait for a submitted coroutine, and cancel it if the caller is interrupted."""
    try:
        return future.result()
    except CancelledError:
        raise closed() from None
    except BaseException:
        future.cancel()
        raise


class LoopThread:
    """Runs an event loop in a daemon thread, until `stop` is called or this object has no references.

    A blocking client, its streams and its sources all reference this object, and the thread does not.

    Args:
        timeout_s: The default time limit of `run`.
    """

    def __init__(self, timeout_s: float | None = None) -> None:
        self._timeout_s = timeout_s
        self._loop = asyncio.new_event_loop()
        self._pid = os.getpid()
        self._lock = threading.RLock()  # reentrant, because a signal handler may call the client
        self._stopping = False
        """Set by `stop`. No coroutine may be submitted afterwards, because it would never run."""
        for logger in (LOG, logging.getLogger("asyncio")):
            logger.addFilter(_log_elsewhere)
        self.callbacks = CallbackThread()
        arguments = self._loop, self.callbacks
        self._thread = threading.Thread(target=_main, args=arguments, name="kittiwake client", daemon=True)
        self._thread.start()

    def serve(self, client: Client) -> None:
        """Connect the client, and take care of it if the program does not close it."""
        self.wait(client._start())
        _clients[client] = self.callbacks
        weakref.finalize(self, _abandon, client, self._loop).atexit = False

    @property
    def stopped(self) -> bool:
        return self._stopping

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine on the event loop. Raises ConnectionLostError after `stop` or a fork."""
        try:
            if os.getpid() != self._pid:  # a forked child has no loop thread, and would wait forever
                raise forked(self._pid)
            if threading.current_thread() is self._thread:
                raise RuntimeError("a blocking call in the client's own thread would wait forever")
            with self._lock:
                if self._stopping:
                    raise closed()
                return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except Exception:
            coroutine.close()
            raise

    def run[T](self, coroutine: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        """Like `wait`, but cancel the coroutine and raise TimeoutError after `timeout_s`, or the default limit."""
        seconds = self._timeout_s if timeout_s is None else timeout_s
        if seconds is None:
            return self.wait(coroutine)
        try:
            return self.wait(_limited(coroutine, seconds))
        except ConnectionLostError:
            coroutine.close()  # it may not have started
            raise

    def wait[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop and return its result. Interrupting the caller cancels the coroutine."""
        return result_of(self.submit(coroutine))

    def stop(self) -> None:
        """Stop the event loop and join its thread. Does nothing in a forked child."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if not self._stopping:
                self._stopping = True
                self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self.callbacks.join(CALLBACKS_S)


def _main(loop: asyncio.AbstractEventLoop, callbacks: CallbackThread) -> None:
    isolate_greenlet()
    _current.callbacks = callbacks
    try:
        loop.run_forever()
    finally:
        while tasks := asyncio.all_tasks(loop):
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


async def _limited[T](coroutine: Coroutine[Any, Any, T], seconds: float) -> T:
    try:
        async with asyncio.timeout(seconds):
            return await coroutine
    except TimeoutError:
        raise TimeoutError(f"no reply from the broker within {seconds:g} s; the call may still take effect") from None


def _abandon(client: Client, loop: asyncio.AbstractEventLoop) -> None:
    """Close a client without references, and then end its thread. The garbage collector must not wait for either."""

    def close() -> None:
        loop.create_task(client.close()).add_done_callback(lambda _: loop.stop())

    close_abandoned(client._channel, close)


@atexit.register
def _flush_at_exit() -> None:
    """Let unclosed clients send what is pending. They stay open, because later exit handlers may still use them."""
    deadline_s = time.monotonic() + CLOSE_TIMEOUT_S
    for client, callbacks in list(_clients.items()):
        channel, flushed = client._channel, threading.Event()
        if not client.closed and channel.call_threadsafe(channel.report_consumed):
            channel.call_threadsafe(flushed.set)
            flushed.wait(deadline_s - time.monotonic())
            while client.unacknowledged and not client.closed and time.monotonic() < deadline_s:
                time.sleep(0.005)
            client._notices.unconfirmed("the program exits")
        callbacks.join(CALLBACKS_S)  # an abandoned client's own warning is logged there


def _log_elsewhere(record: logging.LogRecord) -> bool:
    """Pass the records of an event loop's thread to its callback thread.

    A log handler may publish, and so hold its lock while it waits for the event loop.
    """
    callbacks = getattr(_current, "callbacks", None)
    if callbacks is not None:
        callbacks.call(lambda: logging.getLogger(record.name).handle(record))
    return callbacks is None


class Crossing:
    """A bounded queue that carries encoded publications from the caller's thread to the event loop."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._gathered: list[bytes] = []
        self._size = 0
        self._ended = False
        self._error: Exception | None = None
        self._abandoned = False
        self._waiter: asyncio.Future[None] | None = None
        """The future on which the consumer waits. It is swapped under the lock and resolved in the event loop."""

    def put(self, packed: bytes) -> bool:
        """Enqueue a publication, blocking while the queue is full. Return False if the consumer has stopped."""
        with self._changed:
            while not self._abandoned and (len(self._gathered) >= GATHERED_MAX or self._size >= GATHERED_BYTES_MAX):
                self._changed.wait()
            if self._abandoned:
                return False
            self._gathered.append(packed)
            self._size += len(packed)
            self._wake()
            return True

    def end(self, error: Exception | None = None) -> None:
        """Signal that the producer has no more publications. `batches` raises `error` after the last one."""
        with self._changed:
            self._ended, self._error = True, error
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
                    if self._error is not None:
                        raise self._error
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
