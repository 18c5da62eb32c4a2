"""Copies a stopped cluster's data directory to an empty PostgreSQL store, for `kittiwake store import`.

A marker document is written first, and completed after every part has been read back and compared. No cluster starts
on a store with an incomplete marker, so a repeated import can safely empty that store and begin again.

Opening an SQLite file changes it, so the import opens only temporary copies.
"""

import contextlib
import fcntl
import hashlib
import secrets
import shutil
import struct
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from actors.broker.storage.database import StoreError, StoreUnavailable
from actors.broker.storage.locks import UNSUPPORTED
from actors.broker.storage.session_tables import LOG, TABLES
from actors.broker.storage.shared_store import SharedStore, open_store
from actors.broker.storage.start_check import check_copies, database_records
from actors.broker.storage.store import store_path
from cluster.config import Config
from cluster.helpers.files import exists

MARKER = "import"
COPIED = ("*.db", "*.db-wal", "*.db-journal", "*.json")
OWN_TABLES = {table.name for table in (*TABLES, LOG)} | {"documents", "owners", "lease", "standbys", "dead_letters"}
OWN_TABLES |= {"coordinator_history", "coordinator_names", "output_logs", "output_slots", "output_files"}

Part = Callable[[Path, Config], list[str]]
"""Copies and verifies one kind of data, given a copy of the files in COPIED, and returns lines that describe it."""


class Marker(msgspec.Struct):
    attempt: str
    """A random id, which detects a second import that runs at the same time."""
    source: str
    """A hash of the imported databases."""
    is_complete: bool = False


def import_directory(config: Config, parts: list[Part], report: Callable[[str], None]) -> bool:
    """Import `config.directory`. Return False, and change nothing, if the store already has that very data.

    Raises:
        StoreError: The cluster is running, the store is not empty, or the data cannot be read or copied.
    """
    directory = config.directory
    if not has_sqlite_data(directory):
        raise StoreError(f"{directory} holds no cluster's data; --directory chooses another folder")
    with while_stopped(directory), copy_of(directory) as source, open_store(config) as store:
        marker = Marker(secrets.token_hex(8), _fingerprint(source))
        check_copies(source, database_records(directory))
        if not _begin(store, marker):
            return False
        try:
            store.postgres.create(upgrade=True)  # the store is empty, and gets this release's data
            for part in parts:
                for line in part(source, config):
                    report(line)
            complete = msgspec.structs.replace(marker, is_complete=True)
            if not store.replace(MARKER, msgspec.json.encode(marker), msgspec.json.encode(complete)):
                raise StoreError(f"{store.postgres.name}: another import or a cluster has taken over the store")
        except StoreError as error:
            advice = "; the import is incomplete: run it again" * isinstance(error, StoreUnavailable)
            raise type(error)(str(error).replace(str(source), str(directory)) + advice) from error
    return True


def check_imported(store: SharedStore, config: Config, *, fresh: bool) -> None:
    """Raise StoreError if a cluster would start without data that belongs in its store."""
    postgres, marker = store.postgres, _read_marker(store)
    if fresh:
        store.documents.delete(MARKER)
    elif marker is not None and not marker.is_complete:
        raise StoreError(
            f"{postgres.name}: an import is running or was interrupted; `kittiwake store import` completes it, and "
            "`kittiwake up --fresh` starts without its sessions"
        )
    elif (
        marker is None and has_sqlite_data(config.directory) and not postgres.run(("SELECT 1 FROM owners LIMIT 1", ()))
    ):
        raise StoreError(
            f"{config.directory} holds a cluster's data, but the store is empty; `kittiwake store import` copies that "
            "data to the store, and `kittiwake up --fresh` starts without it"
        )


def has_sqlite_data(directory: Path) -> bool:
    return exists(store_path(directory)) or any(directory.glob("sessions-*.db"))


@contextlib.contextmanager
def while_stopped(directory: Path) -> Iterator[None]:
    """Keep a cluster from starting in the directory. Raises StoreError if any process of a cluster is using it."""
    with contextlib.ExitStack() as held:
        # The coordinator uses flock. SQLite uses record locks, which a connection point keeps if it outlives `up`.
        for pattern, lock in (("coordinator.lock", _lock_file), ("*.db", _lock_records)):
            for path in directory.glob(pattern):
                try:
                    lock(held.enter_context(path.open("rb")))
                except BlockingIOError:
                    raise StoreError(f"a cluster is running in {directory}; `kittiwake stop` ends it") from None
                except OSError as error:
                    if error.errno not in UNSUPPORTED:
                        raise StoreError(f"{path}: {error.strerror}") from error
        yield


def _lock_file(file: BinaryIO) -> None:
    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)


def _lock_records(file: BinaryIO) -> None:
    if sys.platform == "linux":
        # Copying the file opens and closes it. That would release a lockf lock, but not this kind of lock.
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 0, 0))  # the whole file
    else:
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)


@contextlib.contextmanager
def copy_of(directory: Path) -> Iterator[Path]:
    """Copy a stopped cluster's state to a temporary folder, where opening it changes nothing. Raises StoreError."""
    with tempfile.TemporaryDirectory(prefix="kittiwake-import-") as folder:
        for path in (path for pattern in COPIED for path in directory.glob(pattern)):
            try:
                shutil.copyfile(path, Path(folder, path.name))
            except OSError as error:
                raise StoreError(
                    f"cannot copy {path} to {folder}: {error.strerror}; TMPDIR chooses the folder"
                ) from error
        yield Path(folder)


def _fingerprint(source: Path) -> str:
    digest = hashlib.sha256()
    for path in sorted(source.glob("*.db*")):
        with path.open("rb") as file:
            digest.update(path.name.encode() + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def _begin(store: SharedStore, marker: Marker) -> bool:
    """Leave the store with nothing but this marker. Return False if the same data was imported before."""
    postgres = store.postgres
    listed = "SELECT quote_ident(tablename) FROM pg_tables WHERE schemaname = current_schema AND tablename <> 'format'"
    tables = sorted(name for (name,) in postgres.run((listed, ())))
    earlier = _read_marker(store)
    if earlier is not None and not earlier.is_complete:
        postgres.run(
            (f"TRUNCATE {', '.join(name for name in tables if name in OWN_TABLES)}", ()),
            ("INSERT INTO documents VALUES (%s, %s)", (MARKER, msgspec.json.encode(marker))),
        )
        return True
    if earlier is not None and earlier.source == marker.source:
        return False
    if used := [name for name in tables if postgres.run((f"SELECT 1 FROM {name} LIMIT 1", ()))]:
        raise StoreError(
            f"{postgres.name}: the store is not empty (tables {', '.join(used)}); use another database, or "
            f'delete all its data with: DROP SCHEMA "{postgres.schema}" CASCADE'
        )
    store.documents.put(MARKER, msgspec.json.encode(marker))
    return True


def _read_marker(store: SharedStore) -> Marker | None:
    content = store.documents.get(MARKER)
    return None if content is None else msgspec.json.decode(content, type=Marker)
