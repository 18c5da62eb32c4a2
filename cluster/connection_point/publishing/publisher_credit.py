"""How much a client may publish before its next acknowledgement: its credit.

Welcome and each acknowledgement tell a client its window: how many publications it may have sent beyond the
acknowledged ones. That is the least of

    flow.publish_window   the same for everybody
    its start             flow.publish_first_window, and GROWTH more with each accepted publication. A whole window
                          of malformed ones would hold others up for 50 ms; MQTT clients and conditions can send none.
                          An SDK from before rules starts with OLD_SDK_WINDOW at least
    its standing          rises by 1 with each publication that is accepted, and falls by 100 with each that is refused.
                          While the cluster refuses very many (REFUSED_PER_S), new clients, and those whose publications
                          were refused, get STANDING_LEAST at most
    its user's budget     what is left of the rates in its role (`users/budgets.py`); nothing while it is overdrawn

So a client that publishes too fast, or malformed publications, is slowed down and never cut off. The window
opens again with time: `due` names the clients that are to be told. A client that sends more than any window has allowed
breaks the protocol, and ends with over_credit. An MQTT will needs no credit (`detached_publishers.py`). If a place
were reserved for it instead, a window of 1 would be closed, and nothing would open it again.

The window in bytes bounds what is kept for a client, and the pool what is kept for all of them.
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
"""A client that publishes at full speed has the whole window after two acknowledgements."""
OLD_SDK_WINDOW: Final = 4096
"""The first window of an SDK from before rules. It takes lists in batches of a quarter of its window, 1,024 at most, so
with a smaller one the lists that it publishes concurrently would interleave."""
STANDINGS: Final = 2
"""The best standing, in windows: so a few refused publications change nothing."""
STANDING_LEAST: Final = 16
REFUSED_COSTS: Final = 100
"""What a refused publication takes of the standing."""
REFUSED_PER_S: Final = 1000
"""Refused publications of all clients. While there are more, newcomers begin with STANDING_LEAST, so that a client that
connects again and again gets no whole window each time; and whoever has published one of them gets no more."""


class PublisherCredit:
    """The credit of all clients.

    publishers: how many sessions have published. pool_bytes: unacknowledged payload of all sessions.
    _budgets:   by user and rates, as one user's tokens may name different roles. A client without a user has one of
                its own, from its first refused publication on.
    best:       the best standing.
    _held:      by key, the sessions that were told that they may send nothing for now.
    """

    def __init__(self, config: Config, clock: Clock, table: ClientTable, counters: Counters) -> None:
        self._limits = config.client_limits
        self._flow = config.flow
        self._clock = clock
        self._table = table
        self._counters = counters
        self.publishers = 0
        self.pool_bytes = 0
        self._budgets: dict[tuple[str, int | None, int | None], PublishingBudget] = {}
        self._held: dict[int, Session] = {}
        self._refused = Bucket(REFUSED_PER_S, 1000, 0)
        self.best = STANDINGS * self._flow.publish_window

    # The window -----------------------------------------------------------------------------------------------------

    def begin(self, session: Session) -> tuple[int, int]:
        """Return the window, in publications and bytes, that Welcome tells."""
        flow, own = self._flow, session.publications
        own.standing = self.best if self._is_calm else STANDING_LEAST
        own.credit_upto = 0
        own.is_mqtt = session.connection is not None and self._table.connections[session.connection].is_mqtt
        own.earned_window = flow.publish_window if own.is_mqtt or session.is_condition else flow.publish_first_window
        if not session.knows_folds:
            own.earned_window = max(own.earned_window, OLD_SDK_WINDOW)
        own.budget = self._join_budget(session) if session.permission.user else None
        window = self.renew(session)
        own.granted_window_bytes = 0  # so that the client soon hears of its first acknowledgement
        return window

    def renew(self, session: Session) -> tuple[int, int]:
        """Return the window that an acknowledgement tells, and remember it."""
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
        window = min(flow.publish_window, own.standing, own.earned_window)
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
        """Whether no more than REFUSED_PER_S are refused."""
        return self._refused.refill(self._clock.now_ms) >= 0

    def lasts(self, session: Session) -> bool:
        """Tell whether the credit that the client knows of will last until the next tick."""
        own = session.publications
        assert own.next_sequence is not None, "it has published"
        window, window_bytes = self._window(session)
        left = own.credit_upto - own.next_sequence + 1
        left_bytes = window_bytes - own.flight_bytes - own.unreported_bytes
        return (
            window_bytes == own.granted_window_bytes and 2 * left >= window and left_bytes >= self._limits.frame_bytes
        )

    def due(self, elapsed_ms: int) -> list[Session]:
        """Return the clients that may publish again. elapsed_ms: since the last call."""
        self._counters["throttled_publish_us"] += 1000 * elapsed_ms * len(self._held)
        return [session for session in self._held.values() if self._window(session)[0]]

    # What is published ----------------------------------------------------------------------------------------------

    def take(self, session: Session, last: int, count: int, size: int) -> None:
        """Count publications that a client has sent, up to the sequence `last`. Raises Refusal if it had no credit."""
        flow, own = self._flow, session.publications
        if last > own.credit_upto:
            raise Refusal("over_credit", f"publication {last}, the credit ends with {own.credit_upto}")
        # The byte window may have shrunk after the client used it; the configured one is the contract.
        if own.unacknowledged and not own.is_mqtt and own.flight_bytes + size > flow.publish_window_bytes:
            raise Refusal("over_credit", f"more than {flow.publish_window_bytes} bytes are unacknowledged")
        own.flight_bytes += size
        self.pool_bytes += size
        if own.budget is not None:
            own.budget.publish(count, size, self._clock.now_ms)

    def first(self, session: Session, sequence: int) -> None:
        """Take note that a client begins to publish, with this sequence."""
        own = session.publications
        own.credit_upto = sequence - 1 + own.granted_window
        self.publishers += 1

    def acknowledged(self, session: Session, count: int, refused: int) -> None:
        """Take note of what became of publications: `count` are acknowledged, `refused` of them were refused."""
        own = session.publications
        own.earned_window += GROWTH * max(count - refused, 0)
        if not refused and own.standing == self.best:
            return
        standing = own.standing + count - REFUSED_COSTS * refused
        own.standing = max(STANDING_LEAST, min(standing, self.best))
        if refused:
            now_ms = self._clock.now_ms
            self._refused.take(refused, now_ms)
            if own.budget is None:
                own.budget = PublishingBudget(UNLIMITED, now_ms)
            own.budget.refuse(refused, now_ms)

    def disconnected(self, session: Session) -> None:
        """Take note that a session's connection has ended."""
        own = session.publications
        self._held.pop(session.key, None)
        self.pool_bytes -= own.flight_bytes
        self.publishers -= own.next_sequence is not None
        if own.budget is not None:
            own.budget.clients -= 1
            own.budget = None

    # Budgets --------------------------------------------------------------------------------------------------------

    def _join_budget(self, session: Session) -> PublishingBudget:
        """Count the client among those that share its user's budget, and return that."""
        limits = session.permission.limits
        key = session.permission.user, *limits.rates
        budget = self._budgets.get(key)
        if budget is None:
            budget = self._budgets[key] = PublishingBudget(limits, self._clock.now_ms)
        budget.clients += 1
        return budget

    def drop_idle_budgets(self) -> None:
        """Forget the budgets of users of which nothing is used; called now and then."""
        for key in [key for key, budget in self._budgets.items() if budget.is_unused(self._clock.now_ms)]:
            del self._budgets[key]
