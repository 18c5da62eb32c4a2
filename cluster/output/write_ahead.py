"""The format and recovery of write-ahead files, which hold an exit point's output until it is converted to Parquet.

    _kittiwake/slot-00003/wal-TERM-NUMBER       a FileHead, then Rows records
    _kittiwake/slot-00003/names-TERM-NUMBER     Names records: the client id of each client number
    _kittiwake/slot-00003/marks-TERM-NUMBER     Marks records: publisher watermarks of rows that are already sealed
    _kittiwake/slot-00003/marked-wal-...        empty, only in a store: that file's watermarks are saved, too
    _kittiwake/slot-00003/payloads              empty, only with `output.payloads`: sealing keeps the original payloads

A record is `MAGIC length crc body`, with little-endian uint32 fields, a msgpack body, and a CRC-32 of length and body.
Each Rows record stores how much of its file had been synced. An invalid record before that position is corruption. An
invalid record after it is a torn write that was never acknowledged, and the rest of the file is discarded. The rows
below the offset `written`, which `extent.py` provides, count as synced.

Each writer of a slot has a higher term than its predecessor, and its first file states the offset at which it
continues. Rows from earlier terms at or after that offset came from a superseded writer, and are discarded.
"""

import re
import struct
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from cluster.exit_point.marks import WrittenMarks
from cluster.messages.matched import Matched
from cluster.output.disk import ReadableDisk
from cluster.output.errors import OutputError
from cluster.output.extent import read_extent
from cluster.output.manifest import read_newest, slot_folder, slots_in

MAGIC = b"\xabKW\x01"
_HEAD = struct.Struct("<4sII")
_NAME = re.compile(r"(wal|names|marks)-(\d{10})-(\d{10})")
_MARKED = "marked-"
PAYLOADS_FILE = "payloads"
_NO_RECORD = -1  # lower than every offset

MARKS_REMEMBERED = 1_000_000
"""Maximum number of recent publishers whose last sequence number an exit point's log keeps (200 bytes each)."""


class FileHead(msgspec.Struct, frozen=True, array_like=True, tag="begin"):
    """The header of a write-ahead file, with the offset of its first row."""

    slot: int
    offset: int


class Rows(msgspec.Struct, frozen=True, array_like=True, tag="rows"):
    """A write-ahead record with the rows from `offset` on."""

    offset: int
    released_us: int
    synced: int
    """Number of bytes of the file that had been synced when this record was written."""
    matched: Matched


class Names(msgspec.Struct, frozen=True, array_like=True, tag="names"):
    """A record that maps client numbers to client ids, and lists the clients that have ended."""

    names: list[tuple[int, str]]
    ended: list[int]


class Marks(msgspec.Struct, frozen=True, array_like=True, tag="marks"):
    """A record of each publisher's last written sequence number (watermark), to drop duplicates after a crash."""

    marks: list[tuple[str, int, int]]
    """(publisher, instance, last written sequence number). A sequence number of 0 deletes the watermark."""
    unmatched: list[tuple[str, int, list[tuple[int, int]]]] = []
    """For each publisher, the ranges of sequence numbers that matched no subscription.

    If these publications are resent, they are not dropped as duplicates.
    """


Record = FileHead | Rows | Names | Marks

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Record)


def encode_record(record: Record) -> bytes:
    body = _encoder.encode(record)
    size = len(body)
    return _HEAD.pack(MAGIC, size, zlib.crc32(body, size)) + body


class Place(NamedTuple):
    """A valid record and its byte range in the file."""

    begin: int
    end: int
    record: Record


@dataclass(slots=True)
class Scan:
    whole: list[Place] = field(default_factory=list)
    """The valid records, in order."""
    damaged: list[tuple[int, int]] = field(default_factory=list)
    """Byte ranges that were synced but are now corrupt."""
    torn: int | None = None
    """The byte position of an incomplete write at the file's end, which is discarded, or None."""


def scan(data: bytes, *, each_synced: bool = False, written: int = 0) -> Scan:
    """Extract the valid records from arbitrary bytes. `each_synced` means the writer synced after every record."""
    result = Scan()
    gaps: list[tuple[int, int]] = []
    position = 0
    while position < len(data):
        place = _record_at(data, position)
        if place is None:
            after = data.find(MAGIC, position + 1)  # skip to the next valid record
            while after >= 0 and (place := _record_at(data, after)) is None:
                after = data.find(MAGIC, after + 1)
            gaps.append((position, after if after >= 0 else len(data)))
            if place is None:
                break
        result.whole.append(place)
        position = place.end
    # Find the byte position up to which the file is known to have been synced.
    rows = ((one.end, one.record) for one in result.whole if isinstance(one.record, Rows))
    synced = max((end if record.offset < written else record.synced for end, record in rows), default=0)
    if each_synced and result.whole:
        synced = result.whole[-1].begin
    for begin, end in gaps:
        if begin < synced:
            result.damaged.append((begin, end))
        else:
            result.torn = begin
            result.whole = [one for one in result.whole if one.begin < begin]
            break
    return result


def _record_at(data: bytes, position: int) -> Place | None:
    if len(data) - position < _HEAD.size:
        return None
    magic, size, checksum = _HEAD.unpack_from(data, position)
    begin = position + _HEAD.size
    if magic != MAGIC or size > len(data) - begin:
        return None
    body = memoryview(data)[begin : begin + size]
    if zlib.crc32(body, size) != checksum:
        return None
    try:
        record = _decoder.decode(body)
    except msgspec.DecodeError:
        return None
    return Place(position, begin + size, record)


def file_name(kind: str, term: int, number: int) -> str:
    return f"{kind}-{term:010d}-{number:010d}"


class FileName(NamedTuple):
    kind: str  # "wal", "names" or "marks"
    term: int
    number: int


def file_named(name: str) -> FileName | None:
    found = _NAME.fullmatch(name)
    return None if found is None else FileName(found[1], int(found[2]), int(found[3]))


@dataclass(slots=True)
class WalFile:
    """The recovered contents of one write-ahead file."""

    path: str
    first: int = 0
    """The file's first offset, even if those rows are corrupt. _NO_RECORD if the file has no valid record."""
    next: int = 0
    """The offset after the last valid row."""
    rows: list[Rows] = field(default_factory=list)
    discarded: int = 0
    """The number of rows that recovery discarded, because they came from a superseded writer or follow a torn write."""
    damaged: list[tuple[int, int]] = field(default_factory=list)
    torn: int = 0
    """Number of bytes discarded at the end of the file."""


def marker_of(path: str) -> str:
    """Return the path of the empty file which records that a write-ahead file's watermarks are saved."""
    folder, _, name = path.rpartition("/")
    return f"{folder}/{_MARKED}{name}"


def marked_files(folder: str, names: list[str]) -> list[str]:
    """Return the paths of the write-ahead files whose watermarks are saved, given the names in their folder."""
    present = set(names)
    return [f"{folder}/{name}" for name in names if _MARKED + name in present]


def read_wal(
    disk: ReadableDisk, slot: int, sealed: int, *, skip_marked: bool = False, written: int = 0
) -> list[WalFile]:
    """Recover an exit point's write-ahead files in offset order, skipping files that are deleted meanwhile.

    `sealed` is the first offset that is not yet in a segment. `skip_marked` omits the files whose watermarks are saved.
    """
    folder = slot_folder(slot)
    files: list[WalFile] = []
    names = disk.names(folder)
    skipped = set(marked_files(folder, names) if skip_marked else ())
    for name in names:
        parts, path = file_named(name), f"{folder}/{name}"
        if parts is None or parts.kind != "wal" or path in skipped:
            continue
        try:
            files.append(read_wal_file(disk, slot, path, written))
        except FileNotFoundError:
            continue
    # A later file's first offset invalidates the rows of earlier files from that offset on.
    superseded_from: int | None = None
    for file in reversed(files):
        if superseded_from is not None:
            kept = [rows for rows in file.rows if rows.offset < superseded_from]
            file.discarded = sum(rows.matched.rows for rows in file.rows[len(kept) :])
            file.rows = kept
            file.first, file.next = min(file.first, superseded_from), min(file.next, superseded_from)
        if file.first != _NO_RECORD:
            superseded_from = file.first if superseded_from is None else min(superseded_from, file.first)
    _discard_after_tear(files, sealed, written)
    return files


def _discard_after_tear(files: list[WalFile], sealed: int, written: int) -> None:
    """Discard the write-ahead files that follow a torn write.

    Files are synced in order, so the rows in those files were never acknowledged. If a later file was synced, the gap
    is corruption instead, and the later rows are kept.
    """
    previous_end: int | None = None
    for at, file in enumerate(files):
        if file.first == _NO_RECORD:  # a power failure can empty a whole file that was never synced
            previous_end = previous_end or sealed
            continue
        if previous_end is not None and file.first > max(previous_end, sealed):
            was_synced = file.first <= written or any(rows.synced for later in files[at:] for rows in later.rows)
            if not was_synced:
                file.discarded += sum(rows.matched.rows for rows in file.rows)
                file.rows = []
                file.first = file.next = max(previous_end, sealed)
        previous_end = file.next


def read_wal_file(disk: ReadableDisk, slot: int, path: str, written: int = 0) -> WalFile:
    """Read one write-ahead file, without checking whether a later writer has superseded its rows.

    Raises:
        OutputError: The file belongs to another slot or contains records of the wrong kind.
    """
    file = WalFile(path, first=_NO_RECORD)
    data = disk.read(path)
    scanned = scan(data, written=written)
    file.damaged = scanned.damaged
    file.torn = 0 if scanned.torn is None else len(data) - scanned.torn
    for _, _, record in scanned.whole:
        match record:
            case FileHead(of, offset):
                if of != slot:
                    raise OutputError(f"belongs to slot {of}", file=path, expected=slot, found=of)
                file.first = file.next = offset
            case Rows():
                if file.first == _NO_RECORD:
                    file.first = record.offset  # the header is corrupt
                file.rows.append(record)
                file.next = record.offset + record.matched.rows
            case _:
                raise OutputError(f"holds {type(record).__name__}, which belongs in another kind of file", file=path)
    return file


def read_records(disk: ReadableDisk, slot: int, kind: str) -> list[Record]:
    """Read an exit point's saved client ids (`kind` "names") or publishers' last sequence numbers ("marks")."""
    folder = slot_folder(slot)
    for _ in range(5):
        chosen = [name for name in disk.names(folder) if (parts := file_named(name)) and parts.kind == kind]
        try:
            return [
                place.record
                for name in (chosen if kind == "names" else chosen[-1:])  # the newest marks file is complete
                for place in scan(disk.read(f"{folder}/{name}"), each_synced=True).whole
            ]
        except FileNotFoundError:
            continue  # the file was rewritten since the listing
    raise OutputError(f"files of {kind} keep being replaced while they are read", file=folder)


def marks_in(files: Iterable[WalFile], records: Iterable[Record]) -> WrittenMarks:
    """Compute each publisher's last written sequence number from saved watermarks and write-ahead files."""
    marks = WrittenMarks()
    for record in records:
        if isinstance(record, Marks):
            unmatched = {(publisher, instance): ranges for publisher, instance, ranges in record.unmatched}
            for publisher, instance, sequence in record.marks:
                key = publisher, instance
                if sequence:
                    marks.put(key, sequence, unmatched.get(key, ()))
                else:
                    marks.remove(key)
    for file in files:
        for rows in file.rows:
            marks.add(rows.matched)
    return marks


def read_marks(disk: ReadableDisk, segments: ReadableDisk | None = None) -> WrittenMarks:
    """Read each publisher's last written sequence number from the logs of all exit points."""
    marks = WrittenMarks()
    for slot in slots_in(disk):
        # Read the write-ahead files before the marks, because a file's marks are saved before it is deleted.
        written = read_extent(segments or disk, disk, slot).next
        files = read_wal(disk, slot, read_newest(segments or disk, slot).next, skip_marked=True, written=written)
        marks.merge(marks_in(files, read_records(disk, slot, "marks")))
    return marks
