"""Chooses the delay before a client's next connection attempt.

The delay doubles with each failure. A cluster replaces a lost process or machine within seconds, and by then a doubled
delay would be as long as the outage itself. So the delay stays short for a while after a working connection is lost,
unless the broker has refused the client for a reason that frequent attempts make worse.
"""

import random

STEADY_S = 10.0
"""A connection that lasted this long resets the backoff."""
WORKING_S = 1.0
"""A connection that lasted this long has worked, so its loss counts as the start of a failover."""
FAILOVER_S, FAILOVER_DELAY_S = 15.0, 0.5
"""How long after the loss of a working connection the delay is limited, and that limit."""
OVERLOAD_CODES = frozenset({"login", "too_many"})
"""The disconnect codes after which the full delay applies, also during a failover."""


class Backoff:
    """Exponential backoff with jitter, from `first_s` to `largest_s`."""

    def __init__(self, first_s: float, largest_s: float, rng: random.Random) -> None:
        self._first_s = first_s
        self._largest_s = largest_s
        self._rng = rng
        self._failures = 0
        self._failover_until_s: float | None = None

    def connection_lost(self, now_s: float, lasted_s: float) -> None:
        """Record the end of a connection on which the client had logged in."""
        if lasted_s >= STEADY_S:
            self._failures = 0
        if lasted_s >= WORKING_S:
            self._failover_until_s = now_s + FAILOVER_S

    def next_delay_s(self, now_s: float, code: str) -> float:
        """Count a failure and return the delay. `code` is that of the broker's Bye frame, or "" if none arrived."""
        delay_s = min(self._largest_s, self._first_s * 2.0 ** min(self._failures, 30))
        limit_s = max(self._first_s, FAILOVER_DELAY_S)
        is_failover = self._failover_until_s is not None and now_s < self._failover_until_s
        if is_failover and delay_s > limit_s and code not in OVERLOAD_CODES:
            delay_s = limit_s
        else:
            self._failures += 1
        return delay_s * (0.5 + self._rng.random() / 2)
