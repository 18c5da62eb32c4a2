"""Gives the restored durable sessions new identities, and the restored conditions new result numbers.

A restored session issues the positions again that the original issued after the backup. A client that has kept running
would take those notifications for duplicates, acknowledge them, and never deliver them. A client discards what it
knows about positions when `Welcome.session` changes, so the restore changes that number.

A condition's result number is its sequence number as a publisher. The matched output and running subscribers would
discard a result that reuses a number of the original, so the numbers continue from the current time in microseconds.
A new publisher instance would not do: the results that are still queued would be published a second time.
"""

from __future__ import annotations

import contextlib
import secrets
import sqlite3
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import msgspec

from actors.backup.archive import BackupError
from actors.uplink.gateway import HOME_IDS
from cluster.conditions.parts import NUMBERS_APART, part_of
from cluster.connection_point.durable.state import SavedState
from cluster.folding.records import HEAD
from cluster.folding.saved_state import FoldState
from cluster.messages.ids import SESSION_MASK
from cluster.users.names import INTERNAL_USER
from cluster.wire.results import PUBLISHER_PREFIX

_NAME: Final = SavedState.__struct_fields__.index("name")
_EMITTED: Final = FoldState.__struct_fields__.index("told")
_encode = msgspec.msgpack.encode
_UPLINK: Final = f"{INTERNAL_USER}/{HOME_IDS[0]}"
"""The uplink's session keeps its identity, because the outbox is restored to the same instant."""


def rename_sessions(directory: Path) -> None:
    """Change the identity of the durable sessions in a data directory that is not in use. Raises BackupError."""
    # By client id, because a session that was moving is in two databases.
    names: defaultdict[str, int] = defaultdict(lambda: 1 + secrets.randbelow(SESSION_MASK))
    emitted = int(time.time()) * 1_000_000
    for path in directory.glob("sessions-*.db"):
        try:
            with contextlib.closing(sqlite3.connect(path)) as database, database:
                database.execute("PRAGMA locking_mode = EXCLUSIVE")
                if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'sessions'").fetchall():
                    continue  # its connection point was only just starting
                for session, state in database.execute("SELECT session, state FROM sessions").fetchall():
                    if not (fields := _fields(state)) or fields[0] == _UPLINK:
                        continue
                    client_id = str(fields[0])
                    fields += [[]] * (_NAME + 1 - len(fields))
                    fields[_NAME] = names[client_id]
                    database.execute("UPDATE sessions SET state = ? WHERE session = ?", (_encode(fields), session))
                    skip_result_numbers(database, session, client_id, emitted)
        except sqlite3.Error as error:
            raise BackupError(f"cannot restore {path.name}: {error}") from error


def skip_result_numbers(database: sqlite3.Connection, session: int, client_id: str, now_us: int) -> None:
    """If the session is a condition's, continue its result numbers from the current time."""
    if not client_id.startswith(PUBLISHER_PREFIX):
        return
    emitted = now_us + part_of(client_id)[1] * NUMBERS_APART
    heads = "SELECT number, record FROM fold_records WHERE session = ? AND key = ?"
    for number, record in database.execute(heads, (session, HEAD)).fetchall():
        if len(fields := _fields(record)) > _EMITTED:
            fields[_EMITTED] = max(fields[_EMITTED], emitted)
            database.execute(
                "UPDATE fold_records SET record = ? WHERE session = ? AND number = ? AND key = ?",
                (_encode(fields), session, number, HEAD),
            )


def _fields(record: bytes) -> list[Any]:
    """Decode a record as a list, so that it keeps the layout of the release that wrote it."""
    try:
        return msgspec.msgpack.decode(record, type=list[Any])
    except msgspec.DecodeError:
        return []  # restored as it is, like all other data that only the broker can interpret
