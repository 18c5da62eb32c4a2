"""Chooses where a connection point's sessions are stored: in SQLite files, or in PostgreSQL if `store.url` is set.

All calls block. With PostgreSQL they may raise StoreUnavailable, and can then be repeated.
"""

from collections.abc import Sequence
from typing import Protocol

from actors.broker.storage import session_store
from cluster.config import Config
from cluster.connection_point.journal import Recovered, Write


class StoredSessions(Protocol):
    """The stored sessions, rule state, retained messages and dead letters of one slot."""

    is_remote: bool
    """Whether a call depends on a server, which may stop answering."""

    def read(self) -> Recovered:
        """Take exclusive ownership of the slot's data, and return that data. Raises StoreError."""
        ...

    def write(self, writes: Sequence[Write]) -> None:
        """Durably apply all the writes or none. Raises StoreError.

        After an error for which `must_wait` is true, the next call must pass the same writes. They are applied once.
        """
        ...

    def close(self) -> None: ...


def open_sessions(config: Config, slot: int, incarnation: int) -> StoredSessions:
    """Return the store of a connection point, without any I/O."""
    if config.store.url is None:
        return session_store.SessionFiles(config.directory, slot, config.durable.dead_letter_bytes)
    from actors.broker.storage.postgres_sessions import PostgresSessions

    return PostgresSessions(config, slot, incarnation)


def delete_sessions(config: Config) -> None:
    """Delete the sessions of all connection points, which must be stopped. Dead letters are kept."""
    if config.store.url is None:
        session_store.delete_sessions(config.directory)
    else:
        from actors.broker.storage import postgres_sessions

        postgres_sessions.delete_sessions(config)


def read_dead_letters(config: Config, slot: int | None = None) -> list[bytes]:
    """Return the dead letters of one slot or of all slots, ordered by slot and then from oldest to newest."""
    if config.store.url is None:
        return session_store.read_dead_letters(config.directory, slot)
    from actors.broker.storage import postgres_sessions

    return postgres_sessions.read_dead_letters(config, slot)
