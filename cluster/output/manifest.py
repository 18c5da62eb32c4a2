r"""The manifest of one exit point's log (slot): the append-only list of its committed Parquet segments.

    _kittiwake/slot-00003/manifest-TERM-ROLL        both ten digits

Each line is one atomic change, written as `crc json\n`. The CRC-32 (eight hex digits) is seeded with the previous
line's, so a changed, missing or reordered line is detected. A last line that lacks its `\n` or contains zero bytes is a
torn write, and is ignored.

The first line is a Checkpoint with the full state. Each new writer increments the term and atomically creates a new
file; it rolls to another when the file grows long. Only the highest-named file counts, so a superseded writer has no
effect.
"""

import re
import zlib
from dataclasses import dataclass, field

import msgspec

from cluster.errors import newer_format
from cluster.output.disk import ReadableDisk
from cluster.output.errors import OutputError

FORMAT = 3
"""The version of the output log's file formats, stored in each manifest's first line. Absent in version 1."""
FOLDER = "_kittiwake"
STORE_MARKER = f"{FOLDER}/store"
"""A file that exists if the log's manifests are copies from a PostgreSQL store. It contains the cluster's name."""
DAMAGED = "damaged-"
"""The prefix of a damaged file that is kept. An empty one stands for a missing file."""
LINES_MAX = 4096
"""Number of lines after which the manifest rolls to a new file, which keeps it within a few megabytes."""
LINES_SLACK = 64
"""A manifest with few segments rolls earlier: once it has this many lines more than twice its segments."""

_NAME = re.compile(r"manifest-(\d{10})-(\d{10})")
_SLOT = re.compile(r"slot-(\d{5,})")


class Segment(msgspec.Struct, frozen=True, kw_only=True):
    """The manifest entry of a Parquet file with one exit point's rows of one day. Offsets ascend, but may have gaps."""

    path: str
    """The Parquet file's path, relative to the log's folder."""
    slot: int
    first: int
    last: int
    """The last row's offset, inclusive."""
    rows: int
    bytes: int
    checksum: int
    """CRC-32 of the file."""
    date: str
    epoch_first: int
    epoch_last: int
    time_first_us: int
    """The earliest `time_accepted` of the rows."""
    time_last_us: int
    memory: int = 0
    """Decoded size of all rows in bytes, or 0 if not measured, as may be the case in format version 1."""
    step: int = 0
    """Largest decoded size of 4,096 consecutive rows in bytes, or 0 if not measured."""


class Lost(msgspec.Struct, frozen=True):
    """An inclusive range of offsets that were lost to a corrupt write-ahead file, which is kept at the path `file`."""

    first: int
    last: int
    file: str


class Claim(msgspec.Struct, frozen=True):
    """Identifies the process that writes an exit point's log.

    `incarnation` rises when the process is replaced. Within a cluster run, an older one never takes over from a newer.
    """

    run: str = ""
    incarnation: int = 0


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True, tag="checkpoint", tag_field="kind"):
    """The first line of a manifest, with the full state of one exit point's log."""

    slot: int
    term: int  # the writer's generation, which rises with each takeover
    claim: Claim
    first: int
    """The oldest offset that retention has not deleted."""
    next: int
    """The offset of the next row to move from the write-ahead files into a Parquet segment."""
    segments: list[Segment]
    lost: list[Lost] = []
    expired: int = 0
    """Total rows deleted by retention."""
    expired_us: int = 0
    """The latest `time_accepted` of the rows deleted by retention, or 0."""
    lost_us: int = 0
    """The latest time at which rows were dropped on a full disk, found corrupt or assumed lost, or 0."""
    inherited: int | None = None
    """The offset below which rows were written by a release before 0.5.0. None if such a release wrote this line."""
    format: int = FORMAT


class Change(msgspec.Struct, frozen=True, kw_only=True, tag="change", tag_field="kind"):
    """A manifest line that atomically adds and removes segments, and updates the offsets `first` and `next`."""

    why: str
    """`seal` (new rows), `compact`, `expire`, `erase`, `count` (records the decoded size of a segment), or `drop`."""
    first: int
    next: int
    added: list[Segment] = []
    removed: list[str] = []
    lost: list[Lost] = []
    lost_us: int = 0


class _Versioned(msgspec.Struct):
    """The format version in a manifest's first line, decoded on its own because the rest may be too new."""

    format: int = 1


Line = Checkpoint | Change

_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Line)


def slot_folder(slot: int) -> str:
    """Return the folder of the manifests, write-ahead files and locks of the exit point numbered `slot`."""
    return f"{FOLDER}/slot-{slot:05d}"


def slot_named(name: str) -> int | None:
    found = _SLOT.fullmatch(name)
    return int(found[1]) if found else None


def slots_in(disk: ReadableDisk) -> list[int]:
    """Return the numbers of the exit points that have a folder on the disk, in ascending order."""
    return sorted(slot for name in disk.names(FOLDER) if (slot := slot_named(name)) is not None)


def manifest_name(term: int, roll: int) -> str:
    return f"manifest-{term:010d}-{roll:010d}"


def manifest_named(name: str) -> tuple[int, int] | None:
    found = _NAME.fullmatch(name)
    return (int(found[1]), int(found[2])) if found else None


def newest(names: list[str]) -> str | None:
    """Return the current manifest's file name among `names`, or None if there is none."""
    return max((name for name in names if _NAME.fullmatch(name)), default=None)


def encode_line(line: Line, chain: int) -> tuple[bytes, int]:
    """Encode a manifest line, and return it with its CRC. `chain` is the previous line's CRC, or 0."""
    body = _encoder.encode(line)
    checksum = zlib.crc32(body, chain)
    return b"%08x %s\n" % (checksum, body), checksum


@dataclass(slots=True)
class Manifest:
    """The state of one exit point's log, built by applying its manifest lines. `Checkpoint` describes most fields."""

    slot: int = 0
    term: int = 0
    claim: Claim = field(default_factory=Claim)
    first: int = 0
    next: int = 0
    expired: int = 0
    expired_us: int = 0
    lost_us: int = 0
    inherited: int | None = 0
    segments: dict[str, Segment] = field(default_factory=dict)
    lost: list[Lost] = field(default_factory=list)
    lines: int = 0
    end: int = 0  # the byte position after the last complete line
    chain: int = 0
    """The CRC of the last line."""

    def checkpoint(self) -> Checkpoint:
        """Return the current state as the first line of a new manifest."""
        return Checkpoint(
            slot=self.slot,
            term=self.term,
            claim=self.claim,
            first=self.first,
            next=self.next,
            segments=sorted(self.segments.values(), key=lambda one: (one.first, one.path)),
            lost=self.lost,
            expired=self.expired,
            expired_us=self.expired_us,
            lost_us=self.lost_us,
            inherited=self.next if self.inherited is None else self.inherited,
        )

    def apply(self, line: Line) -> None:
        """Apply the next manifest line. Raises AssertionError if it is inconsistent with the state."""
        if isinstance(line, Checkpoint):
            assert not self.lines, "a checkpoint that is not the first line"
            self.slot, self.term, self.claim, self.expired = line.slot, line.term, line.claim, line.expired
            self.segments = {one.path: one for one in line.segments}
            self.lost, self.expired_us, self.inherited = list(line.lost), line.expired_us, line.inherited
        else:
            assert self.lines, "a change before a checkpoint"
            assert line.next >= self.next, f"the next offset goes back from {self.next} to {line.next}"
            for path in line.removed:
                gone = self.segments.pop(path)
                if line.why == "expire":
                    self.expired += gone.rows
                    self.expired_us = max(self.expired_us, gone.time_last_us)
            for one in line.added:
                assert one.path not in self.segments, f"{one.path} is added twice"
                self.segments[one.path] = one
            self.lost += line.lost
        self.first, self.next, self.lost_us = line.first, line.next, max(self.lost_us, line.lost_us)
        self.lines += 1


def read_on(manifest: Manifest, data: bytes, file: str) -> int:
    """Apply the lines in `data` to the manifest, and return the size of any incomplete last line.

    Raises:
        OutputError: A line fails its checksum because it is corrupt, or because lines are missing or reordered.
    """
    position = 0
    while (stop := data.find(b"\n", position)) >= 0:
        line = data[position:stop]
        body = line[9:]  # after the CRC's eight digits and a space
        checksum = zlib.crc32(body, manifest.chain)
        stated = line[:8]
        if stated != b"%08x" % checksum or line[8:9] != b" ":
            if b"\0" in line and stop == len(data) - 1:
                break  # after a power failure, the unwritten part of the last line reads as zeros
            raise OutputError(
                f"line {manifest.lines + 1}, at byte {position}, is damaged or out of place: "
                f"its checksum is {checksum:08x}, it says {stated!r}",
                file=file,
                expected=checksum,
                found=stated,
            )
        if not manifest.lines and (found := msgspec.json.decode(body, type=_Versioned).format) > FORMAT:
            raise OutputError(newer_format(found, FORMAT), file=file, expected=FORMAT, found=found)
        manifest.apply(_decoder.decode(body))
        manifest.chain = checksum
        position = stop + 1
        manifest.end = position
    return len(data) - position


def read_manifest(data: bytes, file: str) -> tuple[Manifest, int]:
    """Parse a manifest file. Return its state and the size of a torn last line. Raises OutputError if corrupt."""
    manifest = Manifest()
    torn = read_on(manifest, data, file)
    if not manifest.lines:
        raise OutputError("holds no complete line", file=file)
    return manifest, torn


def read_newest(disk: ReadableDisk, slot: int) -> Manifest:
    """Read an exit point's current manifest, or return an empty one if it has none. Raises OutputError if corrupt."""
    folder = slot_folder(slot)
    for _ in range(5):
        name = newest(disk.names(folder))
        if name is None:
            return Manifest(slot=slot)
        path = f"{folder}/{name}"
        try:
            return read_manifest(disk.read(path), path)[0]
        except FileNotFoundError:
            continue  # replaced by a newer manifest since the listing
    raise OutputError("manifests keep being replaced while they are read", file=folder)
