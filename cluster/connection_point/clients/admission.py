"""Limits how often connections may fail, so that a flood of them does not slow down the clients that are served.

A connection fails when it ends without a login or breaks the protocol. As many failures as are allowed in a second have
no effect, and as many again after a second without any. After each further failure the client port rests for a moment
and accepts nobody, so that failures come no faster than the allowed rate. Clients that log in are never counted; while
the port rests, new ones wait in its queue.
"""

from __future__ import annotations

from cluster.messages import Instruction, RestAccepting

FAILED = frozenset(
    {"malformed", "too_large", "over_credit", "version", "client_id", "timeout", "too_many", "login", "expired"}
)
"""Codes of Bye that stand for a failure of a connection without a login."""
BROKEN = frozenset({"malformed", "too_large", "over_credit"})
"""Codes of Bye that count as a failure even if the client has logged in: it has broken the protocol."""
CALM_MS = 1000


class Admission:
    """rate: failures that are allowed in a second. _free: how many cost no rest. _failed_ms: when the last one was."""

    def __init__(self, rate: int) -> None:
        self._rate = rate
        self._free = rate
        self._failed_ms = 0

    def fail(self, now_ms: int, out: list[Instruction]) -> None:
        """A connection has failed; append what is to be done."""
        if now_ms - self._failed_ms >= CALM_MS:
            self._free = self._rate
        self._failed_ms = now_ms
        if self._free:
            self._free -= 1
        else:
            out.append(RestAccepting(1000 / self._rate))
