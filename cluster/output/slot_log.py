"""Commits Parquet segments to the manifest of one exit point's log (slot), and fences superseded writers.

A commit durably writes the segments, then appends and syncs one manifest line. A crash in between leaves only unlisted
files, whose names are never reused.

A new writer takes over under a lock by replacing the manifest with a checkpoint in the next term. Before each commit a
writer checks, under the same lock, that its manifest is still the newest. A suspended process that resumes is thus
fenced.

Object storage has no lock. A cluster with a store therefore commits to a manifest in the store, which fences writers
itself, and publishes copies of that manifest for readers (`publishing.py`).
"""

import time
import zlib
from collections.abc import Callable, Iterable

import pyarrow as pa

from cluster.output.disk import Disk, write_whole
from cluster.output.errors import FencedError, OutputError
from cluster.output.identity import ensure_id
from cluster.output.manifest import (
    DAMAGED,
    LINES_MAX,
    LINES_SLACK,
    STORE_MARKER,
    Change,
    Claim,
    Lost,
    Manifest,
    Segment,
    encode_line,
    manifest_name,
    manifest_named,
    newest,
    read_manifest,
    slot_folder,
)
from cluster.output.publishing import ManifestPublisher
from cluster.output.segments import by_day, write_segment
from cluster.output.write_ahead import file_named


class SlotLog:
    """The exclusive writer of one exit point's Parquet segments and of the manifest that lists them."""

    def __init__(
        self, disk: Disk, slot: int, claim: Claim, *, locks: Disk | None = None, store: Disk | None = None
    ) -> None:
        """Take over an exit point's log from its previous writer.

        Args:
            locks: The disk that holds the lock file, by default `disk`.
            store: The disk that holds the manifest, if `disk` receives only the copies made by `publish`.

        Raises:
            FencedError: A newer incarnation of the same cluster run already owns the log.
            OutputError: The manifest is corrupt, or `store` is missing although the log has one.
        """
        if store is None and disk.size(STORE_MARKER) >= 0:
            reason = "a cluster with a store writes this log: use a configuration with its store.url"
            raise OutputError(reason, file=STORE_MARKER)
        if store is None:  # with a store, a writer must start without object storage, so the publisher does this
            ensure_id(disk)
        self.disk = disk
        self._manifests = disk if store is None else store
        self._publisher = None if store is None else ManifestPublisher(disk)
        self.slot = slot
        self._locks = disk if locks is None else locks
        self._folder = slot_folder(slot)
        self._lock = f"{self._folder}/lock"
        self.pause: Callable[[], None] = lambda: None
        """Called between the steps of encoding a segment, to let other threads run."""
        self._segments_written = 0  # makes their names unique
        with self._locks.locked(self._lock):
            name = newest(self._manifests.names(self._folder))
            self.manifest = Manifest(slot=slot)
            if name is not None:
                path = f"{self._folder}/{name}"
                self.manifest, _ = read_manifest(self._manifests.read(path), path)
                owner = self.manifest.claim
                if owner.run == claim.run and owner.incarnation > claim.incarnation:
                    raise FencedError(
                        f"incarnation {owner.incarnation} has taken over the log of slot {slot}",
                        expected=claim.incarnation,
                        found=owner.incarnation,
                    )
            # Write-ahead files can outlive their manifest, and a repeated term would overwrite them.
            terms = [parts.term for one in self._locks.names(self._folder) if (parts := file_named(one))]
            self.manifest.term = max([self.manifest.term, *terms]) + 1
            self.manifest.claim = claim
            self._start_manifest(0)

    @property
    def term(self) -> int:
        """This writer's generation number (term), which is one higher than the previous writer's."""
        return self.manifest.term

    def _start_manifest(self, roll: int) -> None:
        """Replace the manifest with a new file that starts with a checkpoint. The caller holds the lock."""
        checkpoint = self.manifest.checkpoint()
        self.manifest.inherited = checkpoint.inherited
        line, chain = encode_line(checkpoint, 0)
        name = manifest_name(self.term, roll)
        write_whole(self._manifests, self._folder, name, line)
        self._name, self._roll = name, roll  # `roll` counts the manifest files of this term
        self._checksum = zlib.crc32(line)  # of the whole file, for `repair`
        self.manifest.lines, self.manifest.chain, self.manifest.end = 1, chain, len(line)
        for old in self._manifests.names(self._folder):
            if manifest_named(old.removeprefix("_")) is not None and old != name:
                self._manifests.remove(f"{self._folder}/{old}")

    def repair(self) -> None:
        """Write the manifest again if its file differs from what was committed, and keep a copy. Raises OSError."""
        disk, path = self._manifests, f"{self._folder}/{self._name}"
        with self._locks.locked(self._lock):
            data = disk.read(path) if disk.size(path) >= 0 else b""
            is_replaced = (newest(disk.names(self._folder)) or "") > self._name
            if not is_replaced and zlib.crc32(data[: self.manifest.end]) != self._checksum:
                write_whole(disk, self._folder, DAMAGED + self._name, data)
                self._start_manifest(self._roll + 1)

    def publish(self) -> None:
        """Make all commits visible to readers. Without a store, they already are. Raises OSError."""
        if self._publisher is not None:
            self._publisher.publish(self.manifest)

    def write(self, tables: Iterable[pa.Table], day: str) -> Segment:
        """Write a segment under a unique name, without committing it."""
        self._segments_written += 1
        return write_segment(self.disk, tables, day, f"{self.term}.{self._segments_written}", self.pause)

    def seal(self, table: pa.Table, next: int, lost: Iterable[Lost] = ()) -> list[Segment]:
        """Write the table as one segment per day, and commit the log up to offset `next`. Return the segments."""
        assert not len(table) or table.column("offset")[0].as_py() >= self.manifest.next, "rows are sealed twice"
        added = [self.write([rows], day) for day, rows in (by_day(table) if len(table) else [])]
        ranges = list(lost)
        lost_us = time.time_ns() // 1000 if ranges else 0  # the rows' own times are lost with them
        self.commit(Change(why="seal", first=self.manifest.first, next=next, added=added, lost=ranges, lost_us=lost_us))
        return added

    def record_drop(self, time_us: int) -> None:
        """Commit that rows were dropped at this time, unless a later loss is recorded. Raises as `commit`."""
        if time_us > self.manifest.lost_us:
            self.commit(Change(why="drop", first=self.manifest.first, next=self.manifest.next, lost_us=time_us))

    def commit(self, change: Change) -> None:
        """Durably append a change to the manifest.

        Raises:
            FencedError: Another writer has taken over.
            OSError: The write failed. The change is not applied, and the next commit starts a new manifest file.
        """
        with self._locks.locked(self._lock):
            if newest(self._manifests.names(self._folder)) != self._name:
                raise FencedError(f"the writer of term {self.term} has been replaced in slot {self.slot}")
            path = f"{self._folder}/{self._name}"
            lines_max = min(LINES_MAX, LINES_SLACK + 2 * len(self.manifest.segments))
            # An unexpected size means that a failed write has left bytes after which no line may follow.
            if self.manifest.lines >= lines_max or self._manifests.size(path) != self.manifest.end:
                self._start_manifest(self._roll + 1)
                path = f"{self._folder}/{self._name}"
            line, chain = encode_line(change, self.manifest.chain)
            file = self._manifests.append(path)
            try:
                file.write(line)
                file.sync()
            finally:
                file.close()
            self.manifest.apply(change)
            self.manifest.chain = chain
            self.manifest.end += len(line)
            self._checksum = zlib.crc32(line, self._checksum)
