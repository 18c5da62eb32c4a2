"""Keeps the bytes of incomplete uploads in a temporary file (`cluster/connection_point/endpoints/uploads.py`).

All uploads share one file, in blocks, so they need no descriptors of their own. The file has no name and is never
synced: nothing in it has been acknowledged. It exists only while it holds an upload.
"""

import logging
import os
import shutil
import tempfile
from dataclasses import dataclass, field
from typing import IO

BLOCK_BYTES = 64 << 10
FILE_BYTES = 1 << 30
"""Maximum size of the file. It also takes at most half of the space that is free when it is created."""
DISK_FOLDER = "/var/tmp"
"""The folder unless TMPDIR is set. `/tmp` is often in memory."""

log = logging.getLogger("kittiwake.uploads")


@dataclass(slots=True)
class _Extent:
    blocks: list[int] = field(default_factory=list)  # their offsets in the file
    size: int = 0


class SpoolFile:
    """The spool of one connection point."""

    def __init__(self) -> None:
        self._folder = os.environ.get("TMPDIR") or DISK_FOLDER
        self._file: IO[bytes] | None = None
        self._extents: dict[int, _Extent] = {}
        self._free: list[int] = []  # the offsets of the unused blocks, the next one last
        self._has_logged = False

    def add(self, number: int) -> bool:
        if self._file is None:
            try:
                size = min(FILE_BYTES, shutil.disk_usage(self._folder).free // 2)
                self._file = tempfile.TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115
            except OSError as error:
                self._log(error)
                return False
            self._free = list(reversed(range(0, size, BLOCK_BYTES)))
        self._extents[number] = _Extent()
        if self._free:
            return True
        self.discard(number)
        return False

    def append(self, number: int, data: bytes) -> int:
        assert self._file is not None, "the file exists while it has an upload"
        extent, rest = self._extents[number], memoryview(data)
        try:
            while rest:
                if extent.size == BLOCK_BYTES * len(extent.blocks):
                    if not self._free:
                        break
                    extent.blocks.append(self._free.pop())
                at = extent.size % BLOCK_BYTES
                written = os.pwrite(self._file.fileno(), rest[: BLOCK_BYTES - at], extent.blocks[-1] + at)
                extent.size += written
                rest = rest[written:]
        except OSError as error:
            self._log(error)
        return len(data) - len(rest)

    def read(self, number: int) -> bytes | None:
        assert self._file is not None, "the file exists while it has an upload"
        extent, descriptor = self._extents[number], self._file.fileno()
        sizes = (min(BLOCK_BYTES, extent.size - BLOCK_BYTES * index) for index in range(len(extent.blocks)))
        try:
            data = b"".join([os.pread(descriptor, size, at) for size, at in zip(sizes, extent.blocks, strict=True)])
        except OSError as error:
            self._log(error)
            return None
        return data if len(data) == extent.size else None

    def discard(self, number: int) -> None:
        self._free += reversed(self._extents.pop(number).blocks)
        if not self._extents:
            self.close()

    def close(self) -> None:
        file, self._file, self._free = self._file, None, []
        if file is not None:
            file.close()

    def _log(self, error: OSError) -> None:
        if not self._has_logged:
            self._has_logged = True
            log.warning(
                "cannot keep incomplete uploads in %s: %s; they wait unread instead. TMPDIR chooses the folder",
                self._folder,
                error.strerror,
            )
