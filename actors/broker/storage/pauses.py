"""Spreads a thread's work over time, so that it takes only a part of the core that the event loop needs.

Sealing five seconds of a busy worker's rows takes a tenth of that time, and merging sixteen segments even longer.
Done at once, that work would delay every message by as much.
"""

import threading
import time

STEP_S = 0.004
"""The thread pauses once it has worked for this long, so a small task is never delayed."""
PAUSE_FACTOR = 3
"""A pause lasts this many times the CPU time of the work before it."""


class Pauses:
    """The pauses of one thread. They end for the current task as soon as `hurry` is set."""

    def __init__(self, hurry: threading.Event) -> None:
        self._hurry = hurry
        self._until_s = self._worked_s = 0.0
        self.taken_s = 0.0
        """The total of the pauses in the current task."""

    def begin(self, within_s: float) -> None:
        """Begin a task that may pause during this time from now."""
        self._until_s, self._worked_s, self.taken_s = time.monotonic() + within_s, time.thread_time(), 0.0

    def end(self) -> None:
        """Do the remainder of the task without pauses."""
        self._until_s = 0.0

    def take(self) -> None:
        """Pause if that is due. Call this between short steps of the task."""
        left_s = self._until_s - time.monotonic()
        if left_s > 0 and (work_s := time.thread_time() - self._worked_s) >= STEP_S:
            if self._hurry.wait(pause_s := min(PAUSE_FACTOR * work_s, left_s)):
                self.end()
            else:
                self.taken_s += pause_s
            self._worked_s = time.thread_time()
