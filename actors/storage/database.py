"""Opens the SQLite databases in the data directory: mode 0600, each open in one process at a time."""

from __future__ import annotations

import contextlib
import os
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from cluster.errors import KittiwakeError, newer_format

HEADER_BYTES = 100
"""Of an SQLite file."""
NETWORK = {"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "lustre"}
"""File systems of other machines, which keep the locks."""


class StoreError(KittiwakeError):
    """A file cannot be read or written, or is not what it should be; the text names it."""

    code = "store"


def open_database(path: Path, file_format: int, script: str, *, timeout_s: float) -> sqlite3.Connection:
    """Open the file, made if it is not there; others are kept out until it is closed. Raises StoreError.

    file_format: written as the file's user_version; files of a higher one are not read. The caller reads
                 all lower ones.
    script:      sets up how it is written, and the tables that are not there.
    timeout_s:   to wait for another process to let go of it.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # SQLite would make it readable by others; its journal or log takes the mode of the file.
        os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
        path.chmod(0o600)
        if 0 < path.stat().st_size < HEADER_BYTES:
            raise StoreError(f"{path}: file is torn")  # SQLite would take it for an empty one
        # Autocommit: only `transaction` begins one. The database may be used from one thread after another.
        database = sqlite3.connect(path, timeout=timeout_s, isolation_level=None, check_same_thread=False)
    except (OSError, sqlite3.Error) as error:
        raise StoreError(f"{path}: {error}") from error
    try:
        # Before the log is opened: then SQLite needs no shared memory for it, and locks out other processes.
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        (version,) = database.execute("PRAGMA user_version").fetchone()
        if not 0 <= version <= file_format:
            raise StoreError(f"{path}: {newer_format(version, file_format)}")
        database.executescript(script)
        database.execute(f"PRAGMA user_version = {file_format}")
        trouble = database.execute("PRAGMA quick_check(1)").fetchone()[0]
        if trouble != "ok":
            raise StoreError(f"{path}: {trouble}")
    except BaseException as error:
        database.close()
        if isinstance(error, sqlite3.Error):
            raise StoreError(f"{path}: {_explained(path, error)}") from error
        raise
    return database


def _explained(path: Path, error: sqlite3.Error) -> str:
    """Return the error's text; where the file is locked, who may have the lock."""
    text = str(error)
    return f"{text}: another process has it open{lock_left_at(path)}" if "locked" in text else text


def lock_left_at(path: Path) -> str:
    """Return what else may keep a file locked on a network's file system, "" on this machine's own."""
    kind = file_system_of(path)
    if kind not in NETWORK:
        return ""
    return f", or the {kind} server still keeps the lock of a machine that has died, which it does for 90 s by default"


def file_system_of(path: Path, mounts: Path = Path("/proc/self/mounts")) -> str:
    """Return the type of the file system that a file is on, such as `ext4`; "" where that is not known."""
    best, kind = -1, ""
    with contextlib.suppress(OSError):
        for line in mounts.read_text().splitlines():
            _, place, found, *_ = line.split()
            root = Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), place))
            # Of two file systems mounted at one place the later one counts.
            if path.resolve().is_relative_to(root) and len(root.parts) >= best:
                best, kind = len(root.parts), found
    return kind


@contextlib.contextmanager
def transaction(database: sqlite3.Connection) -> Iterator[None]:
    """Commit what the block does as one transaction, on disk at its end; undo it if it raises. Raises sqlite3.Error."""
    database.execute("BEGIN IMMEDIATE")
    try:
        yield
        database.execute("COMMIT")
    except BaseException:
        with contextlib.suppress(sqlite3.Error):  # some errors have rolled back already
            database.execute("ROLLBACK")
        raise
