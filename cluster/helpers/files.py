"""Replaces local files atomically, and makes changes to files and folders survive a power loss."""

import errno
import glob
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

DRAFT_S = 3600
"""The age after which a temporary file must be the leftover of a killed process."""

Stamp = tuple[int, int, int] | None
"""A file's modification time in ns, size and inode, or None if it is missing."""


def exists(path: Path) -> bool:
    """Return whether a file or folder is there. Raises OSError if that cannot be known.

    `Path.exists` returns False for every error. A broker would then take a users file in a folder that it may not
    enter for absent, and admit everybody.
    """
    try:
        path.stat()
    except ValueError:  # no file has such a name
        return False
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return False
    return True


def identity_of(path: Path) -> tuple[int, int] | None:
    """Return the device and inode of a file or folder, or None if it cannot be found."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


def stamp_of(path: Path) -> Stamp:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


def replace_file(
    path: Path, data: bytes, *, mode: int = 0o600, durable: bool = True, keeps_owner: bool = False
) -> None:
    """Create or replace a file, so that a reader sees either all of the old content or all of the new. Raises OSError.

    Args:
        mode: The permissions of the new file, before the umask is applied.
        durable: Whether the new content survives a power loss. Otherwise, a power loss may leave an empty file.
        keeps_owner: Whether the file gets the owner of the old file, or else of its folder, as root's commands need.
    """
    draft = path.with_name(f".{path.name}.{os.urandom(4).hex()}.new")  # unique, as not every writer holds a lock
    try:
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            if keeps_owner and (owner := (path if exists(path) else path.parent).stat()).st_uid != os.geteuid():
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
            file.write(data)
            if durable:
                file.flush()
                sync_file(file.fileno())
        draft.replace(path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
    if durable:
        _delete_old_drafts(path)
        sync_folder(path.parent)


def _delete_old_drafts(path: Path) -> None:
    """Delete what killed writers of this file have left, which may hold secrets that were since revoked."""
    for draft in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 8}.new"):
        with suppress(OSError):  # another writer may have deleted or renamed it
            if time.time() - draft.stat().st_mtime > DRAFT_S:
                draft.unlink()


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Flush a file to stable storage, with `data_only` without its times. Raises OSError."""
    (getattr(os, "fdatasync", os.fsync) if data_only else os.fsync)(descriptor)  # noqa: TID251
    if sys.platform == "darwin":  # its fsync leaves the data in the drive's cache
        import fcntl

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY):  # not every file system has it
                raise


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to stable storage. Syncing a file does not cover its creation or its renaming."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some network file systems cannot sync a folder
            raise
    finally:
        os.close(descriptor)
