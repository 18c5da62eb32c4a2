"""Detects a manifest that is missing or older than its segments, before a writer takes them for orphans.

A manifest lists a slot's Parquet files (segments), and each new writer of the slot has a higher *term*. An unlisted
segment is redundant only while another file has its rows. It shows that the manifest has lost commits if

* its term is higher than the manifest's, because a writer creates its manifest first;
* the manifest's writer wrote it past the manifest's end, and no write-ahead file has its rows; or
* it starts where a listed segment starts that is missing, as the result of a compaction does.

A local log also records how far it was written (`extent.py`). A manifest behind that record is outdated too.

No writer takes over such a log, because a new term would hide this evidence, and reuse offsets and file names. A
starting broker first rebuilds the manifest of a local log.
"""

import re
from contextlib import suppress
from typing import NamedTuple

from cluster.output.disk import Disk, LocalDisk, ReadableDisk
from cluster.output.errors import OutputError
from cluster.output.extent import Extent, read_extent
from cluster.output.manifest import FORMAT, read_newest, slot_folder, slots_in

REMEDY = "put the latest manifest back or choose a new output.path; in a local folder, starting the broker rebuilds it"


class SegmentName(NamedTuple):
    slot: int
    first: int  # the offset of its first row
    term: int
    number: int  # counts the segments of that term


def segment_named(name: str) -> SegmentName | None:
    """Parse the name of a finished segment file, or return None for any other file."""
    found = re.fullmatch(r"(\d{5,})-(\d{16})-(\d+)\.(\d+)\.parquet", name)
    return SegmentName(*map(int, found.groups())) if found else None


def segment_files(disk: ReadableDisk, since: str = "") -> dict[str, SegmentName]:
    """Return the segment files of the days from `since` on, by path."""
    days = [day for day in disk.names("") if day.startswith("date=") and day >= f"date={since}"]
    return {f"{day}/{name}": one for day in days for name in disk.names(day) if (one := segment_named(name))}


def all_slots(disk: ReadableDisk) -> list[int]:
    """Return the log's slots, including those of which only segments remain."""
    return sorted({*slots_in(disk), *(one.slot for one in segment_files(disk).values())})


def check_manifests(disk: Disk, local: ReadableDisk | None) -> None:
    for slot in all_slots(disk):
        check_manifest(disk, local, slot)


def check_manifest(disk: Disk, local: ReadableDisk | None, slot: int) -> None:
    """Raise OutputError if a manifest is corrupt or has lost commits. `local` has the write-ahead files, if known."""
    try:
        days = [segment.date for segment in read_newest(disk, slot).segments.values()]
    except OutputError as error:
        if error.expected == FORMAT:  # a newer version has written it
            raise
        raise OutputError(f"{error.reason}; {REMEDY}", file=error.file) from error
    files = segment_files(disk, "" if isinstance(disk, LocalDisk) else max(days, default=""))  # a day costs a request
    extent = read_extent(disk, local, slot)
    manifest = read_newest(disk, slot)  # after the listing, because a writer may be running
    state = "outdated" if manifest.lines else "missing"
    folder = f"{disk}/{slot_folder(slot)}"
    starts = {segment.first: path for path, segment in manifest.segments.items()}
    first_by_day: dict[str, int] = {}
    for path, segment in sorted(files.items()):
        if segment.slot != slot or path in manifest.segments:
            continue
        if segment.term == manifest.term and segment.first >= manifest.next and local is not None:
            from cluster.output.write_ahead import read_wal  # slow to import

            # The segment is past the manifest's end. After an interrupted seal, a write-ahead file still has its rows.
            wal_files = read_wal(local, slot, manifest.next)
            # A power failure can cut that file short, but such a seal leaves only one segment per day.
            is_first_of_day = first_by_day.setdefault(path.partition("/")[0], segment.first) >= segment.first
            has_wal = any(
                one.first <= segment.first and (is_first_of_day or segment.first < one.next) for one in wal_files
            )
            is_lost_commit = not has_wal or _exceeds_extent(disk, path, segment, extent)
        else:
            replaced = starts.get(segment.first)  # the listed segment that a compaction would have merged into this one
            is_lost_commit = segment.term > manifest.term or (replaced is not None and disk.size(replaced) < 0)
        if is_lost_commit and read_newest(disk, slot) == manifest:  # otherwise a writer has committed meanwhile
            reason = f"the manifest is {state}, and segments such as {path} may have the only copy of their rows"
            raise OutputError(f"{reason}; {REMEDY}", file=folder)
    if extent.term > manifest.term or extent.sealed > manifest.next:
        raise OutputError(f"the manifest is {state}; {REMEDY}", file=folder)


def _exceeds_extent(disk: Disk, path: str, segment: SegmentName, extent: Extent) -> bool:
    """Return whether a segment has rows beyond those that its writer has recorded as appended."""
    if segment.term == extent.term:
        from pyarrow import BufferReader, parquet

        with suppress(OSError, ValueError):  # a segment that is gone or unreadable has no rows to save
            rows: int = parquet.read_metadata(BufferReader(disk.read(path))).num_rows
            return segment.first + rows > extent.appended
    return False
