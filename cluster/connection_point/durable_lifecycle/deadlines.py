"""Finds the durable sessions whose expiry, will or deduplication state is due, without visiting all of them.

Each second, a slow sweep looks at a share of the sessions. An offline session with a near deadline is *watched*: it is
looked at every second, so its deadline is met as exactly as in a small cluster. Deduplication state only has a minimum
age, so the sweep is enough for it.
"""

from collections.abc import Iterator
from typing import Final

from cluster.connection_point.clients.sweep import Sweep
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.queue import deduplication
from cluster.connection_point.queue.interface import SessionQueue
from cluster.connection_point.queue.silent_publishers import PointWatermarks
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.users.gate import Gate

PASS_MS: Final = 20_000
NEAR_MS: Final = 3 * PASS_MS
"""A deadline within this time is near. That leaves a margin for a pass that late ticks have slowed down."""
CHECK_MS: Final = 1000


class Deadlines:
    """Selects the resident sessions to check in each second."""

    def __init__(self, table: ClientTable, resident_sessions: ResidentSessions, watermarks: PointWatermarks) -> None:
        self._resident_sessions = resident_sessions
        self._watermarks = watermarks
        self._sweep = Sweep(table.sessions, PASS_MS)
        self._swept: list[SessionQueue] = []
        self._watched: dict[int, DurableSession] = {}
        self._selected: dict[int, DurableSession] = {}
        self._checked_ms = 0  # when `expired` last checked the sessions

    def watch(self, session: DurableSession) -> None:
        """Check a session in the next second, because it has gone offline, or was restored or moved here."""
        self._watched[session.number] = session

    def select(self, now_ms: int) -> None:
        """Choose the sessions for the next second."""
        self._swept = [session.queue for session in self._sweep.batch(CHECK_MS)]
        self._selected = {one.number: one for one in self._swept if isinstance(one, DurableSession)} | self._watched
        self._watched = {session.number: session for session in self if _is_near(session, now_ms)}

    def __iter__(self) -> Iterator[DurableSession]:
        """Yield the selected sessions, except those that have ended or are still moving here."""
        return (one for one in self._selected.values() if self._resident_sessions.find(one.client_id) is one)

    def expire_marks(self, now_ms: int) -> None:
        """Delete expired deduplication state, also of sessions without a disk. Do not call this during a recovery."""
        in_use = [one for one in self._swept if one.marks is not None or one.publishers.digests != b""]
        in_memory = [one for one in in_use if not isinstance(one, DurableSession)]
        self._swept, away_ms = [], self._resident_sessions.publisher_away_ms
        if self._watermarks.must_retire(now_ms, away_ms):
            self._watermarks.retire()
            if self._watermarks.must_retire(now_ms, away_ms):
                return
        for session in (*self, *in_memory):
            if session.marks is not None:
                self._watermarks.watch(now_ms)
            deduplication.expire_marks(session, now_ms, away_ms)

    def expired(self, now_ms: int, gate: Gate) -> list[DurableSession]:
        """Return the disconnected sessions that have expired or whose user was removed.

        The sessions are checked at most once a second. A restored session's expiry period starts at the first check.
        """
        if now_ms - self._checked_ms < CHECK_MS:
            return []
        self._checked_ms = now_ms
        out = []
        for session in self:
            if session.is_connected or not session.residence.may_end:
                continue
            if session.has_lost_owner(gate):
                out.append(session)
            elif session.detached_ms is None:
                session.detached_ms = now_ms
            elif now_ms - session.detached_ms > 1000 * max(session.expires_s, session.hold_s):
                out.append(session)
        return out

    def deadline_ms(self) -> Deadline:
        return self._checked_ms + CHECK_MS if self._watched else NO_DEADLINE


def _is_near(session: DurableSession, now_ms: int) -> bool:
    if session.is_connected:
        return False
    delay_s, state = session.expires_s, session.mqtt
    if state is not None and state.will is not None:
        delay_s = min(delay_s, state.will_delay_s)
    return session.detached_ms is None or session.detached_ms + 1000 * delay_s < now_ms + NEAR_MS
