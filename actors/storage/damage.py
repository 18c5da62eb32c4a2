"""Moves damaged databases aside, so that an unattended gateway or link starts without them.

Only a file whose content is invalid is moved. One that is locked, unreadable or of a newer format still stops the
start, because its data are intact.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import sqlite3
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from actors.storage.database import DamagedFile, StoreError
from actors.storage.session_store import SessionFiles, sessions_path, slots_in
from actors.storage.store import CoordinatorStore, store_path
from cluster.coordinator.stored_state import encode_state
from cluster.health import OUTBOX_RECENT_S
from cluster.helpers.files import sync_folder
from cluster.output import manifest
from cluster.output.continuity import REMEDY, check_manifests
from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError

_MARK = ".damaged-"
_JOURNALS = ("-wal", "-journal")

T = TypeVar("T")
log = logging.getLogger("kittiwake")


def _is_damage(error: BaseException | None) -> bool:
    if isinstance(error, sqlite3.Error):
        return getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
    return error is not None and (isinstance(error, DamagedFile | msgspec.DecodeError) or _is_damage(error.__cause__))


def open_or_replace(path: Path, open_file: Callable[[], T], lost: str) -> tuple[T, str]:
    """Call `open_file`. If the database is damaged, move it aside, log that, and call `open_file` again.

    Args:
        lost: What the file held, for the message.

    Returns:
        The result of `open_file`, and the message, or "" if the file was intact.
    """
    try:
        return open_file(), ""
    except Exception as error:
        if not _is_damage(error):
            raise
        reason = str(error).removeprefix(f"{path}: ").partition("\n")[0]
    number = 1
    while (aside := path.with_name(f"{path.name}{_MARK}{number}")).exists():  # a gateway's clock may repeat its times
        number += 1
    try:
        for suffix in (*_JOURNALS, ""):  # the journals first, or a crash would leave them to the new database
            with contextlib.suppress(FileNotFoundError):
                Path(f"{path}{suffix}").rename(f"{aside}{suffix}")
        aside.touch()
        sync_folder(path.parent)
    except OSError as error:
        raise StoreError(f"{path} is damaged ({reason}), and cannot be moved aside: {error}") from error
    message = f"{path.name} was damaged ({reason}), and is now {aside}; {lost} are lost"
    log.error("%s", message)
    return open_file(), message


def replace_damaged_state(directory: Path, output: Path | None = None) -> None:
    """Move a stopped broker's damaged databases aside. The caller must own the directory. Raises StoreError.

    Args:
        output: The folder of the matched output. If it is in `directory`, a damaged, missing or outdated manifest
            moves all of it aside, because no writer continues such a log.
    """

    def read_manifests(disk: LocalDisk) -> None:
        try:
            check_manifests(disk, disk)
        except OutputError as error:
            if error.expected == manifest.FORMAT:  # a newer version has written it
                raise
            raise DamagedFile(str(error).removesuffix(f"; {REMEDY}")) from error

    def read_coordinator() -> None:
        with contextlib.closing(CoordinatorStore(store_path(directory))) as store:
            store.read()

    def read_sessions(slot: int) -> None:
        with contextlib.closing(SessionFiles(directory, slot, 0)) as files:
            files.read()

    open_or_replace(store_path(directory), read_coordinator, "the broker's id and the conditions defined at run time")
    for slot in slots_in(directory):
        lost = "its durable sessions, rule state and retained publications"
        if open_or_replace(sessions_path(directory, slot), partial(read_sessions, slot), lost)[1]:
            with contextlib.closing(CoordinatorStore(store_path(directory))) as store:
                if (state := store.read()[0]) is not None:
                    state.lineage = secrets.token_hex(8)  # so that uplinks send their retained values again
                    store.write(encode_state(state), None)
    if output is not None and output.parent == directory and output.is_dir():
        open_or_replace(output, partial(read_manifests, LocalDisk(output)), "the rows that replays could read")


def damaged_files(directory: Path) -> list[Path]:
    """Return the databases that were recently moved aside in a data directory, and have not been deleted."""
    found = []
    for path in sorted(directory.glob(f"*{_MARK}*[0-9]")):
        with contextlib.suppress(OSError):
            if abs(time.time() - path.stat().st_mtime) < OUTBOX_RECENT_S:
                found.append(path)
    return found
