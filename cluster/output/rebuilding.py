"""Replaces a local log's damaged, missing or outdated manifest with one that lists the segments on disk.

If two segments overlap, the later one comes from a compaction or a repeated seal, and wins unless it is corrupt.
Superseded and unreadable segments are renamed, and never deleted. Checksums come from the readable lines of the old
manifest, and otherwise from the files as they are.
"""

import time
import zlib
from contextlib import suppress

from cluster.output.continuity import check_manifest, segment_files
from cluster.output.disk import LocalDisk, write_whole
from cluster.output.errors import OutputError
from cluster.output.extent import read_extent
from cluster.output.manifest import (
    DAMAGED,
    FORMAT,
    STORE_MARKER,
    Manifest,
    Segment,
    encode_line,
    manifest_name,
    newest,
    read_on,
    slot_folder,
)


def repair_manifest(disk: LocalDisk, slot: int) -> None:
    """Rebuild a manifest that fails `check_manifest`, unless a store or a newer version has written it."""
    with disk.locked(f"{slot_folder(slot)}/lock"):
        try:
            check_manifest(disk, disk, slot)
        except OutputError as error:
            if error.expected == FORMAT or disk.size(STORE_MARKER) >= 0:
                raise
            _rebuild(disk, slot)


def _rebuild(disk: LocalDisk, slot: int) -> None:
    """Write a new manifest, and keep a copy of the old one."""
    import pyarrow as pa  # late, because the launcher needs it for nothing else

    from cluster.output.segments import describe_segment

    folder = slot_folder(slot)
    extent = read_extent(disk, disk, slot)
    old = Manifest(inherited=None)
    name = newest(disk.names(folder))
    data = b"" if name is None else disk.read(f"{folder}/{name}")
    with suppress(OutputError):
        read_on(old, data, "")  # applies the lines before the first damaged one
    files = {path: one for path, one in segment_files(disk).items() if one.slot == slot}
    old_term = int(name.split("-")[1]) if name else 0  # the name is manifest-TERM-ROLL
    term = max(extent.term, old_term, *(one.term for one in files.values()))
    write_whole(disk, folder, DAMAGED + (name or manifest_name(term, 0)), data)
    listed: list[Segment] = []
    checksums = {path: old.segments[path].checksum for path in files.keys() & old.segments}
    bad = {path for path, checksum in checksums.items() if zlib.crc32(disk.read(path)) != checksum}
    # Of overlapping segments the first one wins, so intact ones come first, and among those the newest.
    for path in sorted(files, key=lambda path: (path not in bad, files[path].term, files[path].number), reverse=True):
        content = b"" if path in old.segments else disk.read(path)
        try:
            new = old.segments.get(path) or describe_segment(path, content)
            if not any(one.date == new.date and one.first <= new.last and new.first <= one.last for one in listed):
                listed.append(new)
                continue
        except (pa.ArrowException, OSError) as error:
            if isinstance(error, MemoryError):  # like a failed read, it is no proof of damage
                raise
        disk.rename(path, path.replace("/", f"/_{DAMAGED}"))  # it is superseded or unreadable
    now_us = time.time_ns() // 1000
    end = max(extent.sealed, old.next, *(one.last + 1 for one in listed))
    first = min((one.first for one in listed), default=end)  # all earlier offsets count as expired
    # Readers are warned of a loss, unless the extent confirms the log's end and no offset before it is missing.
    is_complete = (extent.term, extent.sealed) == (term, end) and sum(one.rows for one in listed) == end - first
    manifest = Manifest(slot, term + 1, old.claim, first, end, expired=first, inherited=old.inherited, lost=old.lost)
    manifest.segments = {one.path: one for one in listed}
    manifest.expired_us = min((one.time_first_us for one in listed), default=now_us) if first else 0
    manifest.lost_us = extent.lost_us if is_complete else now_us
    write_whole(disk, folder, manifest_name(manifest.term, 0), encode_line(manifest.checkpoint(), 0)[0])
