"""Lines in the log about clients that were not let in, a few a second at most."""

from __future__ import annotations

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.messages import Log

LINES_PER_S = 10
REASON_MAX = 300
"""Characters. A reason may repeat what a stranger has sent."""


class RefusalLog:
    """_lines: how many there were in the second that began at _second_ms."""

    def __init__(self, clock: Clock, out: Output) -> None:
        self._clock = clock
        self._out = out
        self._second_ms = 0
        self._lines = 0

    def write(self, text: str, address: str, reason: str) -> None:
        """Log `text`, from where, and why; nothing if this second has had its lines. address: "" if it is not known."""
        if self._clock.now_ms - self._second_ms >= 1000:
            self._second_ms, self._lines = self._clock.now_ms, 0
        self._lines += 1
        if self._lines <= LINES_PER_S:
            whence = f" from {address}" if address else ""
            # One line, whatever the reason repeats: nobody outside writes lines of their own into the log.
            shown = "".join(one if one.isprintable() else "?" for one in reason[:REASON_MAX])
            self._out.append(Log(f"{text}{whence}: {shown}"))
