"""Rate-limits failed connections, so that a flood of them does not slow down other clients.

A connection fails if it ends without a login or violates the protocol. A burst of one second's worth of failures is
free, and the burst is restored after a second without failures. Each further failure pauses the client port briefly,
which holds failures to the configured rate. Meanwhile new connections wait in the listen backlog. Successful logins are
never counted.
"""

from cluster.messages import Instruction, RestAccepting

FAILED = frozenset(
    {"malformed", "too_large", "over_credit", "version", "client_id", "timeout", "too_many", "login", "expired"}
)
"""The disconnect reasons that count as a failed connection when they occur before the login."""
BROKEN = frozenset({"malformed", "too_large", "over_credit"})
"""The disconnect codes for protocol violations, which count as a failed connection even after the login."""
CALM_MS = 1000


class Admission:
    """Allows `rate` failed connections per second."""

    def __init__(self, rate: int) -> None:
        self._rate = rate
        self._free = rate
        self._failed_ms = 0

    def fail(self, now_ms: int, out: list[Instruction]) -> None:
        """Count a failed connection, and pause the client port if the limit is exceeded."""
        if now_ms - self._failed_ms >= CALM_MS:
            self._free = self._rate
        self._failed_ms = now_ms
        if self._free:
            self._free -= 1
        else:
            out.append(RestAccepting(1000 / self._rate))
