"""The state of the push services: which failures are theirs and not a phone's, and when their hosts take requests.

A service answers for a stale subscription much as it does when it is down or refuses the server. It is therefore blamed
only if several of its phones fail while it accepts nothing for any other. Times are on the monotonic clock.
"""

import asyncio
import math
from collections.abc import Iterable
from dataclasses import dataclass, field

WITNESSES = 2
"""The fewest failing phones for which a service or a host is blamed."""
REQUESTS_MAX = 64
"""Maximum concurrent first attempts at one host. Retries have as many, so that hanging endpoints delay no others."""
PAUSE_S = (10.0, 60.0)
"""The default and the longest pause of a host that throttles."""


@dataclass(slots=True, eq=False)
class Service:
    """All hosts of one entry in `web.push.endpoints`."""

    accepted_s: float = -math.inf  # when it last accepted a message

    def own_failures(self, times_s: Iterable[float | None], witnesses: int = WITNESSES) -> list[float]:
        """Given the time of each phone's failure, if any, return those for which the service is to blame."""
        failures = [one for one in times_s if one is not None and one > self.accepted_s]
        return failures if len(failures) >= witnesses else []


@dataclass(slots=True)
class Host:
    first_attempts: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(REQUESTS_MAX))
    retries: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(REQUESTS_MAX))
    throttled: int = 0  # the phones that it has begun to throttle since it last accepted a message
    resumes_s: float = -math.inf

    def record_throttling(self, now_s: float, requested_s: float) -> None:
        """Record status 429 for a phone that has worked so far. For a single one, the limit may be that phone's."""
        self.throttled += 1
        if self.throttled >= WITNESSES:
            default_s, longest_s = PAUSE_S
            self.resumes_s = now_s + min(requested_s or default_s, longest_s)
