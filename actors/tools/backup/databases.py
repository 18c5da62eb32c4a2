"""Copies the SQLite databases of a data directory as they all were at one instant, while their owners write.

The owners lock their files exclusively, which rules out SQLite's backup API. Until SQLite restarts a write-ahead log
(WAL), the log only grows, and holds every page that changes in the database file. So the copy has four steps:

    1. Read each WAL's header, whose salt changes at every restart.
    2. Copy the database files. A page that changes meanwhile is also in the WAL.
    3. Find the ends of all WALs until two passes agree. At an instant between those passes, all WALs had these ends.
    4. Copy each WAL up to its end. If a header has changed, or a database has appeared, start again.

The result is what a power failure at that instant would leave. A busy WAL restarts several times a second, so the
owners postpone their checkpoints while BACKUP_MARKER is recent. The marker only helps the copy to finish: step 4 alone
makes the copy correct. The WAL's layout is in https://www.sqlite.org/fileformat2.html#the_write_ahead_log.
"""

import contextlib
import os
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from actors.broker.storage.database import BACKUP_CHECK_S, BACKUP_MARKER
from actors.tools.backup.archive import CHUNK_BYTES, BackupError

PATTERNS: Final = ("coordinator.db", "sessions-*.db", "outbox.db", "inbox.db")
ATTEMPTS: Final = 20
PASSES: Final = 10_000
_HEADER_BYTES, _FRAME_HEADER_BYTES = 32, 24
_PAGE_SIZE, _SALT = slice(8, 12), slice(16, 24)  # fields of the WAL's header
_FRAME_SALT_OFFSET = 8  # a frame with another salt than the header's is left over from before a restart


class _Source:
    """A database file and its WAL, as they were when the copy began."""

    def __init__(self, path: Path, stack: contextlib.ExitStack) -> None:
        self.path = path
        self._wal_path = Path(f"{path}-wal")
        self._state = self._present_state()
        self._header, self._wal = b"", -1  # the WAL's header and file descriptor; these values mean "no WAL"
        self.end = _HEADER_BYTES  # the offset after the last frame that `advance` has found
        if isinstance(self._state, bytes):
            self._header = self._state
            self._wal = stack.enter_context(self._wal_path.open("rb")).fileno()

    def _present_state(self) -> bytes | tuple[int, int, int]:
        """Return the WAL's header. Without a WAL, return values that any write to the database file changes."""
        with contextlib.suppress(FileNotFoundError), self._wal_path.open("rb") as wal:
            if len(header := wal.read(_HEADER_BYTES)) == _HEADER_BYTES:
                return header
        found = self.path.stat()
        return found.st_ino, found.st_size, found.st_mtime_ns

    def advance(self) -> bool:
        """Move `end` past the WAL's new frames, and return whether there were any."""
        before, salt = self.end, self._header[_SALT]
        while self._header and os.pread(self._wal, len(salt), self.end + _FRAME_SALT_OFFSET) == salt:
            self.end += _FRAME_HEADER_BYTES + int.from_bytes(self._header[_PAGE_SIZE], "big")
        return self.end != before

    def copy_database(self, folder: Path, keep_alive: Callable[[], None]) -> None:
        with self.path.open("rb") as source, (folder / self.path.name).open("wb") as copy:
            while chunk := source.read(CHUNK_BYTES):
                copy.write(chunk)
                keep_alive()

    def copy_wal(self, folder: Path, keep_alive: Callable[[], None]) -> None:
        with (folder / self._wal_path.name).open("wb") as copy:
            for begin in range(0, self.end if self._header else 0, CHUNK_BYTES):
                copy.write(os.pread(self._wal, min(CHUNK_BYTES, self.end - begin), begin))
                keep_alive()

    @property
    def is_intact(self) -> bool:
        return self._present_state() == self._state


def databases_in(directory: Path) -> list[Path]:
    return [path for pattern in PATTERNS for path in sorted(directory.glob(pattern))]


def copy_databases(directory: Path, folder: Path) -> list[Path]:
    """Copy all databases of the data directory into `folder`, and return the verified copies. Raises BackupError."""
    marker = directory / BACKUP_MARKER

    def keep_alive() -> None:
        with contextlib.suppress(OSError):  # a read-only snapshot has no writers
            marker.touch(0o600)

    try:
        for _ in range(ATTEMPTS):
            keep_alive()
            with contextlib.suppress(FileNotFoundError):  # an owner has closed its WAL, or removed its database
                if (paths := _attempt(directory, folder, keep_alive)) is not None:
                    break
            time.sleep(BACKUP_CHECK_S)
        else:
            raise BackupError(
                f"{directory}: the databases changed during each of {ATTEMPTS} copies. The broker pauses its "
                f"checkpoints only if it runs this release, and if this command may create {BACKUP_MARKER} there"
            )
    finally:
        with contextlib.suppress(OSError):
            marker.unlink()
    return [_recovered(folder / path.name, path) for path in paths]


def _attempt(directory: Path, folder: Path, keep_alive: Callable[[], None]) -> list[Path] | None:
    paths = databases_in(directory)
    with contextlib.ExitStack() as stack:
        sources = [_Source(path, stack) for path in paths]
        for source in sources:
            source.copy_database(folder, keep_alive)
        if all(sum(source.advance() for source in sources) for _ in range(PASSES)):
            return None  # step 3 has failed: some WAL grew in every pass
        if databases_in(directory) != paths:
            return None
        for source in sources:
            source.copy_wal(folder, keep_alive)
        return paths if all(source.is_intact for source in sources) else None


def _recovered(copy: Path, original: Path) -> Path:
    """Apply the copy's WAL to it, and check the result."""
    try:
        with contextlib.closing(sqlite3.connect(copy)) as database:
            database.execute("PRAGMA locking_mode = EXCLUSIVE")
            (trouble,) = database.execute("PRAGMA integrity_check(1)").fetchone()
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        trouble = str(error)
    if trouble != "ok":
        raise BackupError(f"the copy of {original} fails its check: {trouble}")
    return copy
