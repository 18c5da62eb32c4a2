"""Decides how much `kittiwake sub` writes at once, so that the broker can tell a slow reader from a stalled one.

A program that buffers its input takes up to 64 KiB from a pipe at once, and then shows no progress while it works
through thousands of lines. It can take only what the pipe holds, so the pipe gets a few seconds of work at a time.
"""

import asyncio
import contextlib
import math
import os
import select
import stat
import sys
from collections.abc import Callable
from importlib.util import find_spec
from typing import IO

PAGE_BYTES = 4096  # a full pipe or socket accepts about this much at a time
PIPE_BYTES = 65_536
LEAST_BYTES = 256
MEMORY_S = 5.0
"""The time constant of the reader's measured speed. The pipe holds what the reader takes in half of this time."""
POLL_S_MIN, POLL_S_MAX = 0.001, 0.05


class OutputPace:
    def __init__(self, output: IO[bytes]) -> None:
        mode = 0
        with contextlib.suppress(OSError):  # a replaced stdout has no descriptor
            self._descriptor = output.fileno()
            mode = os.fstat(self._descriptor).st_mode
        self._is_file = stat.S_ISREG(mode)
        can_measure = sys.platform == "linux" and find_spec("termios") is not None  # elsewhere, only the reader can
        self._is_pipe = stat.S_ISFIFO(mode) and can_measure
        self._unread_bytes = self._own_bytes = 0  # in the pipe, and how many of those can be from this process
        self._recent_bytes = 0.0  # what the reader has taken, with exponential decay
        self._measured_s = 0.0
        self._is_shared = False  # whether another writer fills the pipe, so that waiting would only starve this one

    def wrote(self, size: int) -> None:
        self._unread_bytes += size
        self._own_bytes += size

    def free_bytes(self) -> int:
        """Return how much a pipe of the usual size takes without blocking, even if its pages are half full."""
        self._measure()
        return PIPE_BYTES // 2 - self._unread_bytes if self._is_pipe else 0

    async def next_bytes(self, may_wait: Callable[[], bool]) -> int:
        """Return how much to write next. While `may_wait`, first wait until the reader of a pipe needs more."""
        delay_s = POLL_S_MIN
        while may_wait() and self._measure() and self._recent_bytes < 2 * PIPE_BYTES and not self._is_shared:
            if (wanted := max(LEAST_BYTES, int(self._recent_bytes / 2)) - self._unread_bytes) > 0:
                return wanted
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, POLL_S_MAX)
        return PIPE_BYTES if self._is_file else max(PAGE_BYTES, self.free_bytes())

    def _measure(self) -> bool:
        """Record the reader's progress, and return whether the output is a pipe that still has a reader."""
        if not self._is_pipe:
            return False
        import fcntl  # Windows has neither module
        import termios

        unread = int.from_bytes(fcntl.ioctl(self._descriptor, termios.FIONREAD, bytes(4)), sys.byteorder)
        now_s = asyncio.get_running_loop().time()
        self._recent_bytes *= math.exp((self._measured_s - now_s) / MEMORY_S)
        self._recent_bytes += max(0, self._unread_bytes - unread)  # stderr may write to the same pipe
        self._own_bytes = min(self._own_bytes, unread)
        self._is_shared |= unread > self._own_bytes + PAGE_BYTES
        self._unread_bytes, self._measured_s = unread, now_s
        errors = select.poll()
        errors.register(self._descriptor, select.POLLERR)
        return not errors.poll(0)
