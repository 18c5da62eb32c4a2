"""Prints a progress message for each step that takes noticeably long."""

import threading
from collections.abc import Callable

from actors.broker.process.logs import Info

WAIT_LIMIT_S = 2.0
"""A step is reported once it has taken this long."""


class StepProgress:
    """Tracks the current step of a task, and reports it if it is slow.

    Args:
        say: Called from a timer thread with the step's description after WAIT_LIMIT_S. None disables reporting.
    """

    def __init__(self, say: Callable[[str], None] | None = None) -> None:
        self._say = say
        self.what = ""
        self._timer: threading.Timer | None = None

    def step(self, what: str) -> None:
        """Finish the current step and start this one, unless it is already the current step."""
        if what == self.what:
            return
        self.done()
        self.what = what
        if self._say is not None:
            # Use a timer thread, because some steps block the event loop.
            self._timer = threading.Timer(WAIT_LIMIT_S, self._say, [Info(what)])
            self._timer.daemon = True
            self._timer.start()

    def done(self) -> None:
        self.what = ""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
