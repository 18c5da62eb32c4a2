"""Token-bucket rate limits for publishing and for failed logins."""

from collections import OrderedDict
from typing import Final

from cluster.users.document import Limits

BURST_MS: Final = 1000
"""A user can save up unused publish rate for at most this long."""
REFUSED_COUNTS: Final = 100
"""The tokens that a refused publication costs, up to one second's worth."""
RATE: Final = 10_000
"""The token rate per second that throttles refused publications of users without a rate limit.

Their accepted publications do not count against it.
"""

FAILURES: Final = 10
FAILURES_MS: Final = 60_000
"""Each (user, address) pair is allowed FAILURES failed logins in this time."""
FAILING_MAX: Final = 100_000
"""Maximum (user, address) pairs whose failed logins are tracked, at about 300 bytes each. The oldest go first."""


class Bucket:
    """A token bucket that holds up to `size` tokens and refills completely in `full_ms`. `left` can go negative."""

    __slots__ = ("_now_ms", "_per_ms", "_size", "left")

    def __init__(self, size: float, full_ms: float, now_ms: int) -> None:
        self._size = self.left = size
        self._per_ms = size / full_ms
        self._now_ms = now_ms

    def refill(self, now_ms: int) -> float:
        """Add the tokens accrued since the last call, and return the balance. A backward clock jump adds none."""
        self.left = min(self._size, self.left + max(0, now_ms - self._now_ms) * self._per_ms)
        self._now_ms = now_ms
        return self.left

    def spend(self, tokens: float, now_ms: int) -> None:
        """Remove tokens, going into debt if there are too few."""
        self.refill(now_ms)
        self.left -= tokens

    def is_low(self, now_ms: int) -> bool:
        """Return whether less than a quarter of the tokens remain, which indicates that the limit is being hit."""
        return self.refill(now_ms) < self._size / 4

    @property
    def is_full(self) -> bool:
        return self.left >= self._size


class PublishingBudget:
    """One user's publish rate limits, shared by all of that user's connected clients."""

    def __init__(self, limits: Limits, now_ms: int) -> None:
        self.clients = 0
        self.rates = limits.rates
        self._is_limited = limits.publications_per_s is not None
        rate = RATE if limits.publications_per_s is None else limits.publications_per_s
        self._publications = Bucket(rate, BURST_MS, now_ms)
        self._refusal_cost = min(REFUSED_COUNTS, rate)
        self._bytes = None if limits.bytes_per_s is None else Bucket(limits.bytes_per_s, BURST_MS, now_ms)
        self._latest_bytes = limits.bytes_per_s or 1  # the size of the latest publication, at first a whole allowance

    def publish(self, count: int, size: int, now_ms: int) -> None:
        if self._is_limited:
            self._publications.spend(count, now_ms)
        if self._bytes is not None:
            self._bytes.spend(size, now_ms)
            self._latest_bytes = max(size // max(count, 1), 1)

    def refuse(self, count: int, now_ms: int) -> None:
        """Charge refused publications to the rate limit, at a higher price because they cost the cluster more."""
        self._publications.spend(count * self._refusal_cost, now_ms)

    def available(self, now_ms: int) -> tuple[int | None, int | None]:
        """Return how many (publications, bytes) each client may send now. None means unlimited."""
        left = self._publications.refill(now_ms)
        publications = None if left >= 0 and not self._is_limited else max(0, int(left))
        size = None
        if self._bytes is not None:
            size = max(0, int(self._bytes.refill(now_ms)))
            # The byte window limits only what is in flight, and credit cannot be withdrawn. A client that waits for
            # each acknowledgement is therefore limited by its credit in publications alone.
            fitting = -(-size // self._latest_bytes)
            publications = fitting if publications is None else min(publications, fitting)
        each = max(self.clients, 1)  # the clients get equal shares, rounded up
        return (
            None if publications is None else -(-publications // each),
            None if size is None else -(-size // each),
        )

    def used_up(self, now_ms: int) -> list[str]:
        """Return the names of the limits that currently throttle the user's publishers."""
        buckets = {
            "publications_per_s" if self._is_limited else "refused_publications": self._publications,
            "bytes_per_s": self._bytes,
        }
        return [name for name, bucket in buckets.items() if bucket is not None and bucket.is_low(now_ms)]

    def is_unused(self, now_ms: int) -> bool:
        """Return whether this budget can be dropped, because it has no clients and its buckets are full."""
        if self.clients:
            return False
        self.available(now_ms)  # refills the buckets
        return self._publications.is_full and (self._bytes is None or self._bytes.is_full)


class FailedLogins:
    """Rate-limits failed logins per (user, address), which slows guessing without locking out other addresses."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[tuple[str, str], Bucket] = OrderedDict()
        """The token bucket for each (user, address), ordered by last failed login, oldest first."""

    def may_try(self, user: str, address: str, now_ms: int) -> bool:
        bucket = self._buckets.get((user, address))
        if bucket is None:
            return True
        left = bucket.refill(now_ms)
        if bucket.is_full:
            del self._buckets[user, address]
        return left >= 1

    def refund(self, user: str, address: str) -> None:
        if (bucket := self._buckets.get((user, address))) is not None:
            bucket.left += 1

    def failed(self, user: str, address: str, now_ms: int) -> None:
        bucket = self._buckets.pop((user, address), None) or Bucket(FAILURES, FAILURES_MS, now_ms)
        bucket.spend(1, now_ms)
        self._buckets[user, address] = bucket
        for _ in range(2):  # evict up to two entries per insertion, so that refilled buckets do not pile up
            oldest = next(iter(self._buckets.values()))
            oldest.refill(now_ms)
            if oldest.is_full or len(self._buckets) > FAILING_MAX:
                self._buckets.popitem(last=False)
