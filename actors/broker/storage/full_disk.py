"""Distinguishes a full disk from other disk errors."""

import errno
import sqlite3
import tempfile
from pathlib import Path

PROBE_BYTES = 256 << 10

_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_MAYBE_NO_SPACE = (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_CANTOPEN)
"""Ambiguous SQLite errors: IOERR_WRITE may mean an exceeded quota, and CANTOPEN may mean no free inodes."""


def is_disk_full(error: BaseException, directory: Path | None = None) -> bool:
    """Return whether the error or its cause is a full disk. If it is ambiguous, a test write to `directory` decides."""
    if isinstance(error, OSError):
        return error.errno in _NO_SPACE
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", None)
        if code in _MAYBE_NO_SPACE and directory is not None:
            return probe_space(directory) is not None
        return code == sqlite3.SQLITE_FULL
    return error.__cause__ is not None and is_disk_full(error.__cause__, directory)


def probe_space(directory: Path) -> OSError | None:
    """Write a temporary file, and return the error if there is no space for it."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(PROBE_BYTES))
    except OSError as error:
        if error.errno in _NO_SPACE:
            return OSError(error.errno, error.strerror, str(directory))
    return None
