"""Reads the committed rows of the matched output (the log of matched publications), also while it is being written.

    log = open_log("~/.local/state/kittiwake/local/output")
    log.refresh()
    for slot, there in log.slots().items():
        for table in log.rows(slot, there.first, there.next): ...

A reader needs no running cluster, only each slot's newest manifest. If compaction has deleted a listed file, the reader
reloads the manifest and reads the same rows from the merged segment. Rows deleted by retention raise OffsetsGoneError.
Erased rows are skipped, whether or not their bytes are still in a file (`erasures.py`).
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from cluster.output import redacting
from cluster.output.decoding import read_batches, read_segment, scan_batches
from cluster.output.disk import Disk, ReadableDisk, open_disk
from cluster.output.erasures import Erasures, Purged, delivered_names, read_erasures, read_purged
from cluster.output.errors import OffsetsGoneError, OutputError
from cluster.output.identity import ids_among
from cluster.output.manifest import FOLDER, Lost, Manifest, Segment, newest, read_manifest, slot_folder, slots_in
from cluster.output.rows import flags
from cluster.output.schema import SCHEMA
from cluster.output.segments import ROW_GROUP

_ATTEMPTS = 5
"""Maximum number of attempts when files are replaced between listing and reading them."""


class SlotRange(NamedTuple):
    """The readable offsets of one exit point's log, from `first` up to but excluding `next`."""

    first: int
    next: int


class Log:
    """A snapshot of the matched output's committed segments, as of the last `refresh`."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.ids: list[str] = []
        """The IDs by which the log is known; see `identity.py`."""
        self.delivered_erasures: list[str] = []
        """The names of the erasures that the connection points have carried out too."""
        self._manifests: dict[int, Manifest] = {}
        self._torn: dict[int, int] = {}
        self._erasures: Erasures | None = None  # None until the first use or `refresh`
        self._purged: dict[int, Purged] = {}  # by slot; read at the first use after a `refresh`

    def refresh(self, listing: ReadableDisk | None = None) -> None:
        """Reload the manifests (segment lists) of all exit points, from a `SharedListing` if one is given.

        Raises:
            OutputError: A manifest is corrupt, or another log has replaced this one since the last call.
        """
        files = self.disk if listing is None else listing
        for slot in slots_in(files):
            self._reload(slot, files)
        listed = files.names(FOLDER)
        ids = ids_among(listed)  # after the manifests, which may already be those of another log
        if not set(self.ids) <= set(ids):
            raise OutputError("was deleted or replaced by another log while it was read", file=str(self.disk))
        self.ids, self._erasures, self._purged = ids, read_erasures(files, listed), {}
        self.delivered_erasures = delivered_names(listed)

    @property
    def erasures(self) -> Erasures:
        if self._erasures is None:
            self._erasures = read_erasures(self.disk)
        return self._erasures

    def needs_redaction(self, segment: Segment) -> bool:
        """Return whether a segment's file may still have erased readings."""
        if not self.erasures.reach(segment):
            return False
        if segment.slot not in self._purged:
            self._purged[segment.slot] = read_purged(self.disk, segment.slot)
        return self._purged[segment.slot].get(segment.path) != self.erasures.digest

    def refresh_slot(self, slot: int) -> None:
        """Reload one exit point's manifest (segment list). Raises OutputError if it is corrupt."""
        self._reload(slot, self.disk)

    def _reload(self, slot: int, files: ReadableDisk) -> None:
        folder = slot_folder(slot)
        for _ in range(_ATTEMPTS):
            name = newest(files.names(folder))
            if name is None:
                return  # the writer has not created a manifest yet
            path = f"{folder}/{name}"
            try:
                data = files.read(path)
            except FileNotFoundError:
                continue  # replaced by a newer manifest since the listing
            manifest, self._torn[slot] = read_manifest(data, path)
            if manifest.slot != slot:
                raise OutputError(f"belongs to slot {manifest.slot}", file=path, expected=slot, found=manifest.slot)
            before = self._manifests.get(slot)
            if before is not None and manifest.next < before.next:
                reason = f"ends at offset {manifest.next}, {before.next} was committed before"
                raise OutputError(reason, file=path, expected=before.next, found=manifest.next)
            self._manifests[slot] = manifest
            return
        raise OutputError("manifests keep being replaced while they are read", file=folder)

    def slots(self) -> dict[int, SlotRange]:
        return {slot: SlotRange(one.first, one.next) for slot, one in sorted(self._manifests.items())}

    def lost(self, slot: int) -> list[Lost]:
        """Return the offset ranges of an exit point's log that were lost to corruption. Reads skip them."""
        return list(self._manifests[slot].lost)

    def manifest(self, slot: int) -> Manifest:
        """Return the manifest (segment list and offsets) of an exit point's log. Callers must not modify it."""
        return self._manifests[slot]

    def torn(self, slot: int) -> int:
        """Return the size in bytes of an incomplete last manifest line, from a crash or a write in progress."""
        return self._torn.get(slot, 0)

    def segments(self, slot: int | None = None, first: int | None = None, stop: int | None = None) -> list[Segment]:
        """Return the segments that overlap the offsets [first, stop), sorted by exit point (slot) and offset."""
        return sorted(
            (
                one
                for number, manifest in self._manifests.items()
                if slot is None or number == slot
                for one in manifest.segments.values()
                if (first is None or one.last >= first) and (stop is None or one.first < stop)
            ),
            key=lambda one: (one.slot, one.first, one.path),
        )

    def read(self, segment: Segment, columns: list[str] | None = None, filter: pc.Expression | None = None) -> pa.Table:
        """Read a segment's rows, even if compaction has since merged them into another file.

        Args:
            columns: The columns to read, or None for all.
            filter: A pyarrow expression over any columns.

        Raises:
            OutputError: The file does not match the manifest.
            OffsetsGoneError: Retention has deleted the rows.
        """

        def read(one: Segment, wanted: pc.Expression | None) -> pa.Table:
            if not self.erasures.reach(one):
                return read_segment(self.disk, one, columns, wanted)
            names = columns or SCHEMA.names
            stored = read_segment(self.disk, one, self._with_needed(one, names), wanted)
            return pa.Table.from_batches(self._visible(one, stored.to_batches(), names), stored.select(names).schema)

        return pa.concat_tables(self._resolve(segment, filter, read))

    def batches(
        self,
        segment: Segment,
        columns: list[str] | None = None,
        filter: pc.Expression | None = None,
        rows_max: int = 16_384,
    ) -> Iterator[pa.RecordBatch]:
        """Yield a segment's rows in batches, to bound memory use. `filter` may use only scalar columns."""
        for found in self._resolve(segment, filter, partial(self._read_visible, columns=columns, rows_max=rows_max)):
            yield from found

    def stored_batches(self, segment: Segment) -> Iterator[pa.RecordBatch]:
        """Yield a segment's rows as they are stored, including erased ones and placeholders."""
        for found in self._resolve(segment, None, partial(read_batches, self.disk)):
            yield from found

    def scan(self, segment: Segment, columns: list[str], rows_max: int, offsets: range) -> Iterator[pa.RecordBatch]:
        """Like `scan_batches`, but with a placeholder for each erased row."""
        if not self.needs_redaction(segment):
            return scan_batches(self.disk, segment, columns, rows_max, offsets)
        needed, erased = self._with_needed(segment, columns), self.erasures.devices
        stored = read_batches(self.disk, segment, columns=needed, rows_max=rows_max, offsets=offsets)
        return (redacting.redacted(rows, erased).select(columns) for rows in stored)

    def _read_visible(
        self,
        segment: Segment,
        filter: pc.Expression | None,
        columns: list[str] | None,
        rows_max: int = ROW_GROUP,
        offsets: range | None = None,
    ) -> Iterator[pa.RecordBatch]:
        """Like `read_batches`, but without the erased rows."""
        read = partial(read_batches, self.disk, segment, filter, rows_max=rows_max, offsets=offsets)
        if not self.erasures.reach(segment):
            return read(columns=columns)
        names = columns or SCHEMA.names
        return self._visible(segment, read(columns=self._with_needed(segment, names)), names)

    def _with_needed(self, segment: Segment, columns: list[str]) -> list[str]:
        """Add the columns that show which rows are erased."""
        return list(dict.fromkeys([*columns, *(redacting.COLUMNS if self.needs_redaction(segment) else ["publisher"])]))

    def _visible(
        self, segment: Segment, stored: Iterable[pa.RecordBatch], columns: list[str]
    ) -> Iterator[pa.RecordBatch]:
        """Remove the erased rows and the placeholders from batches that have the columns of `_with_needed`."""
        if self.needs_redaction(segment):
            stored = map(partial(redacting.redacted, erased=self.erasures.devices), stored)
        visible = (rows.select(columns).filter(flags(redacting.has_publication(rows))) for rows in stored)
        return filter(len, visible)

    def _resolve[Result](
        self, segment: Segment, filter: pc.Expression | None, read: Callable[[Segment, pc.Expression | None], Result]
    ) -> list[Result]:
        """Call `read` on the segment or, if its file is gone, on the segments that now contain its rows."""
        try:
            return [read(segment, filter)]
        except FileNotFoundError:
            pass
        same_rows = (
            (pc.field("offset") >= segment.first)
            & (pc.field("offset") <= segment.last)
            & (pc.field("time_accepted").cast(pa.date32()).cast(pa.string()) == segment.date)
        )
        if filter is not None:
            same_rows = same_rows & filter
        for _ in range(_ATTEMPTS):
            self.refresh_slot(segment.slot)
            self._erasures, self._purged = None, {}  # a newer erasure may have left placeholders in the new segments
            manifest = self._manifests[segment.slot]
            if segment.last < manifest.first:
                raise OffsetsGoneError(segment.slot, segment.first, manifest.first)
            if segment.path in manifest.segments:
                raise OutputError("is listed in the manifest but missing", file=segment.path)
            holders = [
                one for one in self.segments(segment.slot, segment.first, segment.last + 1) if one.date == segment.date
            ]
            try:
                results = [read(one, same_rows) for one in holders]
            except FileNotFoundError:
                continue
            if not results:
                raise OutputError("is no longer in the manifest, and no other segment has its rows", file=segment.path)
            return results
        raise OutputError("keeps being compacted while it is read", file=segment.path)

    def rows(self, slot: int, first: int, stop: int, columns: list[str] | None = None) -> Iterator[pa.Table]:
        """Yield the rows of an exit point's log with offsets in [first, stop), as tables of up to about 32 MiB.

        Offsets ascend within a segment, but segments of different days may overlap. The offsets of erased rows are
        missing. Raises as `read`.
        """
        manifest = self._manifests[slot]
        if first < manifest.first:
            raise OffsetsGoneError(slot, first, manifest.first)
        for segment in self.segments(slot, first, stop):
            inside = first <= segment.first and segment.last < stop
            offsets = None if inside else range(first, stop)
            empty = True
            read = partial(self._read_visible, columns=columns, offsets=offsets)
            for batches in self._resolve(segment, None, read):
                for batch in batches:
                    empty = False
                    yield pa.Table.from_batches([batch]).select(columns or SCHEMA.names)
            if empty:
                yield SCHEMA.empty_table().select(columns or SCHEMA.names)


def open_log(place: str | Path) -> Log:
    """Open the matched output at a local path, or at a pyarrow or fsspec URI.

    Raises:
        OutputError: There is no log, or a manifest is corrupt.
    """
    return log_on(open_disk(place))


def check_there(disk: Disk) -> None:
    if not disk.names(FOLDER):
        raise OutputError(f"no matched output: there is no folder {FOLDER} in it", file=str(disk))


def log_on(disk: Disk) -> Log:
    """Open the matched output on a `Disk`. Raises as `open_log`."""
    check_there(disk)
    log = Log(disk)
    log.refresh()
    return log
