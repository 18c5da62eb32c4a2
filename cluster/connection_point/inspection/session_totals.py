"""Sums over all sessions, for the gauges that a connection point reports several times a second."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from cluster.connection_point.clients.sweep import PASS_MS, Sweep
from cluster.connection_point.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages.ids import SESSION_MASK

EXACT_SESSIONS: Final = 500
"""Up to this many sessions are summed on every read of the gauges, which takes a third of a millisecond."""


class SessionTotals:
    """Totals over all sessions: exact for up to EXACT_SESSIONS sessions, otherwise up to two seconds old."""

    def __init__(self, table: ClientTable) -> None:
        self._sessions = table.sessions
        self._resubscribed = table.resubscribed
        self._sweep = Sweep(table.sessions)
        self._counted: dict[str, int] | None = None
        """The totals of the last complete pass over the sessions; None if there was none."""
        self._counting: Counter[str] = Counter()
        """The partial totals of the current pass over the sessions."""
        self._pass_age_ms = PASS_MS
        """The time since the last pass began. The next pass does not begin before PASS_MS."""

    def tick(self, elapsed_ms: int) -> None:
        """Add the next batch of sessions to the totals, if there are too many to count on demand."""
        while self._resubscribed:
            self._sweep.wake(self._resubscribed.pop())
        if len(self._sessions) <= EXACT_SESSIONS and self._sweep.is_complete:
            self._counted = None
            return
        self._pass_age_ms += elapsed_ms
        if self._sweep.is_complete:
            if self._pass_age_ms < PASS_MS:
                return
            self._pass_age_ms = 0
        self._counting.update(_totals(self._next_subscribers(elapsed_ms)))
        if self._sweep.is_complete:
            self._counted, self._counting = dict(self._counting), Counter()

    def _next_subscribers(self, elapsed_ms: int) -> Iterator[Session]:
        """Yield the next batch's sessions that have subscriptions. Sessions that only publish are visited rarely."""
        for session in self._sweep.batch(elapsed_ms):
            if _subscribes(session):
                yield session
            else:
                self._sweep.rest(session.key & SESSION_MASK)

    def gauges(self) -> dict[str, int]:
        return self._counted or _totals(filter(_subscribes, self._sessions.values()))


def _subscribes(session: Session) -> bool:
    return bool(session.subscriptions.held or (session.durable is not None and session.durable.subscriptions))


def _totals(sessions: Iterable[Session]) -> dict[str, int]:
    queued = durable_queued = subscriptions = 0
    for session in sessions:
        subscriptions += len(session.subscriptions.held)
        if session.durable is None:
            queued += session.outbox.queued
        elif session.durable.arriving is None:
            durable_queued += session.durable.queued
    return {"queued": queued, "durable_queued": durable_queued, "subscriptions": subscriptions}
