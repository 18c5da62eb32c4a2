"""A connection point's persistent data: `sessions-SLOT.db` in the data directory, and its dead letters.

The SQLite file holds durable sessions, the state of their rules, and valid publications. It is created on the first
write, with mode 0600. Every commit is synced, so a write batch is atomic and survives a crash or power loss. The slot's
current incarnation locks the file exclusively.

Dead letters are JSON lines in `dead-letters-SLOT.jsonl`. They are synced before their write batch, so a crash can
duplicate a line but never lose one. At its size limit the file is renamed to `.1`, replacing the previous one.

`Writer` commits all queued batches in one transaction on its own thread (group commit), so a slow disk leads to larger
transactions instead of longer queues. On a full disk it retries the same transaction until it fits.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import sqlite3
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from actors.storage.database import StoreError, open_database, transaction
from actors.storage.waiting import StoreWait
from cluster.connection_point.journal import (
    ASIDE,
    Append,
    DeadLetter,
    Discard,
    DiscardAside,
    EndSession,
    ForgetMarks,
    Recovered,
    RemoveFold,
    RemoveSubscription,
    RemoveValid,
    RemoveWithdrawal,
    SaveDeliveries,
    SavedSession,
    SaveFold,
    SaveListening,
    SaveMark,
    SaveSession,
    SaveSubscription,
    SaveValid,
    SaveWithdrawal,
    Took,
    Write,
)
from cluster.messages import Store

FORMAT = 3
"""The version of the session database's format. Files of all earlier versions can still be opened."""
TOOK_KEPT = 200_000
"""Maximum number of publishers whose last sequence number is stored.

The least recently active ones are deleted when the file is opened.
"""
ROWS_PER_STATEMENT = 48
"""Maximum number of rows in one INSERT statement.

Each distinct row count needs its own prepared statement, and sqlite3 caches only 128 statements.
"""

_OPEN = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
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
"""

log = logging.getLogger("kittiwake")


def sessions_path(directory: Path, slot: int) -> Path:
    return directory / f"sessions-{slot}.db"


def dead_letters_path(directory: Path, slot: int) -> Path:
    """Return the path of the dead-letter file of the connection point with this number (slot)."""
    return directory / f"dead-letters-{slot}.jsonl"


def delete_sessions(directory: Path) -> None:
    """Delete the session databases of all connection points, which must be stopped. Dead letters are kept."""
    for path in directory.glob("sessions-*.db*"):
        path.unlink(missing_ok=True)


class DeadLetters:
    """An append-only file of dead letters, created on the first write."""

    def __init__(self, path: Path, limit_bytes: int) -> None:
        self._path = path
        self._limit = limit_bytes

    def add(self, lines: list[bytes]) -> None:
        """Durably append the lines, all or none. Raises OSError."""
        data = b"".join([line + b"\n" for line in lines])
        with contextlib.suppress(FileNotFoundError):
            size = self._path.stat().st_size
            if size and size + len(data) > self._limit:
                self._path.replace(self._path.with_name(f"{self._path.name}.1"))
        file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        size = os.fstat(file).st_size
        try:
            while data:
                data = data[os.write(file, data) :]
            os.fsync(file)
        except OSError:
            os.ftruncate(file, size)
            raise
        finally:
            os.close(file)


class SessionStore:
    """An open session database and its dead-letter file. Any thread may use it, but only one at a time."""

    def __init__(self, path: Path, dead_letters: DeadLetters) -> None:
        """Open or create the database. Raises StoreError."""
        self._path = path
        self._dead_letters = dead_letters
        self._added: list[bytes] = []  # dead letters already written for a transaction that then failed
        self._database = open_database(path, FORMAT, _OPEN, timeout_s=5.0)
        try:
            (self._used,) = self._database.execute("SELECT ifnull(max(used), 0) FROM took").fetchone()
            (self._withdrawn,) = self._database.execute("SELECT ifnull(max(used), 0) FROM withdrawals").fetchone()
            self._database.execute("DELETE FROM took WHERE used <= ?", (self._used - TOOK_KEPT,))
            # Orphaned by a crash while a subscription was closing, or by an older release without this table.
            self._database.execute(
                "DELETE FROM fold_records WHERE NOT EXISTS (SELECT 1 FROM subscriptions AS held "
                "WHERE held.session = fold_records.session AND held.number = fold_records.number)"
            )
        except sqlite3.Error as error:
            self._database.close()
            raise StoreError(f"{path}: {error}") from error

    def read(self) -> Recovered:
        """Load the whole database. Raises StoreError."""
        database = self._database
        try:
            sessions = {
                session: SavedSession(session, state, deliveries or b"", [], [], [], {})
                for session, state, deliveries in database.execute("SELECT * FROM sessions ORDER BY session")
            }
            for session, publisher, blob, sequence in database.execute("SELECT * FROM marks"):
                sessions[session].marks.append((publisher, _instance(blob), sequence))
            for one in sessions.values():
                one.marks.sort()
            for row in database.execute("SELECT * FROM subscriptions ORDER BY session, number"):
                sessions[row[0]].subscriptions.append(SaveSubscription(*row))
            rows = database.execute("SELECT session, first, last, entries FROM segments ORDER BY session, last")
            for session, first, last, entries in rows:
                sessions[session].segments.append((first, last, entries))
            rows = database.execute("SELECT * FROM fold_records ORDER BY session, number, key, part")
            for session, number, key, part, record in rows:
                sessions[session].folds.setdefault(number, []).append((key, part, record))
            (listening_us,) = database.execute("SELECT ifnull(max(until_us), 0) FROM listening").fetchone()
            took = [
                Took(publisher, _instance(blob), sequence)
                for publisher, blob, sequence in database.execute(
                    "SELECT publisher, instance, sequence FROM took ORDER BY used"
                )
            ]
            valid = [
                SaveValid(publisher, _instance(blob), sequence, time_us, until_us, bool(settled), payload, key, version)
                for publisher, blob, sequence, time_us, until_us, settled, payload, key, version in database.execute(
                    "SELECT publisher, instance, sequence, time_us, until_us, settled, payload, "
                    "ifnull(key, ''), ifnull(version, 0) FROM valid LEFT JOIN replacing USING "
                    "(publisher, instance, sequence)"
                )
            ]
            withdrawals = [
                SaveWithdrawal(publisher, _instance(blob), sequence)
                for publisher, blob, sequence in database.execute(
                    "SELECT publisher, instance, sequence FROM withdrawals ORDER BY used"
                )
            ]
        except (sqlite3.Error, KeyError, TypeError) as error:
            raise StoreError(f"{self._path}: {error!r}") from error
        return Recovered(list(sessions.values()), took, valid, withdrawals, listening_us)

    def write(self, writes: Iterable[Write]) -> None:
        """Durably apply the writes in one transaction, or raise StoreError and apply none.

        Dead letters may be written even if the transaction fails. Retrying the same writes does not duplicate them.
        """
        writes = list(writes)
        letters = [write.line for write in writes if isinstance(write, DeadLetter)]
        try:
            if letters and letters != self._added:
                self._dead_letters.add(letters)
                self._added = letters
            with transaction(self._database):
                self._save_watermarks([write for write in writes if type(write) is Took])
                for write in writes:
                    if type(write) is not Took:
                        self._write(write)
            self._added = []
        except (OSError, sqlite3.Error) as error:
            raise StoreError(f"{self._path}: {error}") from error

    def _save_watermarks(self, took: list[Took]) -> None:
        """Save the last sequence number of each publisher.

        Each statement inserts many rows, because `executemany` would wait for the GIL after each row.
        """
        for first in range(0, len(took), ROWS_PER_STATEMENT):
            rows = took[first : first + ROWS_PER_STATEMENT]
            values: list[object] = []
            for used, (publisher, instance, sequence) in enumerate(rows, self._used + 1):
                values += publisher, _blob(instance), sequence, used
            self._used += len(rows)
            self._database.execute(
                f"INSERT OR REPLACE INTO took VALUES {', '.join(['(?, ?, ?, ?)'] * len(rows))}", values
            )

    def _write(self, write: Write) -> None:
        execute = self._database.execute
        match write:
            case Append():
                execute(
                    "INSERT OR REPLACE INTO segments (session, first, last, entries) VALUES (?, ?, ?, ?)", tuple(write)
                )
            case SaveSession(session, state):
                execute(
                    "INSERT INTO sessions VALUES (?, ?, NULL) "
                    "ON CONFLICT (session) DO UPDATE SET state = excluded.state",
                    (session, state),
                )
            case Discard(session, upto):
                execute("DELETE FROM segments WHERE session = ? AND last <= ?", (session, upto))
            case DiscardAside(session, upto):
                execute("DELETE FROM segments WHERE session = ? AND last <= ? AND first >= ?", (session, upto, ASIDE))
            case SaveFold(session, number, removed, records):
                self._database.executemany(
                    "DELETE FROM fold_records WHERE session = ? AND number = ? AND key = ?",
                    [(session, number, key) for key in removed],
                )
                self._database.executemany(
                    "INSERT INTO fold_records VALUES (?, ?, ?, ?, ?) "
                    "ON CONFLICT (session, number, key, part) DO UPDATE SET record = excluded.record",
                    [(session, number, *record) for record in records],
                )
            case RemoveFold(session, number):
                execute("DELETE FROM fold_records WHERE session = ? AND number = ?", (session, number))
            case SaveListening(until_us):
                execute("INSERT OR REPLACE INTO listening VALUES (0, ?)", (until_us,))
            case SaveValid(publisher, instance):
                execute(
                    "INSERT OR REPLACE INTO valid VALUES (?, ?, ?, ?, ?, ?, ?)",
                    (publisher, _blob(instance), *write[2:7]),
                )
                if write.key:
                    execute(
                        "INSERT OR REPLACE INTO replacing VALUES (?, ?, ?, ?, ?)",
                        (publisher, _blob(instance), write.sequence, write.key, write.version),
                    )
            case RemoveValid(publisher, instance, sequence):
                key = (publisher, _blob(instance), sequence)
                execute("DELETE FROM valid WHERE publisher = ? AND instance = ? AND sequence = ?", key)
                execute("DELETE FROM replacing WHERE publisher = ? AND instance = ? AND sequence = ?", key)
            case SaveWithdrawal(publisher, instance, sequence):
                self._withdrawn += 1
                row = (publisher, _blob(instance), sequence, self._withdrawn)
                execute("INSERT OR REPLACE INTO withdrawals VALUES (?, ?, ?, ?)", row)
            case RemoveWithdrawal(publisher, instance, sequence):
                key = (publisher, _blob(instance), sequence)
                execute("DELETE FROM withdrawals WHERE publisher = ? AND instance = ? AND sequence = ?", key)
            case SaveDeliveries(session, deliveries):
                execute("UPDATE sessions SET deliveries = ? WHERE session = ?", (deliveries, session))
            case SaveMark(session, publisher, instance, sequence):
                execute(
                    "INSERT OR REPLACE INTO marks VALUES (?, ?, ?, ?)", (session, publisher, _blob(instance), sequence)
                )
            case ForgetMarks(session):
                execute("DELETE FROM marks WHERE session = ?", (session,))
            case SaveSubscription():
                execute("INSERT OR REPLACE INTO subscriptions VALUES (?, ?, ?, ?, ?)", tuple(write))
            case RemoveSubscription(session, number):
                execute("DELETE FROM subscriptions WHERE session = ? AND number = ?", (session, number))
            case EndSession(session):
                for table in ("sessions", "marks", "subscriptions", "segments", "fold_records"):
                    execute(f"DELETE FROM {table} WHERE session = ?", (session,))
            case DeadLetter() | Took():
                pass  # already written by `write`

    def close(self) -> None:
        self._database.close()


def _blob(instance: int) -> bytes:
    """Encode a publisher instance as a blob, because SQLite's integers cannot hold unsigned 64-bit values."""
    return instance.to_bytes(8, "little")


def _instance(blob: bytes) -> int:
    return int.from_bytes(blob, "little")


class Writer:
    """Commits write batches to a SessionStore on a dedicated thread, which also runs the callbacks.

    Args:
        opens: Creates the store for the first batch if `store` is None, so that no file exists until it is needed.
        stored: Called with the number of the last durable batch.
        failed: Called once with the error if opening or writing fails. Nothing is written afterwards.
        waits: Notified of a full disk or an unavailable store, which is not a failure.
        directory: The file's directory, used to distinguish a full disk from other errors.
    """

    def __init__(
        self,
        store: SessionStore | None,
        opens: Callable[[], SessionStore],
        *,
        stored: Callable[[int], None],
        failed: Callable[[BaseException], None],
        waits: StoreWait | None = None,
        directory: Path | None = None,
    ) -> None:
        self._waits = waits or StoreWait("the session store")
        self._directory = directory
        self._closing = threading.Event()
        self._store = store
        self._opens = opens
        self._stored = stored
        self._failed = failed
        self._waiting: queue.SimpleQueue[Store | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="session store", daemon=True)
        self._thread.start()

    def write(self, batch: Store) -> None:
        """Queue a write batch behind all earlier ones."""
        self._waiting.put(batch)

    def close(self) -> None:
        """Write the queued batches unless they must wait, then stop the thread and close the store."""
        self._closing.set()
        self._waiting.put(None)
        self._thread.join()
        if self._store is not None:
            self._store.close()

    def _run(self) -> None:
        while True:
            batches, ended = self._take()
            if batches:
                writes = [write for batch in batches for write in batch.writes]
                try:
                    self._waits.retry(partial(self._write, writes), self._closing, self._directory)
                except BaseException as error:
                    if self._closing.is_set() and self._waits.cause:
                        log.warning("stopping without the writes that were not acknowledged yet: %s", error)
                    else:
                        self._failed(error)
                    return
                self._stored(batches[-1].number)
            if ended:
                return

    def _write(self, writes: list[Write]) -> None:
        if self._store is None:
            self._store = self._opens()
        self._store.write(writes)

    def _take(self) -> tuple[list[Store], bool]:
        """Block until a batch is queued, then return all queued batches and whether the writer has been closed."""
        batches: list[Store] = []
        one = self._waiting.get()
        while one is not None:
            batches.append(one)
            try:
                one = self._waiting.get_nowait()
            except queue.Empty:
                return batches, False
        return batches, True
