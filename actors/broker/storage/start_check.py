"""Checks all files of a data directory: before a broker starts, and before a backup or an import trusts them.

Only a file whose content is invalid is repaired. One that is locked, unreadable or of a newer format still stops the
start, because its data are intact.
"""

import contextlib
import secrets
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from pathlib import Path

from actors.broker.storage import session_store, store
from actors.broker.storage.checked_database import CheckedDatabase
from actors.broker.storage.checksums import Layout, examine, schema_of
from actors.broker.storage.commit_records import CommitRecord, delete_records, read_record, recorded_files
from actors.broker.storage.damage import plain_files, read_checked, set_aside
from actors.broker.storage.database import DamagedFile, connect, store_errors
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.broker.storage.upgrade import keep_copy
from cluster.coordinator.stored_state import encode_state
from cluster.helpers.files import exists


def replace_damaged_state(directory: Path) -> None:
    """Repair a stopped broker's damaged files. The caller must own the directory. Raises StoreError.

    Opening the files raises their format, so older ones are copied first.
    """
    with store_errors(directory):
        keep_copy(directory)
        _allow_for_earlier_release(directory)
        with contextlib.closing(CoordinatorStore(store_path(directory))) as coordinator:
            for path in session_store.session_files(directory):
                with contextlib.closing(CheckedDatabase(path, session_store.LAYOUT, timeout_s=5.0)) as sessions:
                    if sessions.damage and (state := coordinator.read()[0]) is not None:
                        state.lineage = secrets.token_hex(8)  # so that uplinks send their retained values again
                        coordinator.write(encode_state(state), None)
        for path in recorded_files(directory, "*box.db"):
            if not exists(path):  # its uplink, which checks the rest, may no longer be configured
                set_aside(path, f"{path.name} was damaged (it is missing); readings that waited in it may be lost")
                delete_records(path)
        for path in plain_files(directory):
            read_checked(path)


def _allow_for_earlier_release(directory: Path) -> None:
    """Delete the commit records that an earlier release, which does not keep them, may have made untrue."""
    coordinator = _names_in(store_path(directory))
    if store.LAYOUT.marker in coordinator and recorded_files(directory):  # an earlier release ran last (`checksums.py`)
        delete_records(*(one for one in plain_files(directory) if ".json" in one.name))
        sessions = session_store.session_files(directory)
        if "totals" not in coordinator and not any("totals" in _names_in(one) for one in sessions):
            delete_records(*sessions, store_path(directory))  # it has started with --fresh


def _names_in(path: Path) -> set[str]:
    """Return a database's tables and indexes."""
    with contextlib.suppress(OSError, sqlite3.Error, UnicodeDecodeError), opened_copy(path) as database:
        return set(schema_of(database))
    return set()


@contextlib.contextmanager
def opened_copy(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a copy of a database. The original may be locked, and opening it would cut a damaged log short."""
    with tempfile.TemporaryDirectory() as folder:
        for one in (path, *path.parent.glob(f"{path.name}-wal")):
            shutil.copy(one, folder)
        with contextlib.closing(sqlite3.connect(Path(folder, path.name))) as database:
            yield database


def database_records(directory: Path) -> dict[Path, CommitRecord | None]:
    """Return the records for `check_copies`. Read them before copying, so that they are not ahead of the copies."""
    paths = {
        *recorded_files(directory, "*.db"),
        *session_store.session_files(directory),
        *directory.glob("coordinator.db"),
    }
    return {path: read_record(path) for path in paths}


def check_copies(folder: Path, records: dict[Path, CommitRecord | None], outbox: Layout | None = None) -> None:
    """Raise StoreError if a database that was copied to `folder` is damaged, or a recorded one is missing there."""
    layouts = {"coordinator": store.LAYOUT, "sessions": session_store.LAYOUT}
    for path, record in records.items():
        layout, reason = layouts.get(path.stem.partition("-")[0], outbox), "it is missing or empty"
        if layout is None:
            continue
        if exists(copy := folder / path.name) and (copy.stat().st_size or not record):
            with store_errors(path), contextlib.closing(connect(copy, layout.format, timeout_s=0)) as database:
                reason = examine(database, layout, record).reason
        if reason:
            raise DamagedFile(
                f"{path} is damaged ({reason}); a start of the broker keeps it, and recovers what is sound"
            )
