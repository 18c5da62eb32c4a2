"""Reports each step that takes long, in a line, to whoever waits for it."""

from __future__ import annotations

import threading
from collections.abc import Callable

PATIENCE_S = 2.0
"""A step is reported when it has taken so long."""


class StepProgress:
    """Follows the steps of one task. what: the step under way, "" for none.

    say: called on any thread with a step's text once the step has taken PATIENCE_S; None reports nothing.
    """

    def __init__(self, say: Callable[[str], None] | None = None) -> None:
        self._say = say
        self.what = ""
        self._timer: threading.Timer | None = None

    def step(self, what: str) -> None:
        """Begin a step, which ends the one before; nothing if it is under way already."""
        if what == self.what:
            return
        self.done()
        self.what = what
        if self._say is not None:
            # A thread, as some of it blocks the event loop.
            self._timer = threading.Timer(PATIENCE_S, self._say, [what])
            self._timer.daemon = True
            self._timer.start()

    def done(self) -> None:
        """End the step under way, if there is one."""
        self.what = ""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
