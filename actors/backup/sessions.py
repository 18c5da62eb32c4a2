"""Gives the restored durable sessions new identities.

A restored session issues the positions again that the original issued after the backup. A client that has kept running
would take those notifications for duplicates, acknowledge them, and never deliver them. A client discards what it
knows about positions when `Welcome.session` changes, so the restore changes that number.
"""

from __future__ import annotations

import contextlib
import secrets
import sqlite3
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import msgspec

from actors.backup.archive import BackupError
from actors.uplink.gateway import HOME_IDS
from cluster.connection_point.durable.state import SavedState
from cluster.messages.ids import SESSION_MASK
from cluster.users.names import INTERNAL_USER

_NAME: Final = SavedState.__struct_fields__.index("name")
_UPLINK: Final = f"{INTERNAL_USER}/{HOME_IDS[0]}"
"""The uplink's session keeps its identity, because the outbox is restored to the same instant."""


def rename_sessions(directory: Path) -> None:
    """Change the identity of the durable sessions in a data directory that is not in use. Raises BackupError."""
    # By client id, because a session that was moving is in two databases.
    names: defaultdict[str, int] = defaultdict(lambda: 1 + secrets.randbelow(SESSION_MASK))
    for path in directory.glob("sessions-*.db"):
        try:
            with contextlib.closing(sqlite3.connect(path)) as database, database:
                database.execute("PRAGMA locking_mode = EXCLUSIVE")
                if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'sessions'").fetchall():
                    continue  # its connection point was only just starting
                for session, state in database.execute("SELECT session, state FROM sessions").fetchall():
                    database.execute(
                        "UPDATE sessions SET state = ? WHERE session = ?", (_renamed(state, names), session)
                    )
        except sqlite3.Error as error:
            raise BackupError(f"cannot restore {path.name}: {error}") from error


def _renamed(state: bytes, names: defaultdict[str, int]) -> bytes:
    # Not decoded as a SavedState, so that the state keeps the layout of the release that wrote it.
    try:
        fields = msgspec.msgpack.decode(state, type=list[Any])
    except msgspec.DecodeError:
        return state  # restored as it is, like all other data that only the broker can interpret
    if not fields or fields[0] == _UPLINK:
        return state
    fields += [[]] * (_NAME + 1 - len(fields))
    fields[_NAME] = names[str(fields[0])]
    return msgspec.msgpack.encode(fields)
