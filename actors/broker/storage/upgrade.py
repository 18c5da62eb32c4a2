"""Keeps a copy of the state before a start raises its format, so that the previous release can run again.

A data directory has at most one copy, in the folder COPY, which gets that name only once it is complete and synced.
The database that a start opens first decides whether a copy is due. Once that file has the current format, a start that
continues an interrupted migration leaves the copy alone. The files are copied byte for byte, because opening them would
change a damaged one.

`postgres_upgrade.py` does the same for a store, and `actors/tools/backup/rollback.py` puts either copy back.
"""

import contextlib
import logging
import shutil
import time
from pathlib import Path
from typing import Final

import msgspec

from actors.broker.storage import session_store, store
from actors.broker.storage.commit_records import FOLDER, record_path
from actors.broker.storage.database import StoreError, stored_format
from actors.broker.storage.shared_store import SharedStore
from cluster.config import Config
from cluster.errors import newer_format
from cluster.helpers.files import exists, replace_file, sync_file, sync_folder
from cluster.helpers.quantities import size_text
from cluster.helpers.timestamps import iso_text

COPY, DRAFT, RETURNING = "before-upgrade", ".before-upgrade", "rolling-back"
"""The copy's folder: when it is complete, while it is written or deleted, and while it is put back."""
RECORD: Final = "copy.json"
WAIVER: Final = "upgrade-without-copy"
"""The operator creates this file to allow one upgrade without a copy. The previous release would refuse a new key."""
OUTBOXES: Final = ("outbox.db", "inbox.db")
RELEASES: Final = dict(
    enumerate(
        ("0.4", "0.5 or 0.6", "0.7", "0.8", "0.9 or 0.10", "0.11", "0.12 or 0.13", "0.14", "0.15", "0.16", "0.17"), 4
    )
) | {15: "0.18 or 0.19", 16: "0.20 to 0.25", 17: "0.26"}
"""The releases that wrote each earlier format of the coordinator's database."""

log = logging.getLogger("kittiwake")


class CopyRecord(msgspec.Struct, frozen=True):
    format: int
    """The format of the first of `names`, or that of the store."""
    release: str
    """The release that wrote the data, for messages."""
    names: list[str]
    """The copied files or tables."""
    time: str = msgspec.field(default_factory=lambda: iso_text(time.time_ns() // 1000, "seconds"))


def release_of(coordinator_format: int) -> str:
    return f"Kittiwake {RELEASES[coordinator_format]}" if coordinator_format in RELEASES else "the previous release"


def state_files(directory: Path) -> list[Path]:
    """Return the files that a start migrates, whether or not they exist, in the order in which it opens them."""
    others = (directory / name for name in (*OUTBOXES, store.AUTOSCALER_FILE))
    return [store.store_path(directory), *session_store.session_files(directory), *others]


def _due_copy(directory: Path, outbox_format: int | None = None) -> CopyRecord | None:
    """Describe the copy that a start must make, if any. Raises StoreError if the start is impossible, or OSError."""
    if exists(directory / RETURNING):
        raise StoreError(f"{directory}: a rollback was interrupted; `kittiwake store rollback` completes it")
    paths = state_files(directory) if outbox_format is None else [directory / name for name in OUTBOXES]
    paths = [path for path in paths if exists(path)]
    first = next(filter(stored_format, paths), None)  # a damaged file may have no format
    if first is None or (first.name in OUTBOXES and outbox_format is None):
        return None
    stored, is_coordinator = stored_format(first), first == store.store_path(directory)
    current = outbox_format or (store.FORMAT if is_coordinator else session_store.FORMAT)
    names = [path.name for path in dict.fromkeys((first, *paths))]
    return CopyRecord(stored, release_of(stored if is_coordinator else 0), names) if stored < current else None


def _files_to_copy(directory: Path, record: CopyRecord) -> list[Path]:
    """Return the files with their logs and commit records. Raises OSError if the disk has no space for their copy."""
    paths = [directory / name for name in record.names]
    files = [one for path in paths for one in (path, Path(f"{path}-wal"), record_path(path)) if exists(one)]
    needed = sum(one.stat().st_size for one in files) * 5 // 4  # the broker also needs space after the copy
    if needed > (free := shutil.disk_usage(directory).free):
        raise OSError(f"it needs {size_text(needed)}, and {size_text(free)} are free")
    return files


def _no_copy(directory: Path, error: OSError) -> StoreError:
    return StoreError(
        f"{directory}: cannot copy the data before raising their format: {error}. The previous release can still run. "
        f"Correct that, or create the file {directory / WAIVER} to upgrade without a way back"
    )


def keep_copy(directory: Path, outbox_format: int | None = None) -> None:
    """Copy the state if opening it will raise its format. No database may be open yet. Raises StoreError or OSError.

    Args:
        outbox_format: The current format of an outbox, if only the outboxes will be opened, as by a link.
    """
    if (record := _due_copy(directory, outbox_format)) is None:
        return
    if exists(directory / WAIVER):
        delete_copy(directory / COPY)  # it would pass for the copy of this upgrade
        (directory / WAIVER).unlink()
        log.warning("raising the format of %s without a copy, as the file %s asked", directory, WAIVER)
        return
    draft = directory / f"{DRAFT}.new"
    try:
        shutil.rmtree(draft, ignore_errors=True)
        files = _files_to_copy(directory, record)
        draft.mkdir(mode=0o700)
        (draft / FOLDER).mkdir(mode=0o700)
        for path in files:
            with open(shutil.copy(path, draft / path.relative_to(directory)), "rb") as copy:
                sync_file(copy.fileno())
        sync_folder(draft / FOLDER)
        replace_file(draft / RECORD, msgspec.json.encode(record))
        delete_copy(directory / COPY)
        draft.rename(directory / COPY)
        sync_folder(directory)
    except OSError as error:
        shutil.rmtree(draft, ignore_errors=True)
        raise _no_copy(directory, error) from error
    log.info("raising the format of the data; %s has a copy for %s", directory / COPY, record.release)


def delete_copy(folder: Path) -> None:
    """Delete a copy, if it exists, so that a crash leaves no part of it under its name. Raises OSError."""
    shutil.rmtree(folder.with_name(DRAFT), ignore_errors=True)
    if exists(folder):
        doomed = folder.rename(folder.with_name(DRAFT))
        sync_folder(folder.parent)
        shutil.rmtree(doomed)


def format_report(config: Config) -> list[str]:
    """Return lines that say whether a start raises the format, or none if there are no data yet. Changes nothing.

    Raises:
        StoreError: This release cannot start on the data, or the store is unreachable.
    """
    outcome = "it first keeps a copy for `kittiwake store rollback`"
    if config.store.url is None:
        directory = config.directory
        place, stored, current = str(directory), stored_format(store.store_path(directory)), store.FORMAT
        try:
            record = _due_copy(directory)
            if exists(directory / WAIVER):
                outcome = f"it keeps NO copy, because of the file {WAIVER}"
            elif record is not None:
                _files_to_copy(directory, record)
        except OSError as error:
            raise _no_copy(directory, error) from error
    else:
        with contextlib.closing(SharedStore(config)) as shared:
            from actors.broker.storage.postgres import FORMAT

            place, stored, current = shared.postgres.name, shared.postgres.stored_format(), FORMAT
    if stored > current:
        raise StoreError(f"{place}: {newer_format(stored, current)}")
    if stored in (0, current):
        return [f"{place}: a start leaves the format unchanged"] if stored else []
    release = release_of(stored + store.FORMAT - current)  # the two numbers are always raised together
    lines = [f"{place}: a start raises the format from {stored} to {current}, which {release} cannot open; {outcome}"]
    if config.pipeline is not None:
        lines.append("the pipeline's tables are not copied, and may get a new format too; copy them to have a way back")
    return lines
