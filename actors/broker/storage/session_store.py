"""A connection point's persistent data: `sessions-SLOT.db` in the data directory, and its dead letters.

The SQLite file holds durable sessions, the state of their rules, retained messages and Sparkplug aliases. It is
created on the first write, with mode 0600. Every commit is synced, so a write batch is atomic and survives a crash or
power loss. The slot's current incarnation locks the file exclusively. While the file is open, and after a crash, its
tables lack what is in its log (`session_log.py`). `session_tables.py` describes each table.
"""

import contextlib
import functools
import logging
import re
import sqlite3
from collections.abc import Callable, Container, Sequence
from itertools import batched, chain
from pathlib import Path

import msgspec

from actors.broker.storage.checked_database import CheckedDatabase
from actors.broker.storage.checksums import (
    ROWS_PER_STATEMENT,
    Findings,
    Layout,
    Row,
    Table,
    begin_log,
    end_log,
    keep_totals,
    put,
    put_unsealed,
    schema_of,
)
from actors.broker.storage.commit_records import delete_records, read_record, recorded_files
from actors.broker.storage.database import StoreError, connect, store_errors, transaction
from actors.broker.storage.dead_letter_files import DeadLetters, dead_letters_path, read_letters
from actors.broker.storage.segment_conversion import conversion_steps, decode_either
from actors.broker.storage.session_log import Commit, SessionLog, replay
from actors.broker.storage.session_repair import repair_sessions
from actors.broker.storage.session_tables import (
    DELIVERIES,
    LOG,
    MESSAGES,
    OFFSETS,
    ORDERED,
    SEGMENTS,
    SESSIONS,
    TABLES,
    TOOK,
    TOOK_KEPT,
    Condition,
    TableChanges,
    recover,
)
from cluster.connection_point.durable.formats import decode_block
from cluster.connection_point.durable.state import decode_deliveries, decode_state
from cluster.connection_point.journal import Recovered, RemovePublisher, Write
from cluster.helpers.files import exists

FORMAT = 11
"""The version of the session database's format. Files of all earlier versions can still be opened."""

_OPEN = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA secure_delete = ON; -- or delivered messages would stay in free pages, which backups copy
CREATE TABLE IF NOT EXISTS sessions (session INTEGER PRIMARY KEY, state BLOB NOT NULL, deliveries BLOB);
CREATE TABLE IF NOT EXISTS marks (
    session INTEGER NOT NULL, publisher TEXT NOT NULL, instance BLOB NOT NULL, sequence INTEGER NOT NULL,
    PRIMARY KEY (session, publisher, instance)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS subscriptions (
    session INTEGER NOT NULL, number INTEGER NOT NULL, filter TEXT NOT NULL, policy TEXT NOT NULL,
    normal_form BLOB NOT NULL, PRIMARY KEY (session, number)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS segments (
    session INTEGER NOT NULL, last INTEGER NOT NULL, first INTEGER NOT NULL, entries BLOB NOT NULL);
CREATE UNIQUE INDEX IF NOT EXISTS segments_last ON segments (session, last);
CREATE TABLE IF NOT EXISTS offsets (session INTEGER PRIMARY KEY, upto INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS messages (first INTEGER PRIMARY KEY, block BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS fold_records (
    session INTEGER NOT NULL, number INTEGER NOT NULL, key BLOB NOT NULL, part INTEGER NOT NULL, record BLOB NOT NULL);
CREATE UNIQUE INDEX IF NOT EXISTS fold_records_key ON fold_records (session, number, key, part);
CREATE TABLE IF NOT EXISTS listening (id INTEGER PRIMARY KEY CHECK (id = 0), until_us INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS took (
    publisher TEXT NOT NULL, instance BLOB NOT NULL, sequence INTEGER NOT NULL, used INTEGER NOT NULL,
    PRIMARY KEY (publisher, instance)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS valid (
    publisher TEXT NOT NULL, instance BLOB NOT NULL, sequence INTEGER NOT NULL, time_us INTEGER NOT NULL,
    until_us INTEGER, settled INTEGER NOT NULL, payload BLOB NOT NULL);
CREATE UNIQUE INDEX IF NOT EXISTS valid_key ON valid (publisher, instance, sequence);
CREATE TABLE IF NOT EXISTS replacing (
    publisher TEXT NOT NULL, instance BLOB NOT NULL, sequence INTEGER NOT NULL, key TEXT NOT NULL,
    version INTEGER NOT NULL, PRIMARY KEY (publisher, instance, sequence)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS withdrawals (
    publisher TEXT NOT NULL, instance BLOB NOT NULL, sequence INTEGER NOT NULL, used INTEGER NOT NULL,
    PRIMARY KEY (publisher, instance, sequence)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS births (key BLOB NOT NULL PRIMARY KEY, record BLOB NOT NULL);
"""

_FEW_ROWS = 8

type PutRows = Callable[[sqlite3.Connection, Table, Sequence[Row]], None]

log = logging.getLogger("kittiwake")


def _repair(database: sqlite3.Connection, found: Findings) -> str:
    _replay_log(database, put_unsealed)
    return repair_sessions(database, found)


LAYOUT = Layout(
    format=FORMAT,
    script=_OPEN,
    tables=TABLES,
    marker="segments_last",
    renaming=("DROP INDEX segments_last", "CREATE UNIQUE INDEX IF NOT EXISTS segments_key ON segments (session, last)"),
    repair=_repair,
    decoders={
        SESSIONS: lambda row: decode_state(row[-1]),
        DELIVERIES: lambda row: decode_deliveries(row[-1]),
        SEGMENTS: lambda row: decode_either(row[-1]),
        MESSAGES: lambda row: decode_block(row[-1]),
    },
    log=LOG,
)


def session_files(directory: Path) -> list[Path]:
    """Return the session databases that the directory has, or should have."""
    paths = {*directory.glob("sessions-*.db"), *recorded_files(directory)}
    return sorted(path for path in paths if re.fullmatch(r"sessions-\d+\.db", path.name))


def sessions_path(directory: Path, slot: int) -> Path:
    return directory / f"sessions-{slot}.db"


def slots_in(directory: Path) -> list[int]:
    """Return the slots that have a session database or dead letters in the directory, in ascending order."""
    names = (path.name for path in directory.glob("*-*.*"))
    found = (re.fullmatch(r"sessions-(\d+)\.db|dead-letters-(\d+)\.jsonl(?:\.1)?", name) for name in names)
    return sorted({int(match[1] or match[2]) for match in found if match})


def read_dead_letters(directory: Path, slot: int | None = None) -> list[bytes]:
    """Return the dead letters of one slot or of all slots, ordered by slot and then from oldest to newest."""
    slots = slots_in(directory) if slot is None else [slot]
    return [line for number in slots for line in read_letters(dead_letters_path(directory, number))]


def delete_sessions(directory: Path) -> None:
    """Delete the session databases of all connection points, which must be stopped. Dead letters are kept."""
    delete_records(*session_files(directory))
    for path in directory.glob("sessions-*.db*"):
        if re.fullmatch(r"sessions-\d+\.db(-wal|-shm|-journal|\.rebuilt)?", path.name):  # no copy or damage report
            path.unlink(missing_ok=True)


def empty_log(path: Path) -> None:
    """Move the log of a verified file to its tables, without raising its format. Raises StoreError."""
    with store_errors(path), contextlib.closing(connect(path, FORMAT, timeout_s=0)) as database:
        if LOG.name in schema_of(database):
            keep_totals(database, LAYOUT)
            with transaction(database):
                _replay_log(database, put)


def apply_writes(database: sqlite3.Connection, writes: Sequence[Write], put_rows: PutRows) -> None:
    """Apply writes to the tables of a file that no SessionStore has open."""
    # An earlier release's file has no offsets. Its states and segments show the same.
    skipped = () if OFFSETS.name in schema_of(database) else (OFFSETS,)
    _apply(database, TableChanges(writes, _used_in(database)), put_rows, skipped)


def _replay_log(database: sqlite3.Connection, put_rows: PutRows) -> None:
    if LOG.name in schema_of(database):
        try:
            commit = replay(record for (record,) in database.execute(f"SELECT record FROM {LOG.name} ORDER BY number"))
        except ValueError as error:
            raise sqlite3.DatabaseError(str(error)) from error
        end_log(database, LAYOUT)  # first, so that the tables can use its pages
        apply_writes(database, commit.writes, put_rows)


def _used_in(database: sqlite3.Connection) -> dict[Table, int]:
    return {one: database.execute(f"SELECT ifnull(max(used), 0) FROM {one.name}").fetchone()[0] for one in ORDERED}


def _apply(
    database: sqlite3.Connection, changes: TableChanges, put_rows: PutRows, skipped: Container[Table] = ()
) -> None:
    for table, condition, rows in changes.deletions():
        if table not in skipped:
            _delete(database, table, condition, rows)
    for table, rows in changes.rows.items():
        if table not in skipped:
            put_rows(database, table, rows)


class SessionStore:
    """An open session database and its dead-letter file. Any thread may use it, but only one at a time."""

    def __init__(self, path: Path, dead_letters: DeadLetters) -> None:
        """Open or create the database, and convert an earlier release's queues. Raises StoreError."""
        self._path = path
        self._dead_letters = dead_letters
        self._added: list[bytes] = []  # dead letters already written for a transaction that then failed
        self._file = CheckedDatabase(path, LAYOUT, timeout_s=5.0)
        try:
            with self._file.transaction() as database:
                _replay_log(database, put)
                self._used = _used_in(database)
                self._delete_old_publishers(self._used[TOOK])
                # Orphaned by a crash while a subscription was closing, or by an older release without this table.
                database.execute(
                    "DELETE FROM fold_records WHERE NOT EXISTS (SELECT 1 FROM subscriptions AS held "
                    "WHERE held.session = fold_records.session AND held.number = fold_records.number)"
                )
            for writes in conversion_steps(self._select):
                with self._file.transaction() as database:
                    _apply(database, TableChanges(writes, self._used), put)
            with self._file.lock:
                segments = self._database.execute("SELECT session, last, length(entries) FROM segments")
                self._log = SessionLog(segments, (first for (first,) in self._select(MESSAGES, "first", "true")))
        except (sqlite3.Error, msgspec.DecodeError) as error:
            self._file.close()
            raise StoreError(f"{path}: {error}") from error

    @property
    def _database(self) -> sqlite3.Connection:
        return self._file.connection

    def _select(self, table: Table, columns: str, condition: str) -> list[Row]:
        with self._file.lock:
            return self._database.execute(f"SELECT {columns} FROM {table.name} WHERE {condition}").fetchall()

    def read(self) -> Recovered:
        """Load the whole database. Raises StoreError."""
        self._log.empty(self._commit)
        try:
            with self._file.lock:
                return recover(lambda one: self._select(one, ", ".join(one.columns), "true"))
        except (sqlite3.Error, KeyError, TypeError) as error:
            raise StoreError(f"{self._path}: {error!r}") from error

    def write(self, writes: Sequence[Write]) -> None:
        """Durably apply the writes in one transaction, or raise StoreError and apply none.

        Dead letters may be written even if the transaction fails. Retrying the same writes does not duplicate them.
        """
        self._log.write(writes, self._commit)
        self._added = []

    def _commit(self, commit: Commit) -> None:
        changes = TableChanges(commit.writes, self._used) if commit.writes else None
        try:
            if changes and changes.dead_letters and changes.dead_letters != self._added:
                self._dead_letters.add(changes.dead_letters)
                self._added = changes.dead_letters
            with self._file.transaction() as database:
                if commit.ends_log:
                    end_log(database, LAYOUT)
                if commit.obsolete:
                    database.execute(f"DELETE FROM {LOG.name} WHERE number <= ?", (commit.obsolete,))
                if changes:
                    _apply(database, changes, put)
                    if changes.used[TOOK] // TOOK_KEPT > self._used[TOOK] // TOOK_KEPT:  # once per TOOK_KEPT updates
                        self._delete_old_publishers(changes.used[TOOK])
                if commit.record:
                    if self._log.is_empty:
                        begin_log(database, LAYOUT)
                    put(database, LOG, [commit.record])
            self._used = changes.used if changes else self._used
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{self._path}: {error}") from error

    def _delete_old_publishers(self, used: int) -> None:
        self._database.execute("DELETE FROM took WHERE used <= ?", (used - TOOK_KEPT,))

    def close(self) -> None:
        """Empty the log if that is possible, and close the file."""
        self._file.watch()  # first, because a write would hide that another program has changed the file
        try:
            self._log.empty(self._commit)
        except StoreError as error:
            log.warning("the next start will replay the log of %s", error)
        finally:
            self._file.close()


class SessionFiles:
    """The files of one slot. The database is created by the first write, so a cluster that needs none has none."""

    is_remote = False

    def __init__(self, directory: Path, slot: int, dead_letter_bytes: int) -> None:
        self._path = sessions_path(directory, slot)
        self._dead_letters = DeadLetters(dead_letters_path(directory, slot), dead_letter_bytes)
        self._store: SessionStore | None = None

    def read(self) -> Recovered:
        return self._opened().read() if exists(self._path) or read_record(self._path) else Recovered([], [], [], [])

    def write(self, writes: Sequence[Write]) -> None:
        if self._store or not all(isinstance(write, RemovePublisher) for write in writes) or exists(self._path):
            self._opened().write(writes)

    def close(self) -> None:
        if self._store is not None:
            self._store.close()

    def _opened(self) -> SessionStore:
        if self._store is None:
            self._store = SessionStore(self._path, self._dead_letters)
        return self._store


@functools.cache
def _delete_sql(table: Table, condition: Condition) -> str:
    return f"DELETE FROM {table.name} WHERE {' AND '.join(f'{column} {operator} ?' for column, operator in condition)}"


@functools.cache
def _delete_many_sql(table: Table, condition: Condition, count: int) -> str:
    rows = ", ".join([f"({', '.join('?' * len(condition))})"] * count)
    # Without the SELECT, SQLite would scan the table.
    return f"DELETE FROM {table.name} WHERE ({', '.join(dict(condition))}) IN (SELECT * FROM (VALUES {rows}))"


def _delete(database: sqlite3.Connection, table: Table, condition: Condition, rows: list[Row]) -> None:
    """Delete the rows of many keys with each statement, because each statement waits for the GIL."""
    if len(rows) == 1 or condition[-1][1] != "=":
        database.executemany(_delete_sql(table, condition), rows)
        return
    for some in batched(rows, ROWS_PER_STATEMENT, strict=False):
        # Nulls equal nothing. With them, two prepared statements serve all counts.
        count = _FEW_ROWS if len(some) <= _FEW_ROWS else ROWS_PER_STATEMENT
        nulls = [None] * (len(condition) * (count - len(some)))
        database.execute(_delete_many_sql(table, condition, count), [*chain.from_iterable(some), *nulls])
