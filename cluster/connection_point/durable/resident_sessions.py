"""The durable sessions whose home is this connection point, by client id, and when they expire.

Sessions that are about to move here are kept apart, and `find` does not return them before they have.
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.config import Config, Durable, Flow
from cluster.connection_point.durable import DurableSession, SharedUsage
from cluster.connection_point.journal import EndSession, Journal, Recovered
from cluster.users.gate import Gate, owner_of


class ResidentSessions:
    """The sessions; one stays until it is ended. journal: for everything of a connection point that goes to disk."""

    def __init__(self, config: Config) -> None:
        self.journal = Journal()
        self.usage = SharedUsage()
        self.last_end = 0
        """The journal's portion that removes the session that ended last, or the copy that was discarded last."""
        self._config = config
        self._sessions: dict[str, DurableSession] = {}
        self._arriving: dict[str, DurableSession] = {}
        self._looked_ms = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[DurableSession]:
        return iter(self._sessions.values())

    @property
    def client_ids(self) -> list[str]:
        """The clients whose sessions are here."""
        return list(self._sessions)

    @property
    def full(self) -> bool:
        """Whether there is no room for another session."""
        return len(self._sessions) >= self._config.durable.sessions

    def restore(self, recovered: Recovered) -> list[DurableSession]:
        """Restore the sessions of an earlier incarnation; return them, with those that were about to move here."""
        for saved in recovered.sessions:
            session = DurableSession.restored(saved, self.journal, self.usage, *self._limits())
            known = self._sessions if session.arriving is None else self._arriving
            known[session.client_id] = session
        return [*self._sessions.values(), *self._arriving.values()]

    @property
    def arriving(self) -> list[DurableSession]:
        """The sessions that are about to move here."""
        return list(self._arriving.values())

    def arrive(self, number: int, client_id: str) -> DurableSession:
        """Return a new session for one that is about to move here. It may exceed the limit, as it must not be lost."""
        assert client_id not in self._arriving, f"{client_id} arrives already"
        session = DurableSession(number, client_id, self.journal, self.usage, *self._limits())
        self._arriving[client_id] = session
        return session

    def take_over(self, session: DurableSession) -> None:
        """Make this the home of a session that has moved here."""
        assert session.client_id not in self._sessions, f"{session.client_id} has a session"
        self._sessions[session.client_id] = self._arriving.pop(session.client_id)

    def find(self, client_id: str) -> DurableSession | None:
        """Return the client's session, None if it has none here."""
        return self._sessions.get(client_id)

    def open(self, number: int, client_id: str) -> DurableSession:
        """Begin a session."""
        assert client_id not in self._sessions, f"{client_id} has a session"
        assert not self.full, "more sessions than may be"
        session = DurableSession(number, client_id, self.journal, self.usage, *self._limits())
        self._sessions[client_id] = session
        return session

    def _limits(self) -> tuple[Durable, Flow, int]:
        return self._config.durable, self._config.flow, self._config.client_limits.frame_bytes

    def end(self, session: DurableSession) -> None:
        """End a session; it is removed from disk with the journal's present portion."""
        known = self._sessions if self._sessions.get(session.client_id) is session else self._arriving
        del known[session.client_id]
        session.end()
        self.journal.write(EndSession(session.number))
        self.last_end = self.journal.present

    def restart_mark_expiry(self) -> None:
        """Let sessions keep their marks for the whole time again, as a recovery begins (`marks.py`)."""
        for session in self._sessions.values():
            session.restart_mark_expiry()

    def expire_marks(self, now_ms: int) -> None:
        """Delete the marks of sessions that have moved long ago; not to be called in a recovery."""
        for session in self._sessions.values():
            session.expire_marks(now_ms, 1000 * self._config.durable.publisher_away_s)

    def expired(self, now_ms: int, gate: Gate) -> list[DurableSession]:
        """Return those without a connection for longer than they are kept, or whose user there is no more; about once a
        second there may be some.

        A session that was restored counts from the first call.
        """
        if now_ms - self._looked_ms < 1000:
            return []
        self._looked_ms = now_ms
        out = []
        for session in self._sessions.values():
            if session.window or session.frozen_to is not None:
                continue
            if session.is_owned and session.is_known_here and not gate.is_known(owner_of(session.client_id)):
                out.append(session)
            elif session.detached_ms is None:
                session.detached_ms = now_ms
            elif now_ms - session.detached_ms > 1000 * session.expires_s:
                out.append(session)
        return out
