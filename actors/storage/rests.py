"""Spreads a thread's work over time, so that it takes only a part of the core that the event loop needs.

Sealing five seconds of a busy worker's rows takes a tenth of that time, and merging sixteen segments twice as long.
Done at once, that work would delay every message by as much.
"""

from __future__ import annotations

import threading
import time

STEP_S = 0.004
"""The thread rests once it has worked for this long, so a small task is never delayed."""
REST_FACTOR = 3
"""A rest lasts this many times the CPU time of the work before it."""


class Rests:
    """The rests of one thread. They end for the current task as soon as `hurry` is set."""

    def __init__(self, hurry: threading.Event) -> None:
        self._hurry = hurry
        self._left_s = self._worked_s = 0.0
        self.taken_s = 0.0
        """The total of the rests in the current task."""

    def begin(self, most_s: float) -> None:
        """Begin a task whose rests may add up to this time."""
        self._left_s, self._worked_s, self.taken_s = most_s, time.thread_time(), 0.0

    def end(self) -> None:
        """Do the remainder of the task without rests."""
        self._left_s = 0.0

    def take(self) -> None:
        """Rest if that is due. Call this between short steps of the task."""
        if self._left_s > 0 and (work_s := time.thread_time() - self._worked_s) >= STEP_S:
            rest_s = min(REST_FACTOR * work_s, self._left_s)
            if self._hurry.wait(rest_s):
                self.end()
            else:
                self._left_s, self.taken_s = self._left_s - rest_s, self.taken_s + rest_s
            self._worked_s = time.thread_time()
