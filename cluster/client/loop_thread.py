"""The blocking client's event loop thread, and the queue that carries publications to it."""

import asyncio
import atexit
import functools
import logging
import os
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from cluster.client.abandonment import close_abandoned
from cluster.client.calls import Call, PostedCalls
from cluster.client.channel import Channel, closed, forked
from cluster.client.client import Client
from cluster.client.connection import CLOSE_TIMEOUT_S
from cluster.client.core.publishing import CHUNK_BYTES_MAX, CHUNK_COUNT_MAX
from cluster.client.notices import LOG
from cluster.client.threads import CallbackThread, is_greenlet, isolate_greenlet
from cluster.errors import ConnectionLostError

GATHERED_MAX = 4 * CHUNK_COUNT_MAX
GATHERED_BYTES_MAX = 4 * CHUNK_BYTES_MAX
"""The capacity of the queue from the caller's thread to the event loop, in publications and in bytes."""
CALLBACKS_S = 1.0
"""How long `stop` waits for the last log records and events. Its caller may hold a lock that they need."""

_current = threading.local()  # in an event loop's thread, `callbacks` is that loop's CallbackThread
_exiting = threading.Event()  # set once the exit handler has begun
_clients: weakref.WeakKeyDictionary[Client, tuple[CallbackThread, PostedCalls]] = weakref.WeakKeyDictionary()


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
        self._posted = PostedCalls(self._loop)
        arguments = self._loop, self.callbacks, self._posted
        self._thread = threading.Thread(target=_main, args=arguments, name="kittiwake client", daemon=True)
        self._thread.start()

    def serve(self, client: Client) -> None:
        """Connect the client, and take care of it if the program does not close it."""
        self.wait(client._start())
        _clients[client] = self.callbacks, self._posted
        _register_exit_handler(self._pid)
        weakref.finalize(self, _abandon, client, self._loop).atexit = False

    @property
    def stopped(self) -> bool:
        return self._stopping

    @property
    def is_running(self) -> bool:
        """Whether the event loop is running. This is False once it is stopping, and in a forked child."""
        return not self._stopping and os.getpid() == self._pid

    @property
    def is_independent(self) -> bool:
        """Whether the event loop runs even if no caller waits for it. It does not under gevent, or during the exit."""
        return self._posted.is_open and self.is_running

    def check_running(self) -> None:
        """Raise ConnectionLostError after `stop`, or in a forked child, which has no loop thread."""
        if not self.is_running:
            raise closed() if os.getpid() == self._pid else forked(self._pid)

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Call[T]:
        """Schedule a coroutine on the event loop. Raises ConnectionLostError after `stop` or a fork."""
        try:
            self.check_running()  # in a forked child, the lock may be held forever
            if threading.current_thread() is self._thread:
                raise RuntimeError("a blocking call in the client's own thread would wait forever")
            with self._lock:
                if self._stopping:
                    raise closed()
                return Call(coroutine, self._loop, self._posted)
        except Exception:
            coroutine.close()
            raise

    def post(self, function: Callable[[], object]) -> None:
        """Like `call`, but wait only if the event loop is far behind or is not independent."""
        self.check_running()
        if not self._posted.add(function):
            self.call(function)

    def call(self, function: Callable[[], object]) -> None:
        """Run a function in the event loop, before any later call, and wait for it."""
        self.wait(_called(function))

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
        return self.submit(coroutine).result()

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


def _main(loop: asyncio.AbstractEventLoop, callbacks: CallbackThread, posted: PostedCalls) -> None:
    if is_greenlet():
        isolate_greenlet()
    else:
        posted.is_open = not _exiting.is_set()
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


async def _called(function: Callable[[], object]) -> None:
    function()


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


def _flush_at_exit() -> None:
    """Let unclosed clients send what is pending. They stay open, because later exit handlers may still use them."""
    _exiting.set()
    deadline_s = time.monotonic() + CLOSE_TIMEOUT_S
    for client, (callbacks, posted) in list(_clients.items()):
        channel, flushed = client._channel, threading.Event()
        posted.is_open = False
        if not client.closed and channel.call_threadsafe(functools.partial(_flush_finally, channel, posted, flushed)):
            flushed.wait(deadline_s - time.monotonic())
            while client.unacknowledged and not client.closed and time.monotonic() < deadline_s:
                time.sleep(0.005)
            client._notices.unconfirmed("the program exits")
        callbacks.join(CALLBACKS_S)  # an abandoned client's own warning is logged there


def _flush_finally(channel: Channel, posted: PostedCalls, flushed: threading.Event) -> None:
    """Send what the program has posted. Later calls wait for the event loop, because no other flush follows."""
    posted.run()
    channel.stop_reserving()
    channel.report_consumed()
    channel.running_loop.call_soon(flushed.set)  # after the acknowledgements on a worker group's connections


@functools.cache
def _register_exit_handler(pid: int) -> None:
    """Register the handler once in each process, because a forked child of `multiprocessing` discards its parent's."""
    atexit.register(_flush_at_exit)


_register_exit_handler(os.getpid())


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
