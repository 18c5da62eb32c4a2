"""Keeps an index file open between its transactions, each of which has its own connection.

SQLite creates its shared-memory file for the first connection, and deletes it with the last. Without a lasting
connection, every query would therefore write 32 kB.
"""

import contextlib
import sqlite3
from pathlib import Path

from actors.services.web.history.index import connect
from cluster.helpers.files import stamp_of


class Keeper:
    def __init__(self) -> None:
        self._connection: sqlite3.Connection | None = None
        self._file: tuple[Path, int] | None = None  # the path and inode of the open file

    def keep(self, path: Path) -> None:
        """Keep the file that is now at `path` open, instead of any other. After a failure, the next call retries."""
        stamp = stamp_of(path)
        if (file := stamp and (path, stamp[-1])) == self._file:
            return
        self.close()
        with contextlib.suppress(sqlite3.Error):  # the transactions report it
            self._connection = connect(path, timeout_s=0)
            self._connection.execute("pragma user_version").fetchall()
            self._file = file

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = self._file = None
