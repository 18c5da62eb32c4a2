"""Records how far an exit point's local log has been written, to detect files that are missing, cut short or outdated.

    _kittiwake/written-SLOT-TERM-...        empty; the name has the fields of `Extent`

A rename updates the record atomically, and needs no space. The record may lag behind the files but is never ahead of
them, so a torn write raises no alarm. Backups omit it, and a log without one is taken as it is.
"""

import re
import zlib
from typing import NamedTuple

from cluster.output.disk import Disk, LocalDisk, ReadableDisk
from cluster.output.folders import boot_id
from cluster.output.manifest import FOLDER


class Extent(NamedTuple):
    term: int = 0  # the writer's generation; see `manifest.py`
    number: int = 0
    """The number of the write-ahead file in use."""
    sealed: int = 0
    """The offset after the last row in a segment."""
    synced: int = 0  # the offset after the last row that was flushed to disk
    appended: int = 0  # the offset after the last row in a write-ahead file
    lost_us: int = 0
    """A copy of `Manifest.lost_us`, which cannot be recovered from the segments if the manifest is rebuilt."""
    boot: int = 0  # `this_boot()` of the writer

    @property
    def next(self) -> int:
        """The offset below which no row may be missing. A power failure excuses the rows that were not synced."""
        return self.appended if self.boot == this_boot() else self.synced


def this_boot() -> int:
    return zlib.crc32(boot_id().encode())


def is_local(disk: ReadableDisk | None, local: ReadableDisk | None) -> bool:
    """Return whether the segments and the write-ahead files share a local folder. Only such a log has a record."""
    return disk is local and isinstance(disk, LocalDisk)


def _records(disk: ReadableDisk, slot: int) -> dict[str, Extent]:
    names = [name for name in disk.names(FOLDER) if re.fullmatch(rf"written-{slot}(-\d+){{7}}", name)]
    return {f"{FOLDER}/{name}": Extent(*map(int, name.split("-")[2:])) for name in names}


def read_extent(disk: ReadableDisk, local: ReadableDisk | None, slot: int) -> Extent:
    """Return a slot's record, or an empty one. Call this before reading the files, which a writer may be extending."""
    return max(_records(disk, slot).values(), default=Extent()) if is_local(disk, local) else Extent()


def write_extent(disk: Disk, slot: int, extent: Extent) -> None:
    """Replace a slot's record, unless it is that of a later writer. Raises OSError."""
    path, former = f"{FOLDER}/written-{slot}-{'-'.join(map(str, extent))}", _records(disk, slot)
    if not former:
        disk.create(path).close()
    for old, recorded in former.items():
        if recorded.term <= extent.term:
            disk.rename(old, path)
