"""Keep blocking work and the application's code out of a client's event loop, with real threads or under gevent."""

import asyncio
import contextlib
import contextvars
import sys
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from cluster.client.notices import LOG

CALLBACKS_MAX = 10_000
"""Maximum calls that wait behind one that does not return. Beyond that, the oldest are dropped and counted."""
_swap_task: Any = vars(asyncio.tasks)["_swap_current_task"]
"""Sets the current task, which belongs to the system thread and not to the loop."""


async def in_thread[T](function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, which fails once the main thread has returned and Python has shut down executors."""
    future: Future[T] = Future()
    context = contextvars.copy_context()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(context.run(function))
            except BaseException as error:
                future.set_exception(error)

    try:
        asyncio.get_running_loop().run_in_executor(None, run)
    except RuntimeError:
        threading.Thread(target=run, name="kittiwake helper", daemon=True).start()
    return await asyncio.wrap_future(future)


class CallbackThread:
    """Runs functions in order, in a thread that exists only while there are any."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque(maxlen=CALLBACKS_MAX)
        self._dropped = 0
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def call(self, function: Callable[[], object]) -> None:
        with self._lock:
            self._dropped += len(self._calls) == CALLBACKS_MAX
            self._calls.append(function)
            if self._thread is None:
                thread = threading.Thread(target=self._main, name="kittiwake callbacks", daemon=True)
                with contextlib.suppress(RuntimeError):  # Python starts no thread while it exits
                    thread.start()
                    self._thread = thread

    def join(self, timeout_s: float) -> None:
        """Wait for the pending calls, unless one of them is the caller."""
        if (thread := self._thread) is not None and thread is not threading.current_thread():
            thread.join(timeout_s)

    def _main(self) -> None:
        while True:
            with self._lock:
                if not self._calls:
                    self._thread = None
                    return
                function, dropped, self._dropped = self._calls.popleft(), self._dropped, 0
            try:
                if dropped:
                    LOG.warning("%d log records and connection events were dropped behind a slow handler", dropped)
                function()
            except Exception:
                traceback.print_exc()  # as `logging` does, because the function may be a log handler


def is_greenlet() -> bool:
    """Return whether the calling thread is really a greenlet, as under gevent, and so runs only while others wait."""
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and greenlet.getcurrent().parent is not None


def isolate_greenlet() -> None:
    """Hide the calling greenlet's event loop from the other greenlets.

    asyncio stores the running loop per system thread. Without this, a second loop could not start, and libraries such
    as Django would take all of the application's code for asynchronous.
    """
    greenlet = sys.modules["greenlet"]
    root = greenlet.getcurrent()
    while root.parent is not None:
        root = root.parent
    if not hasattr(root, "kittiwake_states"):  # one tracer per system thread
        states = root.kittiwake_states = weakref.WeakKeyDictionary[Any, Any]()

        def switched(event: str, origin_and_target: tuple[Any, Any]) -> None:
            for one in origin_and_target:
                if one in states:
                    states[one] = _swap_asyncio_state(*states[one])
            if previous is not None:
                previous(event, origin_and_target)

        previous = greenlet.settrace(switched)
    root.kittiwake_states[greenlet.getcurrent()] = _swap_asyncio_state(None, None, sys.get_asyncgen_hooks())


def _swap_asyncio_state(loop: Any, task: Any, hooks: Any) -> tuple[Any, Any, Any]:
    """Set the system thread's running loop, current task and generator hooks, and return the former ones."""
    former_loop, former_task, former_hooks = asyncio._get_running_loop(), None, sys.get_asyncgen_hooks()
    if former_loop is not None:  # it accepts only the running loop
        former_task = _swap_task(former_loop, None)
    asyncio._set_running_loop(loop)
    if task is not None:
        _swap_task(loop, task)
    sys.set_asyncgen_hooks(*hooks)
    return former_loop, former_task, former_hooks
