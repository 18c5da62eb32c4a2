"""Sums over all sessions, for the gauges that a connection point reports several times a second.

With many sessions, a *pass* sums a batch of them in each tick. A session with an empty queue *rests*: the next passes
skip it, unless it gets notifications. The subscription total needs no pass, because it is adjusted for each change.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from cluster.connection_point.clients.sweep import PASS_MS, Sweep
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages.ids import SESSION_MASK

EXACT_SESSIONS: Final = 500
"""Up to this many sessions are summed on every read of the gauges, which takes a third of a millisecond."""


class SessionTotals:
    """Totals over all sessions: exact for up to EXACT_SESSIONS sessions, otherwise up to two seconds old."""

    def __init__(self, table: ClientTable) -> None:
        self._sessions = table.sessions
        self._changed = table.recounted  # the numbers of the sessions that have changed since the last tick
        self._sweep = Sweep(table.sessions)
        self._last_totals: dict[str, int] | None = None
        """The queue totals of the last complete pass over the sessions; None if there was none."""
        self._partial_totals: Counter[str] = Counter()  # of the current pass
        self._pass_age_ms = PASS_MS
        """The time since the last pass began. The next pass does not begin before PASS_MS."""
        self._subscriptions: dict[int, int] = {}
        """The number of subscriptions that each session has contributed to their total, by session number."""
        self._subscription_total = 0
        self._now_ms = 0
        self._behind_since_ms: dict[int, int] = {}
        """Since when each connected session has had unsent notifications."""
        self._sent: dict[int, int] = {}  # how many notifications these had been sent at the last `oldest_moving_ms`

    def tick(self, elapsed_ms: int) -> None:
        """Add the next batch of sessions to the totals, if there are too many to count on demand."""
        self._now_ms += elapsed_ms
        while self._changed:
            self._count_subscriptions(number := self._changed.pop())
            if number in self._behind_since_ms or ((session := self._sessions.get(number)) and session.queue.queued):
                self._sweep.wake(number)
                self._track_queue(number)
        if len(self._sessions) <= EXACT_SESSIONS and self._sweep.is_complete:
            self._last_totals = None
            return
        self._pass_age_ms += elapsed_ms
        if self._sweep.is_complete:
            if self._pass_age_ms < PASS_MS:
                return
            self._pass_age_ms = 0
        self._partial_totals.update(_sum_queues(self._next_queues(elapsed_ms)))
        if self._sweep.is_complete:
            self._last_totals, self._partial_totals = dict(self._partial_totals), Counter()

    def _track_queue(self, number: int) -> Session | None:
        """Record whether a session is connected and has unsent notifications, and return the session if so."""
        session = self._sessions.get(number)
        if session is None or session.connection is None or not session.queue.queued:
            self._behind_since_ms.pop(number, None)
            return None
        self._behind_since_ms.setdefault(number, self._now_ms)
        return session

    def queue_ages(self, now_us: int) -> Iterator[tuple[int, int]]:
        """Yield the age in microseconds and the length of each connected subscriber's queue that is not empty."""
        return ((age_us, session.queue.queued) for age_us, session in self._ages_us(now_us))

    def oldest_moving_ms(self, now_us: int) -> int:
        """Return the age of the oldest queue whose subscriber has taken notifications since the last call."""
        before, self._sent, oldest_us = self._sent, {}, 0
        for age_us, session in self._ages_us(now_us):
            sent = self._sent[session.key] = session.outbox.flight.sent + session.traffic.durable_sent
            if sent > before.get(session.key, sent):
                oldest_us = max(oldest_us, age_us)
        return oldest_us // 1000

    def _ages_us(self, now_us: int) -> Iterator[tuple[int, Session]]:
        for number, since_ms in list(self._behind_since_ms.items()):
            if (session := self._track_queue(number)) and (accepted_us := session.queue.next_accepted_us()) is not None:
                # Retained and replayed publications, and those queued while the client was offline, are old already.
                yield max(min(now_us - accepted_us, 1000 * (self._now_ms - since_ms)), 0), session

    def _next_queues(self, elapsed_ms: int) -> Iterator[Session]:
        """Count the next batch's subscriptions, and yield its sessions that have a queue. The others rest."""
        for session in self._sweep.batch(elapsed_ms):
            number = session.key & SESSION_MASK
            if session.subscriptions.held or number in self._subscriptions:
                self._count_subscriptions(number)
            if number in self._subscriptions and session.queue.queued:
                yield session
            else:
                self._sweep.rest(number)

    def _count_subscriptions(self, number: int) -> None:
        session = self._sessions.get(number)
        count = 0 if session is None else len(session.subscriptions.held)
        self._subscription_total += count - self._subscriptions.get(number, 0)
        if count:
            self._subscriptions[number] = count
        else:
            self._subscriptions.pop(number, None)

    def gauges(self) -> dict[str, int]:
        if self._last_totals is not None:
            return self._last_totals | {"subscriptions": self._subscription_total}
        sessions = self._sessions.values()
        return _sum_queues(sessions) | {"subscriptions": sum([len(session.subscriptions.held) for session in sessions])}


def _sum_queues(sessions: Iterable[Session]) -> dict[str, int]:
    queued = durable_queued = 0
    for session in sessions:
        if session.durable is None:
            queued += session.outbox.queued
        elif not session.residence.is_arriving:
            durable_queued += session.durable.queued
    return {"queued": queued, "durable_queued": durable_queued}
