"""Opens the SQLite databases in the data directory, with mode 0600 and an exclusive lock."""

import contextlib
import os
import re
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster.errors import KittiwakeError, newer_format

HEADER_BYTES = 100
NETWORK = {"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "lustre"}
"""Network file systems, whose locks are held by the server."""
BACKUP_MARKER = "backup.running"
"""A file in the data directory that `kittiwake backup` keeps touching while it copies the databases."""
BACKUP_CHECK_S = 0.25
BACKUP_LEASE_S = 30.0
"""The age at which BACKUP_MARKER is ignored, so that a killed backup cannot make the write-ahead logs fill the disk."""
CHECKPOINT_PAGES = 1000
"""SQLite's default for the length of the write-ahead log at which it is copied to the database and restarted."""
WAL_BYTES = 8 << 20
"""The size to which a restarted write-ahead log shrinks. Otherwise it would keep its largest size, and deleted data."""
WITH_LOG = 1000
"""Added to the format's number of a file or a store while it has a session log, which earlier releases would ignore."""


class StoreError(KittiwakeError):
    """Stored data is unreadable, unwritable or corrupt. The message names the file or the database."""

    code = "store"


class StoreUnavailable(StoreError):
    """The store is unreachable, full or read-only. The caller waits and then repeats the call."""


class DamagedFile(StoreError):
    """A database fails its integrity check."""


class Fenced(StoreError):
    """Another process has taken over what this process was writing, so this process must exit."""


class DurableConnection(sqlite3.Connection):
    """A connection whose syncs also flush the drive's cache on macOS, as they do elsewhere."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.execute("PRAGMA fullfsync = ON")


class _Database(DurableConnection):
    """A connection that postpones its checkpoints while a backup copies the file (`tools/backup/databases.py`)."""

    marker: Path
    _next_check_s = 0.0

    def follow_backup(self) -> None:
        now_s = time.monotonic()
        if now_s >= self._next_check_s:
            self._next_check_s = now_s + BACKUP_CHECK_S
            try:
                is_copied = abs(time.time() - self.marker.stat().st_mtime) < BACKUP_LEASE_S
            except OSError:
                is_copied = False
            self.execute(f"PRAGMA wal_autocheckpoint = {0 if is_copied else CHECKPOINT_PAGES}").fetchall()


def is_damage(error: BaseException) -> bool:
    """Return whether an error of a valid query is due to the file's content, and not to locks, rights or the disk."""
    code = getattr(error, "sqlite_errorcode", 0)
    kinds = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR, sqlite3.SQLITE_TOOBIG
    return code & 0xFF in kinds or code == sqlite3.SQLITE_IOERR_SHORT_READ or isinstance(error, UnicodeDecodeError)


@contextlib.contextmanager
def store_errors(path: Path) -> Iterator[None]:
    """Turn the block's errors into a StoreError that names the file."""
    try:
        yield
    except (OSError, sqlite3.Error) as error:
        hint = f": another process has it open{lock_left_at(path)}" if "is locked" in str(error) else ""
        raise StoreError(f"{path}: {error}{hint}") from error


def without_log(version: int) -> int:
    """Return the format that a stored version number stands for."""
    return version - WITH_LOG if version > WITH_LOG else version


def connect(path: Path, file_format: int, *, timeout_s: float) -> sqlite3.Connection:
    """Open or create a database, even a damaged one, without writing to it. The arguments are `open_database`'s."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    # SQLite would create the file world-readable. Its journal and WAL inherit the file's mode.
    os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
    path.chmod(0o600)
    # Autocommit, so only `transaction` starts a transaction. Different threads may use it, one at a time.
    database = sqlite3.connect(
        path, timeout=timeout_s, isolation_level=None, check_same_thread=False, factory=_Database
    )
    database.marker = path.with_name(BACKUP_MARKER)
    database.text_factory = lambda text: text.decode(errors="replace")  # altered text must not hide the rows after it
    try:
        # Set this before the WAL is opened, so that SQLite needs no shared memory and locks out other processes.
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.execute("PRAGMA temp_store = MEMORY")  # or undo journals would be files outside the data directory
        (version,) = database.execute("PRAGMA user_version").fetchone()
        if not 0 <= without_log(version) <= file_format:
            raise StoreError(f"{path}: {newer_format(without_log(version), file_format)}")
    except BaseException as error:
        if not is_damage(error):
            database.close()
            raise
    return database


def open_database(path: Path, file_format: int, script: str, *, timeout_s: float) -> sqlite3.Connection:
    """Open or create a database, and lock it exclusively until it is closed. Raises StoreError.

    Args:
        file_format: Stored as the file's user_version. A higher version is refused; the caller must read all lower
            ones.
        script: SQL that sets the pragmas and creates any missing tables.
        timeout_s: How long to wait for another process to release the file.
    """
    with store_errors(path):
        database = connect(path, file_format, timeout_s=timeout_s)
        try:
            database.executescript(script)
            database.execute(f"PRAGMA journal_size_limit = {WAL_BYTES}")
            (version,) = database.execute("PRAGMA user_version").fetchone()
            database.execute(f"PRAGMA user_version = {file_format + version - without_log(version)}")
        except BaseException:
            database.close()
            raise
    return database


def stored_format(path: Path) -> int:
    """Return a database's format without opening it in SQLite, or 0 if the file is missing or unreadable.

    This works while another process has locked the file, but it releases the calling process's own lock. The layouts
    are in https://www.sqlite.org/fileformat2.html.
    """
    version = 0
    with contextlib.suppress(OSError), path.open("rb") as file:
        if not (header := file.read(HEADER_BYTES)).startswith(b"SQLite format 3"):
            return 0
        version = without_log(int.from_bytes(header[60:64]))  # user_version
        with open(f"{path}-wal", "rb") as wal:  # until a checkpoint, the latest first page is only in the log
            header = wal.read(32)  # the log's header; each frame then has a header of 24 bytes, and one page
            page_bytes, salt = min(int.from_bytes(header[8:12]), 1 << 16), header[16:24]
            while (frame := wal.read(24 + page_bytes)) and frame[8:16] == salt:  # another salt marks a stale frame
                if int.from_bytes(frame[:4]) == 1:  # the page number
                    version = max(version, without_log(int.from_bytes(frame[24:][60:64])))
    return version


def lock_left_at(path: Path) -> str:
    """Return a hint about stale locks if the path is on a network file system, otherwise ""."""
    kind = file_system_of(path)
    if kind not in NETWORK:
        return ""
    return f", or the {kind} server still keeps the lock of a machine that has died, which it does for 90 s by default"


def file_system_of(path: Path, mounts: Path = Path("/proc/self/mounts")) -> str:
    """Return the type of the file system that holds a path, such as `ext4`, or "" if it is unknown."""
    deepest, kind = -1, ""
    with contextlib.suppress(OSError):
        for line in mounts.read_text().splitlines():
            _, mount_point, mount_kind, *_ = line.split()
            root = Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), mount_point))
            # If two file systems share a mount point, the later one hides the earlier.
            if path.resolve().is_relative_to(root) and len(root.parts) >= deepest:
                deepest, kind = len(root.parts), mount_kind
    return kind


@contextlib.contextmanager
def transaction(database: sqlite3.Connection) -> Iterator[None]:
    """Run the block in one durable transaction, and roll back if it raises. Raises sqlite3.Error."""
    if isinstance(database, _Database):
        database.follow_backup()
    database.execute("BEGIN")  # the file is locked already, and IMMEDIATE would also start one for the triggers' schema
    try:
        yield
        database.execute("COMMIT")
    except BaseException:
        with contextlib.suppress(sqlite3.Error):  # some errors have already rolled back
            database.execute("ROLLBACK")
        raise
