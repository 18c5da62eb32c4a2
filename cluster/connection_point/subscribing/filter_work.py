"""How much work the filters of new subscriptions may be, so that nobody's notifications wait for them.

A filter of the usual kind takes some 50 microseconds, the costliest ones that are allowed 10 to 250 milliseconds. A
worker process parses those (`filter_parsing.py`), but it needs a core too, and the matchers have to file the result. So
there are budgets, in microseconds of work by the second:

    for each user                 `filter_ms_per_s` of its role
    for all clients without one   COSTLY_US_PER_S, for what a filter takes beyond a millisecond

While a budget is overdrawn, the subscriptions of that user have to wait; of clients without a user only those with a
long filter, so that the usual ones are never held up.
"""

from __future__ import annotations

from typing import Final

from cluster.connection_point.records import Connection
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.table import ClientTable
from cluster.users.budgets import Bucket

MERGE_US: Final = 6
"""What each merge costs that the normal form took (`language/normalise.py`), also if the filter was refused."""
BURST_S: Final = 25
"""What a user has not used for so long is there for it: a client opens all its subscriptions as it connects. With the
default of 20 ms a second these are 10,000 of the usual kind at once."""
COSTLY_US: Final = 1_000
COSTLY_US_PER_S: Final = 50_000
COSTLY_US_MOST: Final = 125_000
"""At once: ten of the largest normal forms."""
LONG: Final = 100
"""A client without a user waits for the budget only if its filter has more characters than this."""


class FilterWork:
    """The budgets of all users.

    _users:   the budgets by user and `filter_ms_per_s`: one user's tokens may name roles with different limits.
    _waiting: the connections whose next frame has to wait for a budget.
    """

    def __init__(self, clock: Clock, table: ClientTable, counters: Counters) -> None:
        self._clock = clock
        self._table = table
        self._counters = counters
        self._users: dict[tuple[str, int], Bucket] = {}
        self._others = Bucket(COSTLY_US_MOST, 1000 * COSTLY_US_MOST / COSTLY_US_PER_S, 0)
        self._waiting: set[int] = set()

    def _bucket(self, connection: Connection) -> Bucket | None:
        """Return the budget for the connection's user; None if it has no limit."""
        user, limit = connection.permission.user, connection.permission.limits.filter_ms_per_s
        if not user:
            return self._others
        if limit is None:
            return None
        bucket = self._users.get((user, limit))
        if bucket is None:
            bucket = self._users[user, limit] = Bucket(1000 * BURST_S * limit, 1000 * BURST_S, self._clock.now_ms)
        return bucket

    def must_wait(self, connection: Connection, filter: str | None) -> bool:
        """Tell whether a request has to wait because the budget for filters is used up.

        filter: the request's filter; None for a request that is to wait as one with a long filter does.
        """
        bucket = self._bucket(connection)
        waits = (
            bucket is not None
            and bucket.refill(self._clock.now_ms) < 0
            and (bucket is not self._others or filter is None or len(filter) > LONG)
        )
        if waits:
            self._waiting.add(connection.number)
        else:
            self._waiting.discard(connection.number)
        return waits

    def holds(self, connection: int | None) -> bool:
        """Tell whether the next subscription of this connection waits for a budget."""
        return connection in self._waiting

    def spend(self, connection: Connection, cost_us: int) -> None:
        """Count what a subscription has cost, be it refused."""
        bucket = self._bucket(connection)
        if bucket is self._others:
            cost_us -= COSTLY_US
        if bucket is not None and cost_us > 0:
            bucket.take(cost_us, self._clock.now_ms)

    def tick(self, elapsed_ms: int) -> None:
        """Count the time that clients wait. elapsed_ms: since the last call."""
        self._waiting &= self._table.connections.keys()
        self._counters["throttled_filters_us"] += 1000 * elapsed_ms * len(self._waiting)

    def tidy(self) -> None:
        """Forget the budgets of which nothing is used; called now and then."""
        for key in [key for key, bucket in self._users.items() if self._is_full(bucket)]:
            del self._users[key]

    def _is_full(self, bucket: Bucket) -> bool:
        bucket.refill(self._clock.now_ms)
        return bucket.is_full
