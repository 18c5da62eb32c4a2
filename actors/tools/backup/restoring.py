"""Restores a backup as a new data directory, which also holds the configuration and its keys."""

import contextlib
import os
import secrets
import shutil
import sqlite3
import time
from pathlib import Path
from typing import Final

import msgspec

from actors.broker.storage.database import DurableConnection
from actors.broker.storage.store import store_path
from actors.tools.backup.archive import CONFIG_FILE, ArchiveReader, BackupContents, BackupError, open_archive
from actors.tools.backup.references import OUTPUT_FOLDER, policy_file, with_data_directory, without_removed_settings
from actors.tools.backup.sessions import rename_sessions
from cluster.config import USERS_FILE
from cluster.coordinator.stored_state import decode_state, encode_state
from cluster.helpers.files import exists, sync_file, sync_folder
from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError
from cluster.output.identity import retire_ids
from cluster.output.manifest import Claim, slots_in

STAGING: Final = ".restoring"


def restore_backup(file: Path, directory: Path) -> BackupContents:
    """Restore into a folder that is missing or empty. Raises BackupError, and then leaves no file behind."""
    directory = directory.absolute()
    with open_archive(file) as archive:
        is_new = not exists(directory)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _check_empty(directory)
        staging = directory / STAGING  # inside the directory, which may be a mount point
        staging.mkdir(mode=0o700)
        try:
            _extract(archive, staging, directory)
            rename_sessions(staging)
            retire_ids(LocalDisk(staging / OUTPUT_FOLDER))
            _record_gap(staging)
            _check_empty(directory, STAGING)
            directory.chmod(0o700)
            # Users first and the configuration last, so that an interrupted restore cannot start an open broker.
            for name in sorted(os.listdir(staging), key=lambda name: (name != USERS_FILE, name == CONFIG_FILE)):
                (staging / name).rename(directory / name)
        except OSError as error:
            raise BackupError(f"cannot restore into {directory}: {error.strerror}") from error
        except (sqlite3.Error, msgspec.DecodeError, OutputError) as error:
            raise BackupError(f"cannot restore into {directory}: {error}") from error
        finally:
            shutil.rmtree(staging, ignore_errors=True)
            if is_new:
                with contextlib.suppress(OSError):
                    directory.rmdir()  # only if it is still empty
        sync_folder(directory)
        sync_folder(directory.parent)
        return archive.index


def _record_gap(directory: Path) -> None:
    """Record that the cluster lacks whatever the original accepted after the backup.

    The manifests report the gap to subscriptions that resume. New subscriptions also check `stored_since`, which the
    coordinator sets again at its next start, so for them the gap lasts until then. A new `lineage` makes uplinks and
    links send their retained values again.
    """
    disk = LocalDisk(directory / OUTPUT_FOLDER)
    for slot in slots_in(disk):
        from cluster.output.slot_log import SlotLog  # needs pyarrow

        SlotLog(disk, slot, Claim("restore")).record_drop(time.time_ns() // 1000)
    if exists(store_path(directory)):
        # A CoordinatorStore would raise the format number, which is left to the cluster's start.
        with contextlib.closing(DurableConnection(store_path(directory))) as database, database:
            for (data,) in database.execute("SELECT data FROM memory").fetchall():
                state = decode_state(data)
                state.note_output(None, 0)
                state.lineage = secrets.token_hex(8)
                database.execute("UPDATE memory SET data = ?", (encode_state(state),))


def _check_empty(directory: Path, *ignored: str) -> None:
    found = sorted(set(os.listdir(directory)) - {"lost+found", *ignored})
    if found == [STAGING]:
        raise BackupError(
            f"another restore into {directory} is running, or was interrupted: then delete {STAGING} there"
        )
    if found:
        raise BackupError(f"{directory} is not empty (it has {found[0]}), and a restore never overwrites anything")


def _extract(archive: ArchiveReader, staging: Path, directory: Path) -> None:
    needed, free = archive.index.bytes, shutil.disk_usage(staging).free
    if needed > free:
        raise BackupError(f"the backup needs {needed:,} bytes, and {directory} has {free:,} free")
    edited = {}
    if CONFIG_FILE in archive.index.files:
        config_text = b"".join(archive.chunks(CONFIG_FILE))
        edited[CONFIG_FILE] = without_removed_settings(with_data_directory(config_text))
        if (policy := policy_file(config_text)) is not None and policy in archive.index.files:
            edited[policy] = without_removed_settings(b"".join(archive.chunks(policy)))
    folders = set()
    for name in archive.index.files:
        for parent in reversed(Path(name).parents):
            (staging / parent).mkdir(mode=0o700, exist_ok=True)
            folders.add(staging / parent)
        with open(staging / name, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as copy:
            copy.writelines([edited[name]] if name in edited else archive.chunks(name))
            copy.flush()
            sync_file(copy.fileno())
    for folder in folders:
        sync_folder(folder)
