"""Exports a cluster's state from PostgreSQL as a data directory, which is the reverse of `kittiwake store import`.

Everything is read in one snapshot of the database. The export takes no locks that a writer waits for, and fences
nobody. All backups therefore have one format, and a restored cluster can run without a database.
"""

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

import msgspec

from actors.broker.storage.checksums import Table, put_unsealed
from actors.broker.storage.commit_records import delete_records
from actors.broker.storage.database import DurableConnection
from actors.broker.storage.dead_letter_files import DeadLetters, dead_letters_path
from actors.broker.storage.listed_users import LISTED_FILE
from actors.broker.storage.postgres import Postgres
from actors.broker.storage.postgres_connection import PrimaryConnection
from actors.broker.storage.postgres_coordinator import STATE_DOCUMENT
from actors.broker.storage.postgres_sessions import is_text, replay_slot
from actors.broker.storage.session_store import SessionStore, apply_writes, sessions_path
from actors.broker.storage.session_tables import DELIVERIES, LOG, SESSIONS, TABLES
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.broker.storage.stored_users import USERS, decode_users
from actors.tools.backup.archive import BackupError
from actors.tools.backup.references import rewritten
from cluster.config import USERS_FILE, Config
from cluster.helpers.files import exists

_WHOLE_SESSIONS = Table(SESSIONS.name, SESSIONS.key, SESSIONS.values + DELIVERIES.values)


def export_store(config: Config, folder: Path, documents: Sequence[str], output_log: str | None) -> None:
    """Write the store's content into `folder`. Raises StoreError or BackupError.

    Args:
        documents: The documents that become files of the same name.
        output_log: The matched output whose manifests and write-ahead files are written to `folder`, if any.
    """
    with contextlib.closing(Postgres(config)) as postgres, postgres.snapshot() as connection:
        snapshot = _Snapshot(connection)
        contents = dict(snapshot.rows("documents", "name, content"))
        if STATE_DOCUMENT not in contents and USERS not in contents:
            raise BackupError(f"{postgres.name} holds no data of the cluster {config.name!r}")
        for name in contents.keys() & documents:
            (folder / name).write_bytes(contents[name])
        if STATE_DOCUMENT in contents:
            with contextlib.closing(CoordinatorStore(store_path(folder))) as coordinator:
                coordinator.write(contents[STATE_DOCUMENT], None)
                for entry in snapshot.rows("coordinator_history", "number, document", "ORDER BY number"):
                    coordinator.write(contents[STATE_DOCUMENT], entry)
        _export_users(contents.get(USERS), folder)
        _export_sessions(snapshot, folder)
        for slot, rows in groupby(snapshot.rows(LOG.name, "slot, number, record", "ORDER BY 1, 2"), itemgetter(0)):
            with _session_file(folder, slot) as database:
                apply_writes(database, replay_slot(postgres, slot, [row[1:] for row in rows]).writes, put_unsealed)
        for slot, rows in groupby(snapshot.rows("dead_letters", "slot, line", "ORDER BY slot, upto"), itemgetter(0)):
            with dead_letters_path(folder, slot).open("wb") as file:
                file.writelines(line + b"\n" for _, line in rows)
        parts = snapshot.rows("output_files", "path, data", "WHERE log = %s ORDER BY path, position", output_log)
        for path, rows in groupby(parts, itemgetter(0)):
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            with (folder / path).open("wb") as file:
                file.writelines(data for _, data in rows)


class _Snapshot:
    def __init__(self, connection: PrimaryConnection) -> None:
        self._connection = connection
        listed = connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = current_schema")
        self._tables = {name for (name,) in listed}

    def rows(self, table: str, columns: str, rest: str = "", *values: object) -> Iterator[Any]:
        """Yield a table's rows, in bounded memory. A table that no process has created yet has none."""
        if table in self._tables:
            with self._connection.cursor("backup", binary=True) as cursor:
                yield from cursor.execute(f"SELECT {columns} FROM {table} {rest}", values)


def _export_sessions(snapshot: _Snapshot, folder: Path) -> None:
    for table in (_WHOLE_SESSIONS, *(one for one in TABLES if one.name != SESSIONS.name)):
        columns, texts = ", ".join(table.columns), [is_text(table, column) for column in table.columns]
        insert = f"INSERT INTO {table.name} ({columns}) VALUES ({', '.join('?' * len(texts))})"
        for slot, rows in groupby(snapshot.rows(table.name, f"slot, {columns}", "ORDER BY slot"), itemgetter(0)):
            decoded = (
                [one.decode() if text else one for one, text in zip(row[1:], texts, strict=True)] for row in rows
            )
            with _session_file(folder, slot) as database:
                database.executemany(insert, decoded)


@contextlib.contextmanager
def _session_file(folder: Path, slot: int) -> Iterator[sqlite3.Connection]:
    path = sessions_path(folder, slot)
    if not exists(path):
        SessionStore(path, DeadLetters(dead_letters_path(folder, slot), 0)).close()  # creates the tables
        delete_records(path)  # the rows get their checksums when the file is next opened
    with contextlib.closing(DurableConnection(path)) as database, database:
        yield database


def _export_users(content: bytes | None, folder: Path) -> None:
    """Write the users file, the files that it names, and the record of whom it has listed."""
    stored = decode_users(content)
    if not stored.revision:
        return
    document, _ = stored.parse()
    named = {  # for each key of the users file: the new file's name, and its content
        "tokens/keys": ("token-keys", document.tokens.keys if document.tokens else None),
        "hook/ca": ("hook-ca.pem", document.hook.ca if document.hook else None),
    }
    for name, text in named.values():
        if text:
            (folder / name).write_text(text, encoding="utf-8")
    if stored.listed:
        (folder / LISTED_FILE).write_bytes(msgspec.msgpack.encode(stored.listed))
    path = folder / USERS_FILE
    path.write_bytes(rewritten(stored.text.encode(), path, lambda keys, old: named.get(keys, (old,))[0]))
