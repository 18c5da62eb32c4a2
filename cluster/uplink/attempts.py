"""Applies the failure policy to an uplink's connections, in order to find an item that breaks them.

An item is a numbered reading or the withdrawal of a key. An MQTT 3.1.1 broker can refuse one only by closing the
connection, which looks like an outage. The end of a connection therefore counts against the items in flight only if:

* the login had succeeded, and the broker had accepted no item since
* the broker neither fell silent nor named another reason, such as a shutdown
* it came soon after the items were sent

After IDLE_AFTER_BREAKS such failures, each new connection sends nothing for IDLE_US. If it fails even then, the network
is at fault, and the item is no longer suspected.
"""

from cluster.failure_policy import FailurePolicy
from cluster.uplink.ends import RECONNECT, RETRY_S, Destination

SOON_US = 10_000_000  # a connection that ends later than this after the last send counts as an outage
IDLE_US, IDLE_AFTER_BREAKS = 1_000_000, 4


class Attempts:
    """Limits the items in flight after a break. The times are uptimes, and `jitter` is from 0 to 1."""

    def __init__(self, destination: Destination, window: int, jitter: float) -> None:
        self._destination, self._window = destination, window
        self._policy = FailurePolicy(window, RETRY_S, lambda: jitter)
        self._breaks = self._sent_us = 0  # consecutive ends that count against the items; the time of the last send
        self._opened_us: int | None = None
        self._has_progressed = False  # whether the broker has accepted an item on this connection

    def space(self, in_flight: int, now_us: int) -> int:
        """Return how many more items may be sent on the open connection."""
        if self._opened_us is None:
            self._opened_us = now_us
        if self._breaks >= IDLE_AFTER_BREAKS and now_us - self._opened_us < IDLE_US:
            return 0
        limit = self._policy.limit
        return limit if limit == self._window else max(limit - in_flight, 0)  # the outbox enforces the whole window

    def sent(self, now_us: int) -> None:
        self._sent_us = now_us

    def accepted(self, count: int) -> None:
        if count:
            self._policy.accepted(count)
            self._breaks, self._has_progressed = 0, True

    def ended(self, in_flight: int, now_us: int) -> bool:
        """Record the end of a connection or attempt, and return whether the one item in flight counts as refused."""
        destination = self._destination
        is_outage = destination.is_outage or destination.closing == RECONNECT or now_us - self._sent_us > SOON_US
        is_broken = destination.is_open and in_flight > 0 and not (is_outage or self._has_progressed)
        self._opened_us, self._has_progressed = None, False
        if not is_broken:
            if destination.is_open or destination.is_outage:
                self._breaks = 0
                self._policy.failed("outage", 0, now_us / 1e6)  # the connection has its own delays for an outage
            return False
        is_refused, destination.retry_delay_s = self._policy.failed("broken", in_flight, now_us / 1e6)
        self._breaks = 0 if is_refused else self._breaks + 1
        return is_refused
