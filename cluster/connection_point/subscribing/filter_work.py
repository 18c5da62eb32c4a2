"""Rate-limits the CPU time spent on new filters, so that subscribing cannot delay other clients' notifications.

A typical filter takes about 50 µs, and the most expensive permitted ones 10 to 250 ms. A worker process parses those
(`filter_parsing.py`), but it still uses a core, and the matchers must index the result. Token buckets limit this work:

    per user                 the role's `filter_ms_per_s`
    all anonymous clients    COSTLY_US_PER_S, counting only the time beyond 1 ms per filter

While a bucket is overdrawn, that user's subscription requests wait. Anonymous clients wait only with long filters, so
typical ones are never delayed.
"""

from typing import Final

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.records import Connection
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.users.budgets import Bucket

MERGE_US: Final = 6
"""Estimated CPU time to merge two `and` clauses while normalising a filter, in microseconds."""
BURST_S: Final = 25
"""How many seconds' worth of CPU budget for filters a user may spend in one burst.

A client opens all its subscriptions on connecting. At the default rate of 20 ms per second, this allows 10,000 typical
filters at once.
"""
COSTLY_US: Final = 1_000  # the time per filter that is free for anonymous clients
COSTLY_US_PER_S: Final = 50_000
COSTLY_BURST_US: Final = 125_000
"""Microseconds of filter processing that anonymous clients may use in one burst: about ten of the largest filters."""
LONG: Final = 100
"""An anonymous client is throttled for its parsing time only if its filter has more characters than this."""


class FilterWork:
    """The token buckets that limit each user's CPU time for filters."""

    def __init__(self, clock: Clock, table: ClientTable, counters: Counters) -> None:
        self._clock = clock
        self._table = table
        self._counters = counters
        self._users: dict[tuple[str, int], Bucket] = {}
        """The token buckets by user and rate limit (`filter_ms_per_s`).

        A user can have several, because the user's login tokens may name roles with different limits.
        """
        self._anonymous = Bucket(COSTLY_BURST_US, 1000 * COSTLY_BURST_US / COSTLY_US_PER_S, 0)
        self._waiting: set[int] = set()
        """The connections whose next frame is throttled."""

    def _bucket(self, connection: Connection) -> Bucket | None:
        user, limit = connection.permission.user, connection.permission.limits.filter_ms_per_s
        if not user:
            return self._anonymous
        if limit is None:
            return None
        bucket = self._users.get((user, limit))
        if bucket is None:
            bucket = self._users[user, limit] = Bucket(1000 * BURST_S * limit, 1000 * BURST_S, self._clock.now_ms)
        return bucket

    def must_wait(self, connection: Connection, filter: str | None) -> bool:
        """Return whether a request must wait because the user's filter budget is exhausted.

        Args:
            filter: The request's filter, or None to treat the request as having a long filter.
        """
        bucket = self._bucket(connection)
        waits = (
            bucket is not None
            and bucket.refill(self._clock.now_ms) < 0
            and (bucket is not self._anonymous or filter is None or len(filter) > LONG)
        )
        if waits:
            self._waiting.add(connection.number)
        else:
            self._waiting.discard(connection.number)
        return waits

    def holds(self, connection: int | None) -> bool:
        return connection in self._waiting

    def spend(self, connection: Connection, cost_us: int) -> None:
        """Charge a subscription request's CPU time to its user, even if the request was rejected."""
        bucket = self._bucket(connection)
        if bucket is self._anonymous:
            cost_us -= COSTLY_US
        if bucket is not None and cost_us > 0:
            bucket.spend(cost_us, self._clock.now_ms)

    def tick(self, elapsed_ms: int) -> None:
        """Add the time since the last tick to the throttling metric, once per throttled connection."""
        self._waiting &= self._table.connections.keys()
        self._counters["throttled_filters_us"] += 1000 * elapsed_ms * len(self._waiting)

    def deadline_ms(self) -> Deadline:
        return soon_if(self._waiting)

    def drop_idle_buckets(self) -> None:
        for key in [key for key, bucket in self._users.items() if self._is_full(bucket)]:
            del self._users[key]

    def _is_full(self, bucket: Bucket) -> bool:
        bucket.refill(self._clock.now_ms)
        return bucket.is_full
