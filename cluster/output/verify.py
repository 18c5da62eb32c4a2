"""A read-only integrity check of the matched output, for `kittiwake output verify`.

    problem   rows are lost, duplicated, changed or out of order, or a file is unreadable
    note      nothing is lost: rows that wait to be sealed, a torn write, a file that no manifest lists, or
              an erasure that is in progress

Plain Parquet readers count the rows of a segment that no manifest lists. That is a problem if the slot's last writer
has stopped cleanly, because the slot may never get another one.

A log that is being written may show temporary notes.
"""

from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from cluster.helpers.quantities import plural
from cluster.output.continuity import all_slots, check_manifest, segment_named
from cluster.output.disk import Disk, LocalDisk, ReadableDisk
from cluster.output.errors import OffsetsGoneError, OutputError
from cluster.output.extent import read_extent
from cluster.output.manifest import DAMAGED, STORE_MARKER, Segment, read_newest, slot_folder
from cluster.output.number_set import NumberSet
from cluster.output.reader import Log
from cluster.output.redacting import has_publication
from cluster.output.rows import flags, int64s
from cluster.output.segments import by_day
from cluster.output.write_ahead import file_named, read_wal

NO_SLOT = -1


class Finding(NamedTuple):
    problem: bool
    """True if data is lost, duplicated or corrupt, False for a note."""
    slot: int  # NO_SLOT if the finding belongs to no single slot
    file: str
    """The affected file, or empty if the finding concerns an exit point's whole log."""
    what: str

    def __str__(self) -> str:
        place = self.file or f"slot {self.slot}"
        return f"{'problem' if self.problem else 'note'}: {place}: {self.what}"


_problem = partial(Finding, True)
_note = partial(Finding, False)


class Verified(NamedTuple):
    """The numbers of rows and segments that were read successfully, and all findings."""

    rows: int
    segments: int
    findings: list[Finding]

    @property
    def problems(self) -> list[Finding]:
        return [one for one in self.findings if one.problem]


def verify(disk: Disk, local: ReadableDisk | None = None) -> Verified:
    """Check a log's integrity. `local` is the disk with the write-ahead files, by default `disk`."""
    findings: list[Finding] = []
    log = Log(disk)
    rows = segments = 0
    publications = _Publications()
    listed: set[str] = set()
    # With a store, the writers' files are not in a local folder.
    write_ahead = None if isinstance(local or disk, LocalDisk) and disk.size(STORE_MARKER) >= 0 else local or disk
    for slot in all_slots(disk):
        try:
            check_manifest(disk, write_ahead, slot)
            log.refresh_slot(slot)
        except OutputError as error:
            findings.append(_problem(slot, error.file, error.reason))
            continue
        if slot not in log.slots():
            if any(name.startswith("wal-") for name in (local or disk).names(slot_folder(slot))):
                findings.append(_problem(slot, "", "has write-ahead files and no manifest"))
            continue
        if torn := log.torn(slot):
            findings.append(_note(slot, "", f"{torn} bytes at the manifest's end are an incomplete line"))
        offsets = _Duplicates()
        for segment in log.segments(slot):
            listed.add(segment.path)
            checked = _SegmentCheck(segment)
            try:
                for batch in log.stored_batches(segment):
                    table = pa.Table.from_batches([batch])
                    checked.add(table)
                    offsets.add(int64s(table.column("offset")))
                    publications.add(table.filter(flags(has_publication(table))))
            except OffsetsGoneError:
                continue  # deleted by retention during the check
            except OutputError as error:
                findings.append(_problem(slot, error.file or segment.path, error.reason))
                continue
            listed.update(one.path for one in log.segments(slot))
            findings += checked.findings()
            rows += checked.rows
            segments += 1
        findings += _check_offsets(offsets, log, slot)
    findings += publications.findings()
    findings += _check_erasures(log)
    findings += _check_unlisted(disk, write_ahead, log, listed)
    findings += _check_write_ahead(local or disk, log)
    return Verified(rows, segments, findings)


class _SegmentCheck:
    """Checks a segment's rows against its manifest entry, one table at a time."""

    def __init__(self, segment: Segment) -> None:
        self._segment = segment
        self.rows = 0
        self._first = self._last = -1
        self._is_ascending = self._is_right_day = self._is_right_slot = True

    def add(self, table: pa.Table) -> None:
        if not len(table):
            return
        offsets = int64s(table.column("offset"))
        if not self.rows:
            self._first = int(offsets[0])
        self._is_ascending &= int(offsets[0]) > self._last and not (np.diff(offsets) <= 0).any()
        self._last = int(offsets[-1])
        self.rows += len(table)
        self._is_right_day &= [day for day, _ in by_day(table)] == [self._segment.date]
        self._is_right_slot &= set(table.column("slot").unique().to_pylist()) == {self._segment.slot}

    def findings(self) -> Iterator[Finding]:
        segment = self._segment
        wrong = partial(_problem, segment.slot, segment.path)
        if self.rows != segment.rows:
            yield wrong(f"{self.rows} rows, the manifest says {segment.rows}")
        if self.rows and (self._first, self._last) != (segment.first, segment.last):
            yield wrong(f"offsets {self._first} to {self._last}, the manifest says {segment.first} to {segment.last}")
        if not self._is_ascending:
            yield wrong("offsets are not ascending")
        if not self._is_right_day:
            yield wrong("holds rows of another day")
        if not self._is_right_slot:
            yield wrong("holds rows of another slot")


class _Duplicates:
    def __init__(self) -> None:
        self.numbers = NumberSet()
        self.count = 0
        self.first = -1  # the smallest duplicate, once `count` is positive

    def add(self, numbers: np.ndarray) -> None:
        again = self.numbers.add(numbers)
        if len(again):
            least = int(again.min())
            self.first = min(self.first, least) if self.count else least
            self.count += len(again)


def _check_offsets(offsets: _Duplicates, log: Log, slot: int) -> Iterator[Finding]:
    """Find duplicate and missing offsets in one exit point's log."""
    if offsets.count:
        yield _problem(slot, "", f"{offsets.count} offsets are duplicated, starting at {offsets.first}")
    position, stop = log.slots()[slot]
    missing: list[tuple[int, int]] = []  # (count, first offset) for each range between the recorded losses
    for one in sorted(log.lost(slot), key=lambda one: one.first):
        yield _problem(slot, one.file, f"offsets {one.first} to {one.last} were lost to damage")
        missing.append(offsets.numbers.missing(position, min(one.first, stop)))
        position = max(position, one.last + 1)
    missing.append(offsets.numbers.missing(position, stop))
    if gap_starts := [start for count, start in missing if count]:
        total = sum(count for count, _ in missing)
        yield _problem(slot, "", f"{total} offsets are missing, the first {gap_starts[0]}")


class _Publications:
    """Finds duplicate sequence numbers per publisher instance, across the logs of all exit points."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, int], _Duplicates] = {}

    def add(self, table: pa.Table) -> None:
        for key, sequences in _by_publisher(table):
            self._seen.setdefault(key, _Duplicates()).add(sequences)

    def findings(self) -> Iterator[Finding]:
        for (publisher, instance), one in sorted(self._seen.items()):
            if one.count:
                text = f"{one.count} publications of {publisher!r} ({instance}) are duplicated, starting at {one.first}"
                yield _problem(NO_SLOT, "all slots", text)


def _by_publisher(table: pa.Table) -> Iterator[tuple[tuple[str, int], np.ndarray]]:
    """Yield each (publisher, instance) pair in the table with its sequence numbers in row order."""
    names = table.column("publisher").combine_chunks().dictionary_encode()
    instances = table.column("instance").combine_chunks().dictionary_encode()
    sequences = int64s(table.column("sequence"))
    codes = [int64s(pa.chunked_array([one.indices.cast(pa.int64())])) for one in (names, instances)]
    code = codes[0] * max(len(instances.dictionary), 1) + codes[1]  # one number per (publisher, instance)
    order = np.argsort(code, kind="stable")
    bounds = np.flatnonzero(np.diff(code[order])) + 1
    for group in np.split(order, bounds):
        if len(group):
            name, instance = divmod(int(code[group[0]]), len(instances.dictionary))
            yield (names.dictionary[name].as_py(), int(instances.dictionary[instance].as_py())), sequences[group]


def _check_erasures(log: Log) -> Iterator[Finding]:
    try:
        unpurged = Counter(one.slot for one in log.segments() if log.needs_redaction(one))
    except OutputError as error:
        yield _problem(NO_SLOT, error.file, error.reason)
        return
    for slot, count in unpurged.items():
        yield _note(slot, "", f"{plural(count, 'segment')} may still have the bytes of erased readings")


def _check_unlisted(disk: Disk, local: ReadableDisk | None, log: Log, listed: set[str]) -> Iterator[Finding]:
    paths = [
        f"{folder}/{name}" for folder in disk.names("") if folder.startswith("date=") for name in disk.names(folder)
    ]
    # A writer may have committed or deleted files, and stopped, since the check began.
    stopped = {slot: read_newest(disk, slot).segments for slot in log.slots() if local and _has_stopped(local, slot)}
    unlisted = "is not listed in any manifest"
    counted = f"{unlisted}, but plain Parquet readers count its rows"
    for path in paths:
        if path in listed:
            continue
        slot = name.slot if (name := segment_named(path.partition("/")[2])) else NO_SLOT
        if slot not in log.slots():  # no writer deletes it
            yield _note(NO_SLOT, path, unlisted)
        elif slot not in stopped:
            yield _note(slot, path, f"{counted} until the slot's writer deletes it")
        elif path not in stopped[slot] and disk.size(path) >= 0:
            yield _problem(slot, path, f"{counted}; `kittiwake output compact` deletes it")


def _has_stopped(local: ReadableDisk, slot: int) -> bool:
    """Return whether the slot's last writer is known to have stopped cleanly, which leaves only its watermarks."""
    kinds = {parts.kind for name in local.names(slot_folder(slot)) if (parts := file_named(name))}
    return "marks" in kinds and "wal" not in kinds


def _check_write_ahead(local: ReadableDisk, log: Log) -> Iterator[Finding]:
    for slot, sealed in log.slots().items():
        written = read_extent(log.disk, local, slot).next
        files = read_wal(local, slot, sealed.next, written=written)
        if written > (end := max([read_newest(log.disk, slot).next, *(file.next for file in files)])):
            yield _problem(slot, "", f"the write-ahead files lack the offsets {end} to {written - 1}")
        for file in files:
            waiting = sum(one.matched.rows for one in file.rows if one.offset >= sealed.next)
            for begin, end in file.damaged:
                yield _problem(slot, file.path, f"bytes {begin} to {end} are damaged")
            if file.torn:
                yield _note(slot, file.path, f"{file.torn} bytes at its end are torn")
            if waiting:
                yield _note(slot, file.path, f"{waiting} rows wait to be sealed")
        for name in local.names(slot_folder(slot)):
            if name.startswith(DAMAGED):
                kind = "manifest, which has been rebuilt" if "manifest" in name else "write-ahead file"
                yield _problem(slot, f"{slot_folder(slot)}/{name}", f"is a damaged {kind}")
