"""Gives the restored durable sessions new identities, and the restored conditions new result numbers.

A restored session issues the positions again that the original issued after the backup. A client that has kept running
would take those notifications for duplicates, acknowledge them, and never deliver them. A client discards what it
knows about positions when `Welcome.session` changes, so the restore changes that number.

A condition's result number is its sequence number as a publisher. The matched output and running subscribers would
discard a result that reuses a number of the original, so the numbers continue from the current time in microseconds.
A new publisher instance would not do: the results that are still queued would be published a second time.
"""

import contextlib
import secrets
import sqlite3
import time
from collections import defaultdict
from pathlib import Path
from typing import Final

import msgspec

from actors.broker.storage.database import DurableConnection
from actors.broker.storage.session_repair import fields_of, skip_result_numbers
from actors.broker.uplink.gateway import HOME_IDS
from actors.tools.backup.archive import BackupError
from cluster.config.sinks import OUTPUT_VARIABLE
from cluster.connection_point.durable.state import SavedState
from cluster.messages.ids import SESSION_MASK
from cluster.users.names import INTERNAL_USER

_NAME: Final = SavedState.__struct_fields__.index("name")  # the position of the identity in an encoded state
_CONTEXT: Final = SavedState.__struct_fields__.index("context")
_encode = msgspec.msgpack.encode
_UPLINK: Final = f"{INTERNAL_USER}/{HOME_IDS[0]}"
"""The uplink's session keeps its identity, because the outbox is restored to the same instant."""


class SessionRenamer:
    def __init__(self) -> None:
        # By client id, because a session that was moving is stored at two connection points.
        self._names: defaultdict[str, int] = defaultdict(lambda: 1 + secrets.randbelow(SESSION_MASK))
        self.now_us = int(time.time()) * 1_000_000

    def renamed(self, state: bytes) -> tuple[str, bytes] | None:
        """Return a session's client id and its state with a new identity, or None if it stays as it is."""
        if not (fields := fields_of(state)) or fields[0] == _UPLINK:
            return None
        client_id = str(fields[0])
        fields += [[]] * (_NAME + 1 - len(fields))  # an earlier release's state may have fewer fields
        fields[_NAME] = self._names[client_id]
        if len(fields) > _CONTEXT:
            fields[_CONTEXT].pop(OUTPUT_VARIABLE, None)
        return client_id, _encode(fields)


def rename_sessions(directory: Path) -> None:
    """Change the identity of the durable sessions in a data directory that is not in use. Raises BackupError."""
    renamer = SessionRenamer()
    for path in directory.glob("sessions-*.db"):
        try:
            with contextlib.closing(DurableConnection(path)) as database, database:
                database.execute("PRAGMA locking_mode = EXCLUSIVE")
                if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'sessions'").fetchall():
                    continue  # its connection point was only just starting
                for session, state in database.execute("SELECT session, state FROM sessions").fetchall():
                    if renamed := renamer.renamed(state):
                        client_id, new_state = renamed
                        database.execute("UPDATE sessions SET state = ? WHERE session = ?", (new_state, session))
                        skip_result_numbers(database, session, client_id, renamer.now_us)
        except sqlite3.Error as error:
            raise BackupError(f"cannot restore {path.name}: {error}") from error
