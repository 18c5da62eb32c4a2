"""Records in the folder `commits` how far each file of a data directory was written.

A file cannot show that it was deleted, or exchanged for an older copy, and SQLite takes a bad frame for the end of its
log. A record is written only after the file was synced, and is deleted before the file is. After any crash a record is
therefore behind its file or unreadable, but never ahead. It holds no path, inode or time, so a directory can be copied.
"""

import contextlib
import os
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from cluster.helpers.files import exists, sync_folder

FOLDER = "commits"
_FIELDS = struct.Struct("<QQ")


class CommitRecord(NamedTuple):
    identity: int
    """A database's random id, or the CRC-32 of a plain file up to `position`."""
    position: int
    """A database's number of commits, or a plain file's length."""

    def encode(self) -> bytes:
        fields = _FIELDS.pack(*self)
        return fields + zlib.crc32(fields).to_bytes(4)


def record_path(path: Path) -> Path:
    return path.parent / FOLDER / path.name


def recorded_files(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the files that have a record, whether or not they exist."""
    return sorted(directory / one.name for one in (directory / FOLDER).glob(pattern))


def read_record(path: Path) -> CommitRecord | None:
    """Return a file's record, or None if there is none. An unreadable record has position 0, and so claims nothing."""
    try:
        content = record_path(path).read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError:
        content = b""
    record = CommitRecord(*_FIELDS.unpack_from(content.ljust(_FIELDS.size)))
    return record if content.startswith(record.encode()) else CommitRecord(0, 0)


def open_record(path: Path) -> int:
    """Return a descriptor for overwriting a file's record in place, which needs no free space. Raises OSError."""
    record = record_path(path)
    if not exists(record):
        record.parent.mkdir(mode=0o700, exist_ok=True)
        record.touch(0o600)
        for one in (record, record.parent):
            if os.geteuid() == 0:  # root's commands must not lock the broker's user out
                os.chown(one, path.parent.stat().st_uid, -1, follow_symlinks=False)
            sync_folder(one.parent)
    return os.open(record, os.O_WRONLY | os.O_NOFOLLOW)


def record_content(path: Path, content: bytes, after: CommitRecord | None = None) -> None:
    """Record a plain file's synced content, or the bytes that were appended since the record `after`."""
    crc, size = after or (0, 0)
    with contextlib.suppress(OSError), open(open_record(path), "wb") as file:  # a record may be behind
        file.write(CommitRecord(zlib.crc32(content, crc), size + len(content)).encode())


def delete_records(*paths: Path) -> None:
    """Durably delete the records of files that are about to be deleted or replaced on purpose. Raises OSError."""
    for record in map(record_path, paths):
        with contextlib.suppress(FileNotFoundError):
            record.unlink()
            sync_folder(record.parent)
