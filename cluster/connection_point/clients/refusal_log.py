"""A rate-limited log of refused clients."""

from __future__ import annotations

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.messages import Log

LINES_PER_S = 10
REASON_MAX = 300
"""Maximum length of a logged reason in characters, since a reason may quote untrusted input."""


class RefusalLog:
    """Logs at most LINES_PER_S refusals per second."""

    def __init__(self, clock: Clock, out: Output) -> None:
        self._clock = clock
        self._out = out
        self._second_ms = 0
        self._lines = 0

    def write(self, text: str, address: str, reason: str) -> None:
        """Log a refusal unless the rate limit is reached. `address` is "" if unknown."""
        if self._clock.now_ms - self._second_ms >= 1000:
            self._second_ms, self._lines = self._clock.now_ms, 0
        self._lines += 1
        if self._lines <= LINES_PER_S:
            whence = f" from {address}" if address else ""
            # Replace control characters, so that a client cannot inject lines into the log.
            shown = "".join(one if one.isprintable() else "?" for one in reason[:REASON_MAX])
            self._out.append(Log(f"{text}{whence}: {shown}"))
