"""Detects a full disk, and reports when a writer is waiting for space.

Exiting on a full disk would not help, because the replacement process could not write either. Writers therefore keep
their data, acknowledge nothing, and retry. Any other disk error still terminates the process.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import sqlite3
import tempfile
from collections.abc import Callable
from pathlib import Path

RETRY_S = 0.5
PROBE_BYTES = 256 << 10

_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_MAYBE_NO_SPACE = (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_CANTOPEN)
"""Ambiguous SQLite errors: IOERR_WRITE may mean an exceeded quota, and CANTOPEN may mean no free inodes."""

log = logging.getLogger("kittiwake")


def is_disk_full(error: BaseException, directory: Path | None = None) -> bool:
    """Return whether the error, or its cause, is a lack of disk space.

    Args:
        directory: The file's directory, which is probed with a test write if the error is ambiguous.
    """
    if isinstance(error, OSError):
        return error.errno in _NO_SPACE
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", None)
        if code in _MAYBE_NO_SPACE and directory is not None:
            return _probe(directory) is not None
        return code == sqlite3.SQLITE_FULL
    return error.__cause__ is not None and is_disk_full(error.__cause__, directory)


def _probe(directory: Path) -> OSError | None:
    """Write a temporary file, and return the error if there is no space for it."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(PROBE_BYTES))
    except OSError as error:
        if error.errno in _NO_SPACE:
            return OSError(error.errno, error.strerror, str(directory))
    return None


class DiskWait:
    """Logs when a writer starts waiting for disk space, and when it resumes.

    Args:
        writer: The writer's name in the log.
        changed: Called on each change with whether the disk is full.
    """

    def __init__(self, writer: str, changed: Callable[[bool], None] = lambda _: None) -> None:
        self._writer = writer
        self._changed = changed
        self._waits = False

    def begin(self, error: BaseException) -> None:
        """Report that a write failed for lack of space."""
        if not self._waits:
            self._waits = True
            log.warning("%s waits for disk space: %s", self._writer, error)
            self._changed(True)

    def end(self) -> None:
        """Report that a write succeeded."""
        if self._waits:
            self._waits = False
            log.warning("%s has disk space again", self._writer)
            self._changed(False)


async def wait_for_space(writer: str, directory: Path) -> None:
    """Wait until a small file can be written to the directory."""
    wait = DiskWait(writer)
    while (error := _probe(directory)) is not None:
        wait.begin(error)
        await asyncio.sleep(RETRY_S)
    wait.end()
