"""Counts all the time for which an event loop does not sleep as the busy time of its slices.

The shell times its handlers, which omits socket reads, TLS, the loop itself and waits for the GIL: up to 40 % of a
saturated connection point's time. CPU time is no substitute, because it omits the pauses of a throttled process.
libuv measures how long it waits for input. On another event loop, only the handlers count.
"""

import asyncio
import ctypes
import sys
from collections.abc import Callable
from functools import partial
from time import perf_counter_ns
from weakref import WeakKeyDictionary

from cluster.metrics.measures import Measures

UV_METRICS_IDLE_TIME = 1


class BusyTime:
    """Divides a loop's time outside handlers among its slices, in proportion to their time in handlers."""

    def __init__(self, awake_ns: Callable[[], int]) -> None:
        self.awake_ns = awake_ns
        self.spare_ns = 0
        """The time since the last update that only served to lower the latency (`pacing.py`)."""
        self._divided_ns = awake_ns()  # the loop's time awake at the last update
        self._useful_ns: WeakKeyDictionary[Measures, int] = WeakKeyDictionary()  # each slice's busy time then

    def update(self, caller: Measures) -> None:
        """Bring the busy time of all slices up to date. A slice takes part from its first call on."""
        self._useful_ns.setdefault(caller, 0)
        before_ns, self._divided_ns = self._divided_ns, self.awake_ns()
        handled = {measures: measures.useful_ns - former for measures, former in self._useful_ns.items()}
        total_ns = sum(handled.values())
        outside_ns = max(self._divided_ns - before_ns - total_ns, 0)
        spare, self.spare_ns = min(self.spare_ns / max(total_ns + outside_ns, 1), 1), 0
        for measures, handler_ns in handled.items():
            measures.worked(own_outside_ns := outside_ns * handler_ns // max(total_ns, 1))
            measures.spare_ns += round(spare * (handler_ns + own_outside_ns))
            self._useful_ns[measures] = measures.useful_ns


_OF_LOOP: WeakKeyDictionary[asyncio.AbstractEventLoop, BusyTime] = WeakKeyDictionary()


def busy_time() -> BusyTime:
    """Return the running loop's instance. It must not be used after the loop is closed."""
    loop = asyncio.get_running_loop()
    if loop not in _OF_LOOP:
        slept_ns = _sleep_clock(loop)
        _OF_LOOP[loop] = BusyTime(lambda: 0 if slept_ns is None else perf_counter_ns() - slept_ns())
    return _OF_LOOP[loop]


def _sleep_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], int] | None:
    """Return libuv's clock of idle nanoseconds. uvloop has no method for it, but gives extensions its libuv loop."""
    module = sys.modules.get("uvloop.loop")
    if module is None or not isinstance(loop, module.Loop):
        return None
    libuv = ctypes.PyDLL(module.__file__)
    if not hasattr(libuv, "uv_metrics_idle_time"):  # a build that hides libuv's symbols
        return None
    unwrap = ctypes.pythonapi["PyCapsule_GetPointer"]
    unwrap.restype, libuv.uv_metrics_idle_time.restype = ctypes.c_void_p, ctypes.c_uint64
    pointer = ctypes.c_void_p(unwrap(ctypes.py_object(module.libuv_get_loop_t_ptr(loop)), None))
    error_code = libuv.uv_loop_configure(pointer, UV_METRICS_IDLE_TIME)
    return None if error_code else partial(libuv.uv_metrics_idle_time, pointer)
