"""The coordinator's persistent state: `coordinator.db` in the data directory, an SQLite file with mode 0600.

Each write is atomic and survives a crash or power loss. The state is a single row that each write replaces. The history
keeps the last HISTORY scaling operations. The autoscaler's state is a JSON file beside the database.

`postgres_coordinator.py` keeps the same state in an external store.
"""

import asyncio
import contextlib
import sqlite3
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

import msgspec

from actors.broker.storage.checked_database import CheckedDatabase
from actors.broker.storage.checksums import Findings, Layout, Table, put
from actors.broker.storage.commit_records import delete_records, record_content, recorded_files
from actors.broker.storage.damage import read_checked
from actors.broker.storage.database import StoreError, store_errors
from cluster.coordinator.operations import HISTORY
from cluster.coordinator.stored_state import Operation, StoredState, decode_operation, decode_state
from cluster.helpers.files import exists, replace_file

FORMAT = 18
"""The version of this database's format (SQLite's user_version). Files of all earlier versions can still be read.

This file is opened before any other. Raise its number together with that of any other stored format, so that an older
version refuses the data directory before it changes anything.
"""

# In WAL mode, FULL syncs every commit, so whatever the coordinator has announced survives a power loss.
_OPEN = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS memory (id INTEGER PRIMARY KEY CHECK (id = 0), data BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS history (number INTEGER PRIMARY KEY, document TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS names (process TEXT PRIMARY KEY, actor TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS lives (number INTEGER PRIMARY KEY, port INTEGER NOT NULL);
"""
_MEMORY = Table("memory", ("id",), ("data",), has_side_table=True)  # the encoded StoredState, in the row with id 0
_HISTORY = Table("history", ("number",), ("document",), has_side_table=True)
_LIVES = Table("lives", ("number",), ("port",), has_side_table=True)  # the coordinator's last incarnations
_ACTORS = Table("actors", ("process",), ("actor",))  # see `record_actor`; earlier releases call it `names`

AUTOSCALER_FILE = "autoscaler.json"


def _losses(_: sqlite3.Connection, found: Findings) -> str:
    state = "the cluster's id, the conditions and layer sizes set at run time, and " * found.affects(_MEMORY)
    return f"{state}the history of scaling operations and processes"


LAYOUT = Layout(
    format=FORMAT,
    script=_OPEN + "CREATE TABLE IF NOT EXISTS actors (process TEXT PRIMARY KEY, actor TEXT NOT NULL);"
    "REPLACE INTO actors (process, actor) SELECT * FROM names;",
    tables=(_MEMORY, _HISTORY, _LIVES, _ACTORS),
    marker="names",
    renaming=("DROP TABLE names",),
    repair=_losses,
    decoders={_MEMORY: lambda row: decode_state(row[1]), _HISTORY: lambda row: decode_operation(row[1])},
)


class AutoscalerStore(Protocol):
    """Keeps the autoscaler's state, such as its mode and whether it is paused, as a JSON document."""

    def read_autoscaler(self) -> bytes | None:
        """Return the saved state, or None if there is none. Raises OSError."""
        ...

    def write_autoscaler(self, state: bytes) -> None:
        """Save the state atomically. May block, and may be called from any thread. Raises OSError."""
        ...


class StateStore(AutoscalerStore, Protocol):
    """The store that the active coordinator uses from its event loop. `CoordinatorStore` documents the methods."""

    def read(self) -> tuple[StoredState | None, list[Operation]]: ...

    def write(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None] | None:
        """Return None if the write is durable already, or else a future that is done once it is."""
        ...

    def record_actor(self, process: str, actor: str) -> None: ...

    def actor_of(self, process: str) -> str | None: ...

    def delete_actors(self, is_obsolete: Callable[[str, str], bool]) -> None: ...

    def close(self) -> None: ...


def store_path(directory: Path) -> Path:
    return directory / "coordinator.db"


def _remove(path: Path) -> None:
    """Delete the database and its journals. Raises sqlite3.OperationalError if another process has it open."""
    if exists(path):
        database = sqlite3.connect(path, timeout=1.0, isolation_level=None)
        try:
            database.execute("BEGIN EXCLUSIVE")
        except sqlite3.OperationalError:
            raise
        except sqlite3.DatabaseError:
            pass  # not a database, so no process has it open
        finally:
            database.close()
    delete_records(path, path.with_name(AUTOSCALER_FILE), *recorded_files(path.parent, "output-*"))
    for old in (f"{path.name}.rebuilt", f"{path.name}-journal", f"{path.name}-wal", path.name):
        path.with_name(old).unlink(missing_ok=True)


class AutoscalerFile:
    def __init__(self, directory: Path) -> None:
        self._autoscaler_path = directory / AUTOSCALER_FILE
        self._writing = threading.Lock()

    def read_autoscaler(self) -> bytes | None:
        return read_checked(self._autoscaler_path)

    def write_autoscaler(self, state: bytes) -> None:
        with self._writing:
            delete_records(self._autoscaler_path)
            replace_file(self._autoscaler_path, state, mode=0o666)
            record_content(self._autoscaler_path, state)


class CoordinatorStore(AutoscalerFile):
    """The coordinator's open database, locked exclusively until `close`."""

    def __init__(self, path: Path, *, fresh: bool = False) -> None:
        """Open or create the database, after deleting all old state if `fresh` is set. Raises StoreError."""
        super().__init__(path.parent)
        self._path = path
        if fresh:
            with store_errors(path):
                _remove(path)
                self._autoscaler_path.unlink(missing_ok=True)
        self._file = CheckedDatabase(path, LAYOUT, timeout_s=1.0)
        with store_errors(path), self._file.lock:  # cached, because a hung write would hold the lock
            self._actors: dict[str, str] = dict(self._database.execute("SELECT process, actor FROM actors"))

    @property
    def _database(self) -> sqlite3.Connection:
        return self._file.connection

    def read(self) -> tuple[StoredState | None, list[Operation]]:
        """Return the saved state (None if there is none) and the operation history, oldest first. Raises StoreError."""
        try:
            with self._file.lock:
                row = self._database.execute("SELECT data FROM memory").fetchone()
                entries = self._database.execute("SELECT document FROM history ORDER BY number").fetchall()
            memory = None if row is None else decode_state(row[0])
            return memory, [decode_operation(document.encode()) for (document,) in entries]
        except (sqlite3.Error, msgspec.DecodeError, AttributeError, TypeError) as error:
            raise StoreError(f"{self._path}: {error}") from error

    def write(self, memory: bytes, entry: tuple[int, bytes] | None) -> None:
        """Save the coordinator's state and an optional scaling history entry in one transaction. Raises StoreError.

        `entry` is the operation's number and its JSON document.
        """
        with self._transaction():
            put(self._database, _MEMORY, [(0, memory)])
            if entry is not None:
                number, document = entry
                put(self._database, _HISTORY, [(number, document.decode())])
                self._database.execute("DELETE FROM history WHERE number <= ?", (number - HISTORY,))

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        with store_errors(self._path), self._file.lock:
            self._file.is_outdated = False  # no write builds on an earlier one, so writing restores what was lost
            with self._file.transaction():
                yield

    def last_incarnation(self) -> tuple[int, int]:
        """Return the restart number (incarnation) and port of the previous coordinator, or (0, 0) if there was none."""
        with store_errors(self._path), self._file.lock:
            row = self._database.execute("SELECT number, port FROM lives ORDER BY number DESC LIMIT 1").fetchone()
        return (0, 0) if row is None else (int(row[0]), int(row[1]))

    def begin_incarnation(self, number: int, port: int) -> None:
        """Durably record a starting coordinator's restart number (incarnation) and port. Raises StoreError."""
        with self._transaction():
            self._database.execute("INSERT INTO lives VALUES (?, ?)", (number, port))  # refuses a repeated number
            put(self._database, _LIVES, [(number, port)])
            self._database.execute("DELETE FROM lives WHERE number <= ?", (number - HISTORY,))

    def record_actor(self, process: str, actor: str) -> None:
        """Durably record which Ray actor runs a broker process. Raises StoreError.

        This is needed for a process that began as a spare, because its actor does not have the default name.
        """
        with self._transaction():
            put(self._database, _ACTORS, [(process, actor)])
        self._actors[process] = actor

    def actor_of(self, process: str) -> str | None:
        """Return a broker process's recorded Ray actor name, or None if it has the default one."""
        return self._actors.get(process)

    def delete_actors(self, is_obsolete: Callable[[str, str], bool]) -> None:
        """Delete the records of `record_actor` for which `is_obsolete(process, actor)` is true. Raises StoreError."""
        if obsolete := [process for process, actor in self._actors.items() if is_obsolete(process, actor)]:
            with self._transaction():
                self._database.executemany("DELETE FROM actors WHERE process = ?", zip(obsolete))
            for process in obsolete:
                del self._actors[process]

    def close(self) -> None:
        self._file.close()
