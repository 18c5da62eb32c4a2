"""How often something may happen: token buckets, which allow a burst and then a steady rate."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from cluster.users.document import Limits

BURST_MS: Final = 1000
"""What a user has not used is there for it later, but no more than comes in this time."""
REFUSED_COUNTS: Final = 100
"""A refused publication counts as so many, but never as more than a second's."""
RATE: Final = 10_000
"""Publications a second by which refused ones are counted for users whose rate is not limited."""

FAILURES: Final = 10
FAILURES_MS: Final = 60_000
"""Failed logins of one name from one address, and in which time so many are forgiven."""
FAILING_MAX: Final = 100_000
"""Pairs of name and address that are remembered, about 300 bytes each; of more, the oldest are forgotten."""


class Bucket:
    """Holds tokens, `size` at most, and gets `size` new ones in `full_ms`.

    left: may be negative, if more was taken than there was: then it takes longer until something can be taken again.
    """

    __slots__ = ("_now_ms", "_per_ms", "_size", "left")

    def __init__(self, size: float, full_ms: float, now_ms: int) -> None:
        self._size = self.left = size
        self._per_ms = size / full_ms
        self._now_ms = now_ms

    def refill(self, now_ms: int) -> float:
        """Add what has come since the last call; return what is left. A clock that was set back adds nothing."""
        self.left = min(self._size, self.left + max(0, now_ms - self._now_ms) * self._per_ms)
        self._now_ms = now_ms
        return self.left

    def take(self, tokens: float, now_ms: int) -> None:
        """Take tokens, whether there are as many or not."""
        self.refill(now_ms)
        self.left -= tokens

    def is_low(self, now_ms: int) -> bool:
        """Tell whether less than a quarter is left, as it is while tokens are taken as fast as they come."""
        return self.refill(now_ms) < self._size / 4

    @property
    def is_full(self) -> bool:
        """Whether nothing was taken that has not come again, as of the last call."""
        return self.left >= self._size


class PublishingBudget:
    """What the clients of one user may publish at the moment.

    clients: how many of them are connected; they share what there is.
    """

    def __init__(self, limits: Limits, now_ms: int) -> None:
        """limits: of the user's role. Refused publications are limited whatever it says."""
        self.clients = 0
        self.rates = limits.rates
        self._counts = limits.publications_per_s is not None
        rate = RATE if limits.publications_per_s is None else limits.publications_per_s
        self._publications = Bucket(rate, BURST_MS, now_ms)
        self._refused_counts = min(REFUSED_COUNTS, rate)
        self._bytes = None if limits.bytes_per_s is None else Bucket(limits.bytes_per_s, BURST_MS, now_ms)

    def publish(self, count: int, size: int, now_ms: int) -> None:
        """Count publications, and their bytes, that a client has sent."""
        if self._counts:
            self._publications.take(count, now_ms)
        if self._bytes is not None:
            self._bytes.take(size, now_ms)

    def refuse(self, count: int, now_ms: int) -> None:
        """Count publications that were refused: they cost the cluster more than others."""
        self._publications.take(count * self._refused_counts, now_ms)

    def room(self, now_ms: int) -> tuple[int | None, int | None]:
        """Return how many publications, and bytes, a client may send now; None for no limit."""
        left = self._publications.refill(now_ms)
        publications = None if left >= 0 and not self._counts else max(0, int(left))
        size = None
        if self._bytes is not None:
            size = max(0, int(self._bytes.refill(now_ms)))
            publications = publications if size else 0
        each = max(self.clients, 1)
        return (
            None if publications is None else -(-publications // each),
            None if size is None else -(-size // each),
        )

    def used_up(self, now_ms: int) -> list[str]:
        """Return the names of the limits that slow the user's publishers down at the moment."""
        buckets = {
            "publications_per_s" if self._counts else "refused_publications": self._publications,
            "bytes_per_s": self._bytes,
        }
        return [name for name, bucket in buckets.items() if bucket is not None and bucket.is_low(now_ms)]

    def is_unused(self, now_ms: int) -> bool:
        """Tell whether nobody is there and nothing is used up, so that a new one would be the same."""
        self.room(now_ms)
        return not self.clients and self._publications.is_full and (self._bytes is None or self._bytes.is_full)


class FailedLogins:
    """Failed logins by name and address: so nobody can guess for long, nor lock a name out from elsewhere.

    _buckets: the one that was taken from last stands last.
    """

    def __init__(self) -> None:
        self._buckets: OrderedDict[tuple[str, str], Bucket] = OrderedDict()

    def may_try(self, user: str, address: str, now_ms: int) -> bool:
        """Tell whether a secret of this user from this address is looked at."""
        bucket = self._buckets.get((user, address))
        if bucket is None:
            return True
        left = bucket.refill(now_ms)
        if bucket.is_full:
            del self._buckets[user, address]
        return left >= 1

    def failed(self, user: str, address: str, now_ms: int) -> None:
        """Count a failure."""
        bucket = self._buckets.pop((user, address), None) or Bucket(FAILURES, FAILURES_MS, now_ms)
        bucket.take(1, now_ms)
        self._buckets[user, address] = bucket
        for _ in range(2):  # more than come in, so that what is forgiven goes soon
            oldest = next(iter(self._buckets.values()))
            oldest.refill(now_ms)
            if oldest.is_full or len(self._buckets) > FAILING_MAX:
                self._buckets.popitem(last=False)
