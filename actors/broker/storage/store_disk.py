"""Keeps the small, frequently synced files of the matched output in PostgreSQL: write-ahead files and manifests.

A file is a series of rows, one for each sync that added bytes to it. Changes are buffered in memory, so `write` never
blocks. Any sync commits all buffered changes of all files in one transaction, which the slot's owner row fences. A
crash therefore loses the latest changes, but never tears or reorders them.
"""

import contextlib
import threading
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

from actors.broker.storage.database import StoreUnavailable
from actors.broker.storage.postgres import Ownership, Postgres, Statement
from actors.broker.storage.waiting import Retry, once
from cluster.output.manifest import slot_folder

TABLES = """
CREATE TABLE IF NOT EXISTS output_logs (log text PRIMARY KEY);
CREATE TABLE IF NOT EXISTS output_slots (
    log text, slot integer, run text NOT NULL, epoch bigint NOT NULL, heartbeat timestamptz, PRIMARY KEY (log, slot)
) WITH (fillfactor = 10);
DO $$ BEGIN IF to_regclass('output_files') IS NULL THEN
    CREATE TABLE output_files (
        log text, path text COLLATE "C", position bigint, data bytea NOT NULL, PRIMARY KEY (log, path, position)
    ) WITH (
        autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false,
        toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 1000,
        toast.vacuum_truncate = false
    );
    ALTER TABLE output_files ALTER data SET STORAGE EXTERNAL;
END IF; END $$;
"""
"""`log` is the output's location. Every file has an empty row at position -1, so that empty files exist too.

`heartbeat` is null while no process owns the slot. `epoch` is the last recovery for which the owner has committed its
rows. The data are short-lived, so they are not compressed, and are vacuumed eagerly.
"""

HEARTBEAT_S = 1.0

_FILE = "log = %s AND path = %s"
_FOLDER = "log = %s AND path >= %s || '/' AND path < %s || '0'"  # '0' follows '/'


def owner_name(log: str, slot: int | str) -> str:
    return f"the matched output {log}, slot {slot}"


class StoredFiles:
    """Reads the committed files of all slots of one matched output (`log`). Raises StoreError."""

    def __init__(self, postgres: Postgres, log: str, retry: Retry = once) -> None:
        self._postgres = postgres
        self._retry = retry
        self.log = log

    def query(self, *statements: Statement) -> list[tuple[Any, ...]]:
        """Run idempotent statements without a fence, and return the rows of the last one."""
        return self._retry(partial(self._postgres.run, *statements))

    def try_query(self, statement: Statement) -> None:
        """Run a statement without a fence. If the store is unavailable, do nothing instead of waiting."""
        with contextlib.suppress(StoreUnavailable):
            self._postgres.run(statement)

    def read(self, path: str) -> bytes:
        # The server joins the rows into parts of about 16 MiB, because a single value is limited to 1 GB.
        joined = "string_agg(data, '' ORDER BY position)"
        sql = f"SELECT {joined} FROM output_files WHERE {_FILE} GROUP BY position >> 24 ORDER BY position >> 24"
        parts = self.query((sql, (self.log, path)))
        if not parts:
            raise FileNotFoundError(path)
        return b"".join(part for (part,) in parts)

    def names(self, folder: str) -> list[str]:
        sql = f"SELECT path FROM output_files WHERE {_FOLDER} AND position = -1"
        return _names_in(folder, [path for (path,) in self.query((sql, (self.log, folder, folder)))])

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size in bytes of each file below a folder, by path."""
        sql = f"SELECT path, sum(length(data)) FROM output_files WHERE {_FOLDER} GROUP BY path"
        return dict(self.query((sql, (self.log, folder, folder))))


def _names_in(folder: str, paths: list[str]) -> list[str]:
    return sorted({path[len(folder) + 1 :].partition("/")[0] for path in paths if path.startswith(f"{folder}/")})


@dataclass(slots=True)
class _Appended:
    """Bytes that were appended to a file and are not committed yet."""

    path: str
    position: int
    parts: list[bytes]


class StoreDisk:
    """One slot's folder in the store, with the interface of `cluster.output.disk.Disk`. Thread-safe.

    `sync`, `sync_folder` and `read` block, and raise StoreError, or Fenced if another process has taken over the slot.

    Args:
        files: Used for reading. It should have its own connection, so that a large read does not delay commits.
        ownership: The slot's owner row, which the caller has acquired.
        retry: Applied to each commit.
    """

    def __init__(self, files: StoredFiles, ownership: Ownership, slot: int, retry: Retry = once) -> None:
        self._files = files
        self._log = files.log
        self._ownership = ownership
        self._slot = slot
        self._retry = retry
        self._sizes = files.sizes(slot_folder(slot))
        self._buffering = threading.Lock()
        self._committing = threading.Lock()
        self._buffer: list[Statement | _Appended] = []
        self._appending: dict[str, _Appended] = {}  # by path: the entry of `_buffer` that further appends may join
        self._in_doubt: list[Statement] = []  # the transaction whose commit is not confirmed yet
        self._heartbeat_s = time.monotonic()
        self._is_released = False

    def create(self, path: str) -> StoreFile:
        self.remove(path)
        return self.append(path)

    def append(self, path: str) -> StoreFile:
        with self._buffering:
            if path not in self._sizes:
                self._sizes[path] = 0
                self._buffer_statement("INSERT INTO output_files VALUES (%s, %s, -1, '')", self._log, path)
            return StoreFile(self, path, self._sizes[path])

    def rename(self, path: str, to: str) -> None:
        """Rename a file, which must not be open."""
        with self._buffering:
            if path not in self._sizes:
                raise FileNotFoundError(path)
            self._remove(to)
            self._sizes[to] = self._sizes.pop(path)
            self._buffer_statement(f"UPDATE output_files SET path = %s WHERE {_FILE}", to, self._log, path)

    def remove(self, path: str) -> None:
        with self._buffering:
            self._remove(path)

    def _remove(self, path: str) -> None:
        if self._sizes.pop(path, None) is not None:
            self._buffer_statement(f"DELETE FROM output_files WHERE {_FILE}", self._log, path)

    def sync_folder(self, path: str) -> None:
        self.commit()

    def read(self, path: str) -> bytes:
        """Commit the buffered changes and return a file's bytes, so that no reader acts on bytes that can be lost."""
        self.commit()
        try:
            return self._files.read(path)
        except FileNotFoundError:
            if path in self._sizes:
                self.commit(("SELECT", ()))  # only a new owner can have deleted the file, so this raises Fenced
            raise

    def names(self, folder: str) -> list[str]:
        with self._buffering:
            return _names_in(folder, list(self._sizes))

    def size(self, path: str) -> int:
        return self._sizes.get(path, -1)

    def locked(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Do nothing, because the owner row already excludes other writers."""
        return contextlib.nullcontext()

    def extend(self, path: str, data: bytes) -> None:
        """Append bytes to a file, unless the file has been deleted."""
        with self._buffering:
            if not data or path not in self._sizes:
                return
            if path not in self._appending:
                self._appending[path] = _Appended(path, self._sizes[path], [])
                self._buffer.append(self._appending[path])
            self._appending[path].parts.append(data)
            self._sizes[path] += len(data)

    def truncate(self, path: str, size: int) -> None:
        with self._buffering:
            if size < self._sizes.get(path, 0):
                self._sizes[path] = size
                where = self._log, path, size
                self._buffer_statement(f"DELETE FROM output_files WHERE {_FILE} AND position >= %s", *where)
                shorten = "UPDATE output_files SET data = substr(data, 1, (%s - position)::integer)"
                self._buffer_statement(f"{shorten} WHERE {_FILE} AND position + length(data) > %s", size, *where)

    def _buffer_statement(self, sql: str, *parameters: object) -> None:
        self._buffer.append((sql, parameters))
        self._appending.clear()  # later appends must follow this statement

    def commit(self, *statements: Statement) -> None:
        """Commit the buffered changes and these statements, with the slot's heartbeat if that is due."""
        with self._committing:
            self._commit_in_doubt()  # a transaction that failed must be repeated unchanged
            with self._buffering:
                buffer, self._buffer = self._buffer, []
                self._appending.clear()
            self._in_doubt = [self._insert(one) if isinstance(one, _Appended) else one for one in buffer]
            if time.monotonic() - self._heartbeat_s >= HEARTBEAT_S and not self._is_released:
                self._heartbeat_s = time.monotonic()
                self._in_doubt.append(self.update_slot("heartbeat = now()"))
            self._in_doubt += statements
            self._commit_in_doubt()

    def keep_alive(self) -> None:
        """Commit the slot's heartbeat if it is due. Without heartbeats, other processes consider the slot abandoned."""
        if time.monotonic() - self._heartbeat_s >= HEARTBEAT_S:
            self.commit()

    def release(self) -> None:
        """Commit the buffered changes, and let other processes adopt the slot at once."""
        self._is_released = True
        self.commit(self.update_slot("heartbeat = NULL"))

    def update_slot(self, assignment: str, *values: object) -> Statement:
        return f"UPDATE output_slots SET {assignment} WHERE log = %s AND slot = %s", (*values, self._log, self._slot)

    def _insert(self, appended: _Appended) -> Statement:
        row = self._log, appended.path, appended.position, b"".join(appended.parts)
        return "INSERT INTO output_files VALUES (%s, %s, %s, %b)", row

    def _commit_in_doubt(self) -> None:
        if self._in_doubt:
            self._retry(self._attempt)
            self._in_doubt = []

    def _attempt(self) -> None:
        try:
            self._ownership.write(*self._in_doubt)
        except StoreUnavailable:
            # A full store refuses new rows, but accepts the update with which another process would adopt the slot.
            if time.monotonic() - self._heartbeat_s >= HEARTBEAT_S:
                self._files.try_query(self.update_slot("heartbeat = CASE WHEN heartbeat IS NOT NULL THEN now() END"))
                self._heartbeat_s = time.monotonic()
            raise


class StoreFile:
    """A file in the store that is open for appending, with the interface of `cluster.output.disk.File`."""

    def __init__(self, disk: StoreDisk, path: str, position: int) -> None:
        self._disk = disk
        self._path = path
        self.position = position

    def write(self, data: bytes) -> None:
        """Append bytes. Unlike in a local file, they do not survive a process crash until `sync`."""
        self._disk.extend(self._path, data)
        self.position += len(data)

    def sync(self) -> None:
        self._disk.commit()

    def cut(self, position: int) -> None:
        self._disk.truncate(self._path, position)
        self.position = position

    def close(self) -> None:
        """Do nothing, because the disk holds the buffered bytes."""
