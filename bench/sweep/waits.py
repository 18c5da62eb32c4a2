"""Checks that slowed time covers each way in which this Python waits: `python -m bench.sweep.waits`, under the library.

A build of Python chooses its C functions for waiting. One that `slow_time.c` does not replace ends too early on the
slowed clock, or spins because its deadline is in the kernel's past. A benchmark would blame the broker for either.
"""

import asyncio
import contextlib
import ctypes
import gc
import multiprocessing
import queue
import select
import socket
import sys
import threading
import time
from collections.abc import Callable

import uvloop

FACTOR = 10
WAIT_S = 0.01
SPINNING = 0.15
"""A wait spins if it uses this share of a core."""
BEHIND_NS = 10**9
"""How far the slowed clock is behind the real one, as it is soon after the start of a benchmark."""


def _for_queue() -> None:
    with contextlib.suppress(queue.Empty):
        queue.Queue[None]().get(timeout=WAIT_S)


def _for_socket() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, contextlib.suppress(TimeoutError):
        ours.settimeout(WAIT_S)
        ours.recv(1)


def _for_gil() -> None:
    # A call through PyDLL keeps the GIL, and `usleep` takes real time.
    holder = threading.Thread(target=ctypes.PyDLL(None).usleep, args=(round(FACTOR * WAIT_S * 1e6),))
    holder.start()
    while holder.is_alive():
        ctypes.CDLL(None).usleep(1000)  # releases the GIL, and then waits for it


def _is_paced(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop polls through the library, which is where a process waits for the slowed clock."""
    polls = ctypes.c_long.in_dll(ctypes.CDLL(None), "polls")
    before = polls.value
    loop.run_until_complete(asyncio.sleep(0))
    return polls.value > before


def fault_of(wait: Callable[[], object]) -> str | None:
    """Return how a wait of WAIT_S fails in slowed time, or None. A busy machine causes neither fault."""
    began_s, used_s = time.clock_gettime(time.CLOCK_BOOTTIME), time.thread_time()  # this clock is not slowed
    wait()
    if time.clock_gettime(time.CLOCK_BOOTTIME) - began_s < FACTOR * WAIT_S / 2:
        return "ends early"
    return "spins" if time.thread_time() - used_s > SPINNING * FACTOR * WAIT_S else None


def faults() -> list[str]:
    """Slow this process's clock, and describe each wait that does not follow it."""
    with (
        contextlib.closing(asyncio.new_event_loop()) as standard,
        contextlib.closing(uvloop.new_event_loop()) as fast,
    ):
        semaphore = multiprocessing.get_context("fork").Semaphore(0)  # other contexts start a helper process
        waits: dict[str, Callable[[], object]] = {
            "time.sleep": lambda: time.sleep(WAIT_S),
            "threading.Event": lambda: threading.Event().wait(WAIT_S),
            "queue.Queue": _for_queue,
            "multiprocessing.Semaphore": lambda: semaphore.acquire(timeout=WAIT_S),
            "the wait for the GIL": _for_gil,
            "select.select": lambda: select.select([], [], [], WAIT_S),
            "a socket's timeout": _for_socket,
            "asyncio": lambda: standard.run_until_complete(asyncio.sleep(WAIT_S)),
            "uvloop": lambda: fast.run_until_complete(asyncio.sleep(WAIT_S)),
        }
        ctypes.CDLL(None).set_clock(ctypes.c_long(time.monotonic_ns() - BEHIND_NS), ctypes.c_double(FACTOR))
        found = [f"{name} {fault}" for name, wait in waits.items() if (fault := fault_of(wait))]
        loops = {"asyncio": standard, "uvloop": fast}
        return found + [f"{name} is not paced" for name, loop in loops.items() if not _is_paced(loop)]


if __name__ == "__main__":
    gc.disable()  # a collection would look like spinning
    sys.exit(", ".join(faults()) or None)
