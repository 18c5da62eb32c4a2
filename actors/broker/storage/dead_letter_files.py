"""The dead letters of connection points that have no PostgreSQL store.

Dead letters are JSON lines in `dead-letters-SLOT.jsonl`. They are synced before their write batch, so a crash can
duplicate a line but never lose one. At its size limit the file is merged into `.1`, which the clients share fairly.
"""

import contextlib
import os
from pathlib import Path

from actors.broker.storage.commit_records import CommitRecord, delete_records, read_record, record_content
from actors.broker.storage.damage import read_checked
from actors.broker.storage.dead_letter_limit import Excess
from cluster.helpers.files import Stamp, replace_file, stamp_of, sync_file, sync_folder
from cluster.wire.dead_letters import head_of


def dead_letters_path(directory: Path, slot: int) -> Path:
    return directory / f"dead-letters-{slot}.jsonl"


def read_letters(path: Path) -> list[bytes]:
    """Return the lines of a file and its predecessor, oldest first, without one that is still being written."""
    contents = (read_checked(one, is_owner=False) or b"" for one in (path.with_name(f"{path.name}.1"), path))
    return [line for content in contents for line in content.split(b"\n")[:-1]]


class DeadLetters:
    """An append-only file of dead letters, created on the first write."""

    def __init__(self, path: Path, limit_bytes: int) -> None:
        self._path = path
        self._limit = limit_bytes
        self._stamp: Stamp = None  # the file as this object has left it

    def add(self, lines: list[bytes]) -> None:
        """Durably append the lines, all or none. Raises OSError."""
        data = b"".join([line + b"\n" for line in lines])
        if stamp_of(self._path) != self._stamp or not self._stamp:
            read_checked(self._path)  # new letters must not join a damaged file
        with contextlib.suppress(FileNotFoundError):
            size = self._path.stat().st_size
            if size and size + len(data) > self._limit:
                self._rotate()
        file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        size = os.fstat(file).st_size
        try:
            if not size:
                sync_folder(self._path.parent)  # the file is new, and its predecessor may have been renamed
            rest = data
            while rest:
                rest = rest[os.write(file, rest) :]
            sync_file(file)
        except OSError:
            os.ftruncate(file, size)
            raise
        finally:
            os.close(file)
        if (record := read_record(self._path) or CommitRecord(0, 0)).position == size:
            record_content(self._path, data, record)
            self._stamp = stamp_of(self._path)

    def _rotate(self) -> None:
        older, newer = self._path.with_name(f"{self._path.name}.1"), self._path.read_bytes()
        lines = [line for content in (read_checked(older) or b"", newer) for line in content.split(b"\n")[:-1]]
        excess = Excess([(head_of(line), len(line) + 1) for line in lines], max(self._limit, len(newer)))
        kept = b"".join([line + b"\n" for index, line in enumerate(lines) if index not in excess.indexes])
        delete_records(self._path, older)
        if kept == newer:  # renaming needs no free space
            self._path.replace(older)
        else:
            replace_file(older, kept)
            self._path.unlink()
        excess.log_deletion()
        read_checked(older)  # writes its commit record
