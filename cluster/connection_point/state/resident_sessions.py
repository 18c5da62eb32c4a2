"""The registry of the durable sessions stored at this connection point, by client id.

Sessions that are still moving here are listed separately, and `find` does not return them.
"""

from collections import Counter
from collections.abc import Iterator

from cluster.config import Config, Durable, Flow
from cluster.config.sinks import sink_of
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.restoring import restore_sessions
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.usage import SharedUsage
from cluster.connection_point.journal import EndSession, Journal, Recovered
from cluster.connection_point.state.counters import decrement
from cluster.quota import may_take, with_reserve
from cluster.users.names import owner_of, sharer_of
from cluster.wire.groups import group_of
from cluster.wire.results import PUBLISHER_PREFIX


class ResidentSessions:
    """The durable sessions that this connection point stores."""

    def __init__(self, config: Config) -> None:
        self.journal = Journal()
        """The journal for all disk writes of the connection point."""
        self.messages = MessageStore(self.journal)
        self.usage = SharedUsage(self.messages, config.durable)
        self.refused = 0
        """How many logins were refused for lack of space for a session."""
        self.partitions: dict[str, DurableSession] = {}
        """The sessions that belong to worker groups and sinks."""
        self.conditions: dict[str, DurableSession] = {}
        """The sessions that run conditions."""
        self._config = config
        self._sessions: dict[str, DurableSession] = {}
        self._arriving: dict[str, DurableSession] = {}
        self._by_owner: Counter[str] = Counter()  # sessions by user, for the role's limit
        self._by_sharer: Counter[str] = Counter()  # sessions by `sharer_of`, for fair shares of the reserve

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[DurableSession]:
        return iter(self._sessions.values())

    @property
    def client_ids(self) -> list[str]:
        return list(self._sessions)

    @property
    def publisher_away_ms(self) -> int:
        return 1000 * self._config.durable.publisher_away_s

    def count_of(self, user: str) -> int:
        return self._by_owner[user]

    def has_space_for(self, client_id: str, *, has_share: bool) -> bool:
        """Return whether another session is within the limit, or within the client's share of its reserve."""
        limit, _ = self._config.durable.session_limit
        sharer = sharer_of(client_id) if has_share else ""
        return may_take(sharer, limit=limit, used=len(self._sessions), held=self._by_sharer[sharer])

    def _add(self, session: DurableSession) -> None:
        self._sessions[session.client_id] = session
        if group_of(session.client_id) or sink_of(session.client_id):
            self.partitions[session.client_id] = session
        if session.client_id.startswith(PUBLISHER_PREFIX):
            self.conditions[session.client_id] = session
        self._by_owner[owner_of(session.client_id)] += 1
        self._by_sharer[sharer_of(session.client_id)] += 1

    def restore(self, recovered: Recovered) -> list[DurableSession]:
        """Restore the sessions from disk after a restart. Return them all, including those that were moving here."""
        for session in restore_sessions(recovered, self.journal, self.usage, *self._limits()):
            if not session.residence.is_arriving:
                self._add(session)
            else:
                self._arriving[session.client_id] = session
        return [*self._sessions.values(), *self._arriving.values()]

    @property
    def arriving(self) -> list[DurableSession]:
        """The sessions that are moving here from another connection point."""
        return list(self._arriving.values())

    def arrive(self, number: int, client_id: str) -> DurableSession:
        """Create the local copy of a session that is moving here. It may exceed the limit, or it would be lost."""
        assert client_id not in self._arriving, f"{client_id} arrives already"
        session = DurableSession(number, client_id, self.journal, self.usage, *self._limits())
        self._arriving[client_id] = session
        return session

    def take_over(self, session: DurableSession) -> None:
        """Register a session as resident once its move is complete."""
        assert session.client_id not in self._sessions, f"{session.client_id} has a session"
        self._add(self._arriving.pop(session.client_id))

    def find_any(self, client_id: str) -> DurableSession | None:
        """Return a client's session, even if it is still migrating here."""
        return self._sessions.get(client_id, self._arriving.get(client_id))

    def find(self, client_id: str) -> DurableSession | None:
        return self._sessions.get(client_id)

    def open(self, number: int, client_id: str) -> DurableSession:
        assert client_id not in self._sessions, f"{client_id} has a session"
        assert len(self._sessions) < with_reserve(self._config.durable.session_limit[0]), "more sessions than may be"
        session = DurableSession(number, client_id, self.journal, self.usage, *self._limits())
        self._add(session)
        return session

    def _limits(self) -> tuple[Durable, Flow, int]:
        return self._config.durable, self._config.flow, self._config.client_limits.frame_bytes

    def end(self, session: DurableSession) -> None:
        """End a session, and delete it from disk with the journal's current batch."""
        if self._sessions.get(session.client_id) is session:
            del self._sessions[session.client_id]
            self.partitions.pop(session.client_id, None)
            self.conditions.pop(session.client_id, None)
            decrement(self._by_owner, owner_of(session.client_id))
            decrement(self._by_sharer, sharer_of(session.client_id))
        else:
            del self._arriving[session.client_id]
        session.end()
        self.journal.write(EndSession(session.number))
