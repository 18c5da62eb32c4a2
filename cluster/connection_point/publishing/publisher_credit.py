"""Credit-based flow control for publishers.

Welcome and each Acknowledged frame grant a window: the number of publications that the client may have unacknowledged.
The window is the minimum of

    flow.publish_window   the configured maximum
    slow start            flow.publish_first_window, plus GROWTH for each accepted publication. Without it, a full
                          window of malformed publications would stall other clients for 50 ms. MQTT clients and
                          conditions cannot send malformed ones, and are exempt
    standing              rises by 1 for each accepted publication and falls by 100 for each rejected one
    the user's budget     the rate limits of its role (`users/budgets.py`); zero while the budget is overdrawn
    the start             zero until the cluster's receivers are ready (`coordinator/start_gate.py`)

So a client that publishes too fast, or sends malformed publications, is throttled but not disconnected. Only a client
that exceeds every window granted to it is disconnected, with `over_credit`. An MQTT will needs no credit: reserving a
place for it would close a window of 1 permanently.

A second window, in bytes, bounds the buffer for one client, and a pool bounds the total. An MQTT client's last
publication may overshoot the byte window, and the readings of its last split message may overshoot both windows.
"""

from __future__ import annotations

from typing import Final

from cluster.config import Config
from cluster.connection_point.records import Refusal, Session
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.table import ClientTable
from cluster.users.budgets import Bucket, PublishingBudget
from cluster.users.document import UNLIMITED

GROWTH: Final = 8
"""During slow start, each accepted publication enlarges its publisher's window by this many publications."""
OLD_SDK_WINDOW: Final = 4096
"""The initial publish window for old SDK versions that do not support rules.

With a smaller one they would split a list of publications into more batches, and lists published concurrently would
interleave.
"""
STANDINGS: Final = 2
"""The maximum standing of a publisher, as a multiple of the full publish window.

The standing caps the publisher's window and falls with each rejection. The headroom makes a few rejections harmless.
"""
STANDING_LEAST: Final = 16
REFUSED_COSTS: Final = 100
"""By how much each rejected publication lowers its publisher's standing."""
REFUSED_PER_S: Final = 1000
"""The total rate of rejected publications above which publish windows are restricted.

New clients and clients with rejections then get the minimum window, STANDING_LEAST. This stops a client from regaining
a full window by reconnecting.
"""


class PublisherCredit:
    """Computes and enforces the windows of all publishers."""

    def __init__(self, config: Config, clock: Clock, table: ClientTable, counters: Counters) -> None:
        self._limits = config.client_limits
        self._flow = config.flow
        self._clock = clock
        self._table = table
        self._counters = counters
        self.is_held = False
        """Whether all publishers wait, because the cluster is starting."""
        self.publishers = 0
        """The number of connected sessions that have published."""
        self.pool_bytes = 0
        """Unacknowledged payload bytes of all sessions."""
        self._budgets: dict[tuple[str, int | None, int | None], PublishingBudget] = {}
        """Publish rate limiters, keyed by the user and its rate limits, which can differ between one user's tokens."""
        self._held: dict[int, Session] = {}
        """Sessions, by key, that were granted a window of zero."""
        self._refused = Bucket(REFUSED_PER_S, 1000, 0)
        self.best = STANDINGS * self._flow.publish_window
        """The highest standing that a publisher can have."""

    # The window -----------------------------------------------------------------------------------------------------

    def begin(self, session: Session) -> tuple[int, int]:
        """Initialise a connection's credit, and return its first publish window in publications and bytes."""
        flow, own = self._flow, session.publications
        own.standing = self.best if self._is_calm else STANDING_LEAST
        own.credit_upto = 0
        own.is_mqtt = session.connection is not None and self._table.connections[session.connection].is_mqtt
        own.earned_window = flow.publish_window if own.is_mqtt or session.is_condition else flow.publish_first_window
        if not session.supports_rules:
            own.earned_window = max(own.earned_window, OLD_SDK_WINDOW)
        own.budget = self._join_budget(session) if session.permission.user else None
        window = self.renew(session)
        own.granted_window_bytes = 0  # forces the first acknowledgement to be sent at once
        return window

    def renew(self, session: Session) -> tuple[int, int]:
        """Grant a new window, and return it in publications and bytes."""
        own = session.publications
        window, window_bytes = self._window(session)
        own.granted_window, own.granted_window_bytes = window, window_bytes
        own.credit_upto = max(own.credit_upto, own.reported + window)
        if window:
            self._held.pop(session.key, None)
        else:
            self._held[session.key] = session
        return window, window_bytes

    def _window(self, session: Session) -> tuple[int, int]:
        flow, own = self._flow, session.publications
        share = flow.publish_pool_bytes // max(self.publishers, 1)
        window_bytes = min(flow.publish_window_bytes, max(share, flow.publish_floor_bytes))
        window = 0 if self.is_held else min(flow.publish_window, own.standing, own.earned_window)
        if own.standing < self.best and not self._is_calm:
            window = min(window, STANDING_LEAST)
        budget = own.budget
        if budget is not None:
            if session.permission.user and budget.rates != session.permission.limits.rates:
                budget.clients -= 1  # the role has changed
                budget = own.budget = self._join_budget(session)
            publications, size = budget.available(self._clock.now_ms)
            window = window if publications is None else min(window, publications)
            window_bytes = window_bytes if size is None else min(window_bytes, size)
        return window, window_bytes

    @property
    def _is_calm(self) -> bool:
        """Whether the rate of rejections over all clients is within REFUSED_PER_S."""
        return self._refused.refill(self._clock.now_ms) >= 0

    def lasts(self, session: Session) -> bool:
        """Return whether the client has enough credit to keep publishing without an immediate acknowledgement.

        If so, its acknowledgements can wait until the next Tick.
        """
        own = session.publications
        assert own.next_sequence is not None, "it has published"
        window, window_bytes = self._window(session)
        left = own.credit_upto - own.next_sequence + 1
        left_bytes = window_bytes - own.flight_bytes - own.unreported_bytes
        return (
            window_bytes == own.granted_window_bytes and 2 * left >= window and left_bytes >= self._limits.frame_bytes
        )

    @property
    def is_throttling(self) -> bool:
        """Whether a session waits for credit."""
        return bool(self._held)

    def due(self, elapsed_ms: int) -> list[Session]:
        """Return the throttled sessions that may publish again, and add `elapsed_ms` to the throttling metric."""
        self._counters["throttled_publish_us"] += 1000 * elapsed_ms * len(self._held)
        return [session for session in self._held.values() if self._window(session)[0]]

    # Accounting -------------------------------------------------------------------------------------------------

    def charge(self, session: Session, last: int, count: int, size: int) -> None:
        """Charge publications up to the sequence `last` to the client's credit. Raises Refusal if it is exceeded."""
        own = session.publications
        if last > own.credit_upto:
            raise Refusal("over_credit", f"publication {last}, the credit ends with {own.credit_upto}")
        # Enforce the configured byte window, since the granted one may have shrunk after the client used it.
        if own.unacknowledged and not own.is_mqtt and own.flight_bytes + size > self._flow.publish_window_bytes:
            raise Refusal("over_credit", f"more than {self._flow.publish_window_bytes} bytes are unacknowledged")
        own.flight_bytes += size
        self.pool_bytes += size
        if own.budget is not None:
            own.budget.publish(count, size, self._clock.now_ms)

    def first(self, session: Session, sequence: int) -> None:
        """Start the window at the client's first sequence."""
        own = session.publications
        own.credit_upto = sequence - 1 + own.granted_window
        self.publishers += 1

    def acknowledged(self, session: Session, count: int, refused: int) -> None:
        """Adjust the client's window caps for `count` acknowledged publications, `refused` of them rejected."""
        own = session.publications
        own.earned_window += GROWTH * max(count - refused, 0)
        if not refused and own.standing == self.best:
            return
        standing = own.standing + count - REFUSED_COSTS * refused
        own.standing = max(STANDING_LEAST, min(standing, self.best))
        if refused:
            now_ms = self._clock.now_ms
            self._refused.spend(refused, now_ms)
            if own.budget is None:
                own.budget = PublishingBudget(UNLIMITED, now_ms)
            own.budget.refuse(refused, now_ms)

    def disconnected(self, session: Session) -> None:
        """Release the credit of a session whose connection has ended."""
        own = session.publications
        self._held.pop(session.key, None)
        self.pool_bytes -= own.flight_bytes
        self.publishers -= own.next_sequence is not None
        if own.budget is not None:
            own.budget.clients -= 1
            own.budget = None

    # Budgets --------------------------------------------------------------------------------------------------------

    def _join_budget(self, session: Session) -> PublishingBudget:
        """Add the client to its user's rate limiter, and return the limiter."""
        limits = session.permission.limits
        key = session.permission.user, *limits.rates
        budget = self._budgets.get(key)
        if budget is None:
            budget = self._budgets[key] = PublishingBudget(limits, self._clock.now_ms)
        budget.clients += 1
        return budget

    def drop_idle_budgets(self) -> None:
        """Drop the rate limiters of idle users."""
        for key in [key for key, budget in self._budgets.items() if budget.is_unused(self._clock.now_ms)]:
            del self._budgets[key]
