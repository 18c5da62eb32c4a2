"""Writes the output log of one exit point (slot), from the write-ahead file to compacted Parquet segments.

    append   write records to the write-ahead file, where they survive a process crash
    sync     flush the file to disk, once for several appends
    rotate   close the file and start a new one
    seal     convert a closed file to segments, save its publisher watermarks (marks), and delete it
    tidy     merge small segments and delete expired ones

A new writer recovers its predecessor's intact records, and seals them under their original offsets.

Two metadata files accompany the rows. The *names* file maps the client numbers in the records to client ids. The
*marks* file has each publisher's last written sequence number (watermark), which detects duplicates after a restart.

One thread may call `append`, `name_clients` and `discard_marks`, a second `sync`, and a third everything else. The
first thread never waits for a sync, not even for one in another thread.

An OSError for which `is_disk_full` is true changes nothing and can be retried. Any other disk error is fatal, because
the state on disk after a failed sync is unknown. With a store, an error of the disk that holds the segments can also be
retried.
"""

import errno
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from cluster.exit_point.marks import Key, WrittenMarks
from cluster.messages.matched import Matched
from cluster.output.continuity import check_manifest
from cluster.output.disk import Disk, File, write_whole
from cluster.output.extent import Extent, is_local, read_extent, this_boot, write_extent
from cluster.output.loss_guard import LossGuard
from cluster.output.manifest import DAMAGED, FOLDER, STORE_MARKER, Claim, Lost, slot_folder
from cluster.output.pairing import name_log, record_writer, remove_foreign, remove_writer
from cluster.output.sealing import table_of_rows
from cluster.output.slot_log import SlotLog
from cluster.output.tidying import Tidying, TidySettings
from cluster.output.write_ahead import (
    MARKS_REMEMBERED,
    PAYLOADS_FILE,
    FileHead,
    Marks,
    Names,
    Rows,
    WalFile,
    encode_record,
    file_name,
    file_named,
    marked_files,
    marker_of,
    marks_in,
    read_records,
    read_wal,
    read_wal_file,
)

REWRITE_BYTES = 32 << 10
"""A names or marks file is rewritten once it exceeds this size plus four times its live data."""
_ENTRY_BYTES = 40  # the estimated size of one client id or watermark in those files

CHUNK_BYTES = 64 << 20
"""Maximum estimated size of the rows converted to Parquet at once: four write-ahead files of the default size."""


def is_disk_full(error: OSError) -> bool:
    """Return whether an error means that the disk or the quota is full, so that a retry may succeed."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


@dataclass(slots=True)
class _Closed:
    """A closed write-ahead file waiting for conversion to Parquet. `next` is the offset after its last known row."""

    path: str
    file: File | None  # None for a recovered file
    next: int
    size: int
    ended: list[int] = field(default_factory=list)
    """The clients whose ids no later write-ahead file needs."""
    finished: list[Key] = field(default_factory=list)
    """The publishers that have no row in a later write-ahead file, and whose watermarks are no longer needed."""
    is_recovered: bool = False
    """Whether an earlier writer wrote the file."""
    is_marked: bool = False
    """Whether the file's publisher watermarks are already saved."""


class SlotWriter:
    """Writes one exit point's output log. `next` is the offset of the next appended row.

    Args:
        disk: Stores the segments and manifests.
        local: Stores the write-ahead files. Often the same as `disk`.
        is_store: Whether `local` is a store. A store holds the manifests, and `disk` receives copies of them.
    """

    def __init__(
        self,
        disk: Disk,
        local: Disk,
        slot: int,
        claim: Claim,
        settings: TidySettings | None = None,
        *,
        is_store: bool = False,
    ) -> None:
        """Take over the log and recover its write-ahead files. Raises FencedError, OutputError or OSError."""
        self.slot = slot
        self._local = local
        self._folder = slot_folder(slot)
        self._payloads_path = f"{self._folder}/{PAYLOADS_FILE}"
        self._mutex = threading.Lock()  # guards the fields that the threads share
        self._syncing = threading.Lock()  # keeps the file of client ids from being replaced during a sync
        if not is_store and disk.size(STORE_MARKER) < 0:  # otherwise `disk` has only copies of the manifest
            remove_foreign(disk, local, slot)
            check_manifest(disk, local, slot)
        self.log = SlotLog(disk, slot, claim, locks=local, store=local if is_store else None)
        if not is_store:  # a store keeps the files of each log apart
            name_log(disk, local, slot)
        self._file_number = 0  # the number in the name of the latest file
        self.sealed_rows = self.sealed_segments = self.sealed_bytes = 0
        self._extent = read_extent(disk, local, slot)  # how far the log is known to have been written
        recovered_files = self._recover_files()
        self.next = max([self.log.manifest.next, *(file.next for file in recovered_files)])
        self._synced_next = self.next  # the offset after the last synced row
        self._names: dict[int, str] = {}  # client ids by client key
        self._recovered_names: dict[int, str] = {}  # client ids from the previous writer, for recovered rows only
        for record in read_records(local, slot, "names"):
            if isinstance(record, Names):
                self._recovered_names.update(record.names)
        self._ended_clients: deque[list[int]] = deque([[], []])  # during the previous file and the current one
        self._marks = marks_in([], read_records(local, slot, "marks"))
        self._finished_publishers: list[Key] = []  # becomes `_Closed.finished` at the next rotation
        present = local.names(self._folder)
        self._keeps_payloads = PAYLOADS_FILE in present
        marked = marked_files(self._folder, present)
        self._closed = deque(
            _Closed(one, None, 0, local.size(one), is_recovered=True, is_marked=True) for one in marked
        )
        self._closed += (
            _Closed(one.path, None, one.next, local.size(one.path), is_recovered=True) for one in recovered_files
        )
        self._recovered = {file.path: file for file in recovered_files}  # their contents, until they are sealed
        self._file, self._path = self._create_wal()
        self._header_bytes = self._write_header(self._file)  # of the current file
        self._file.sync()
        if not is_store:
            try:
                record_writer(disk, local, slot, self.log.term)
            except OSError:
                self._file.close()  # the caller tries again for as long as object storage is unavailable
                raise
        self._unsynced: list[File] = []  # rotated files that the next sync flushes and closes
        self._synced_bytes = 0  # of the current file
        self._names_file, self._names_path = self._create_names_file({})
        self._names_need_sync = True
        self._marks_file, self._marks_path = self._create_marks_file()
        self._obsolete = [  # earlier writers' files of client ids and watermarks, and temporary ones
            f"{self._folder}/{name}"
            for name in local.names(self._folder)
            if (parts := file_named(name.removeprefix("_"))) is not None
            and parts.kind != "wal"
            and (parts.term < self.log.term or name.startswith("_"))
        ]
        self._guard = None if is_store else LossGuard(local, self.log)  # a store loses no acknowledged row
        self.tidying = Tidying(self.log, settings or TidySettings())
        self._record_extent()
        self._is_recorded = not is_store and disk is not local  # in the log, by `record_writer`

    def _recover_files(self) -> list[WalFile]:
        """Read and sync earlier writers' write-ahead files. The offsets of rows that they have lost are not reused."""
        local, extent = self._local, self._extent
        last_path = f"{self._folder}/{file_name('wal', extent.term, extent.number)}"
        if extent.next > self.log.manifest.next:
            local.append(last_path).close()  # if the file is missing, sealing an empty one records the loss
        recovered_files = read_wal(local, self.slot, self.log.manifest.next, skip_marked=True, written=extent.next)
        for recovered in recovered_files:
            if recovered.path == last_path:
                recovered.next = max(recovered.next, extent.next)
            file = local.append(recovered.path)
            file.sync()  # recovered rows must be as durable as acknowledged ones
            file.close()
        return recovered_files

    def keep_payloads(self, keeps: bool) -> None:
        """Set whether the segments get the original payloads, which write-ahead files always have. Raises OSError.

        The choice is stored, because the last rows may be sealed by a reader that does not know the configuration.
        """
        if keeps != self._keeps_payloads:
            if keeps:
                self._local.create(self._payloads_path).close()
            else:
                self._local.remove(self._payloads_path)
            self._keeps_payloads = keeps
            self._local.sync_folder(self._folder)

    # Appending

    def append(self, batch: Sequence[Matched], released_us: int) -> None:
        """Append records to the write-ahead file.

        Uses a single write, because each system call must reacquire the GIL from the sealing thread.

        Raises:
            OSError: The write failed. If the disk is full, nothing was appended: retry, or call `dropped`.
        """
        with self._mutex:
            position, next_offset = self._file.position, self.next
            records = []
            for matched in batch:
                records.append(encode_record(Rows(next_offset, released_us, self._synced_bytes, matched)))
                next_offset += matched.rows
            try:
                self._file.write(b"".join(records))
            except OSError as error:
                if is_disk_full(error):
                    self._file.cut(position)
                raise
            self.next = next_offset

    def dropped(self, time_us: int) -> None:
        """Record that rows were given up on a full disk, so that readers learn of the gap."""
        if self._guard is not None:
            self._guard.dropped(time_us)

    def name_clients(self, names: list[tuple[int, str]], ended: list[int]) -> None:
        """Record the ids of new clients, and which clients have ended.

        `names` holds (client number, client id) pairs. If the disk is full, the changes are kept in memory only.
        """
        with self._mutex:
            self._names.update(names)
            self._ended_clients[-1] += ended
            for client, _ in names:
                self._recovered_names.pop(client, None)
            self._write_names(Names(names, ended))

    def discard_marks(self, finished: list[Key]) -> None:
        """Delete the watermarks of finished publishers, once the rows that were appended so far are sealed."""
        with self._mutex:
            has_rows = self.open_bytes or self._closed
            if len(self._finished_publishers) < MARKS_REMEMBERED:  # an outage of object storage stops all sealing
                self._finished_publishers += [key for key in finished if has_rows or key in self._marks.upto]

    def _write_names(self, record: Names) -> None:
        position = self._names_file.position
        try:
            self._names_file.write(encode_record(record))
        except OSError as error:
            if not is_disk_full(error):
                raise
            self._names_file.cut(position)
        self._names_need_sync = True

    @property
    def open_bytes(self) -> int:
        """The size of the current write-ahead file, excluding its header."""
        return self._file.position - self._header_bytes

    @property
    def closed_bytes(self) -> int:
        """The total size of the closed write-ahead files that wait for conversion to Parquet."""
        with self._mutex:
            return sum(one.size for one in self._closed)

    def sync(self) -> None:
        """Flush all appended records to disk. Raises OSError."""
        with self._syncing:
            with self._mutex:
                file, position = self._file, self._file.position
                rotated, self._unsynced, next_offset = self._unsynced, [], self.next
                names = self._names_file if self._names_need_sync else None
                self._names_need_sync = False
            for one in rotated:
                one.sync()
                one.close()
            if names is not None:
                names.sync()
            file.sync()
            with self._mutex:
                self._synced_next = next_offset
                if file is self._file:
                    self._synced_bytes = max(self._synced_bytes, position)

    def rotate(self) -> bool:
        """Start a new write-ahead file, unless the current one is empty.

        Returns whether any closed file is waiting for conversion to Parquet.

        Raises:
            OSError: The new file could not be created. If the disk is full, the current file stays in use.
        """
        if self.open_bytes:
            file, path = self._create_wal()
            with self._mutex:
                try:
                    header_bytes = self._write_header(file)
                except OSError:
                    file.close()
                    self._local.remove(path)
                    raise
                self._unsynced.append(self._file)
                ended = self._ended_clients.popleft()  # an id is kept for one more file after its client has ended
                self._ended_clients.append([])
                finished, self._finished_publishers = self._finished_publishers, []
                self._closed.append(_Closed(self._path, self._file, self.next, self._file.position, ended, finished))
                self._file, self._path, self._header_bytes, self._synced_bytes = file, path, header_bytes, 0
        return bool(self._closed)

    def _create_wal(self) -> tuple[File, str]:
        self._file_number += 1
        path = f"{self._folder}/{file_name('wal', self.log.term, self._file_number)}"
        file = self._local.create(path)
        self._local.sync_folder(self._folder)
        return file, path

    def _write_header(self, file: File) -> int:
        """Write a write-ahead file's header, and return its size."""
        file.write(encode_record(FileHead(self.slot, self.next)))
        return file.position

    # Sealing

    def seal_all(self, yield_gil: Callable[[], None] = lambda: None) -> int:
        """Convert (seal) all closed write-ahead files to Parquet segments, oldest first, and return their number.

        Also records in the manifest when rows were last dropped on a full disk.

        Args:
            yield_gil: Called about every millisecond, to let other threads run.

        Raises:
            OSError: A disk operation failed. The call can be retried if the disk was full.
            FencedError: Another writer has taken over.
        """
        self.log.publish()
        sealed = 0
        while self._closed:
            closed = self._closed[0]
            self._record_extent(durably=True)  # no segment may exceed it
            self._seal(closed, yield_gil)
            with self._mutex:
                self._closed.popleft()
                if closed.file in self._unsynced:
                    self._unsynced.remove(closed.file)  # its rows are already durable in segments
                    closed.file.close()
            sealed += 1
        if self._guard is not None:
            self._guard.record()
        self._record_extent()
        return sealed

    def _record_extent(self, *, durably: bool = False) -> None:
        if is_local(self.log.disk, self._local):
            manifest, number = self.log.manifest, int(self._path.rpartition("-")[2])
            sealed, synced, appended = manifest.next, self._synced_next, self.next
            extent = Extent(manifest.term, number, sealed, synced, appended, manifest.lost_us, this_boot())
            if extent != self._extent:
                write_extent(self._local, self.slot, extent)
                self._extent = extent
            if durably:
                self._local.sync_folder(FOLDER)

    def mark_closed(self) -> None:
        """Save the publisher watermarks of the closed write-ahead files, so that a recovery need not read those files.

        Call this while the files cannot be converted to Parquet. It requires a store, which tears no file.
        """
        for closed in list(self._closed):
            if closed.path in self._recovered and self._recovered[closed.path].discarded:
                break  # an imported file, whose stale rows can be recognised only by reading the later files too
            if not closed.is_marked:
                contents = self._recovered.get(closed.path) or read_wal_file(self._local, self.slot, closed.path)
                self._save_marks(contents, closed.finished)
                self._recovered.pop(closed.path, None)
                self._local.create(marker_of(closed.path)).close()
                closed.is_marked = True
        self._local.sync_folder(self._folder)

    def _seal(self, closed: _Closed, yield_gil: Callable[[], None]) -> None:
        try:
            recovered = self._recovered.get(closed.path)
            contents = recovered or read_wal_file(self._local, self.slot, closed.path, closed.next)
        except FileNotFoundError:
            contents = WalFile(closed.path)
        damaged_path = f"{self._folder}/{DAMAGED}{closed.path.rpartition('/')[2]}"
        self._commit_rows(contents, max(closed.next, contents.next), damaged_path, yield_gil)
        # The watermarks must be durable before the file is deleted, because it is their only other record.
        if not closed.is_marked:
            yield_gil()
            self._save_marks(contents, closed.finished)
        if contents.damaged or any(one.file == damaged_path for one in self.log.manifest.lost):
            self._local.append(closed.path).close()  # it may be missing
            self._local.rename(closed.path, damaged_path)
        else:
            self._local.remove(closed.path)
        if closed.is_marked:
            self._local.remove(marker_of(closed.path))
        # Make this deletion durable first: if the file reappeared, later files would be needed to spot its stale rows.
        self._local.sync_folder(self._folder)
        self._recovered.pop(closed.path, None)
        self._discard_unused_metadata(closed)

    def _commit_rows(self, contents: WalFile, stop: int, damaged_path: str, yield_gil: Callable[[], None]) -> None:
        """Write a file's rows as segments, and advance the log to the offset `stop`. Missing rows count as lost."""
        # An attempt that was ended by a crash or a full disk may have sealed some of the rows already.
        rows = [one for one in contents.rows if one.offset >= self.log.manifest.next]
        lost = self._lost_ranges(contents, stop, damaged_path)
        if rows or lost or stop > self.log.manifest.next:
            with self._mutex:
                names = {**self._recovered_names, **self._names}
            # A file without usable rows needs one empty chunk, which advances the log and records the loss.
            chunks = list(_chunks(rows)) or [[]]
            ends = [*(chunk[0].offset for chunk in chunks[1:]), max(stop, self.log.manifest.next)]
            for chunk, end in zip(chunks, ends, strict=True):
                lost_in_chunk = [one for one in lost if self.log.manifest.next <= one.first < end]
                table = table_of_rows(self.slot, chunk, names, yield_gil, with_payloads=self._keeps_payloads)
                for segment in self.log.seal(table, end, lost_in_chunk):
                    self.sealed_rows += segment.rows
                    self.sealed_segments += 1
                    self.sealed_bytes += segment.bytes
            self.log.publish()

    def _discard_unused_metadata(self, closed: _Closed) -> None:
        with self._mutex:
            for client in closed.ended:
                self._names.pop(client, None)
            # The previous writer's client names and files are needed until the last of its write-ahead files is sealed.
            has_recovered = len(self._closed) > 1 and self._closed[1].is_recovered
            if not has_recovered:
                self._recovered_names = {}
        if not has_recovered:
            for path in self._obsolete:
                self._local.remove(path)
            self._obsolete = []
        self._compact_names_file()

    def _lost_ranges(self, file: WalFile, stop: int, damaged_path: str) -> list[Lost]:
        lost: list[Lost] = []
        expected = self.log.manifest.next
        for rows in file.rows:
            if rows.offset > expected:
                lost.append(Lost(expected, rows.offset - 1, damaged_path))
            expected = max(expected, rows.offset + rows.matched.rows)
        if stop > expected:
            lost.append(Lost(expected, stop - 1, damaged_path))
        return lost

    # Publisher watermarks and client ids

    def _save_marks(self, file: WalFile, finished: list[Key]) -> None:
        """Persist each publisher's last sequence number in a write-ahead file before the file is deleted."""
        changed = self._marks.take_all([rows.matched for rows in file.rows])
        while len(self._marks) > MARKS_REMEMBERED:
            self._marks.evict_oldest()
        deleted = [(*key, 0) for key in finished if self._marks.remove(key)]  # sequence 0 deletes a watermark
        record = _marks_record(self._marks, changed)
        record.marks.extend(deleted)
        position = self._marks_file.position
        try:
            self._marks_file.write(encode_record(record))
            self._marks_file.sync()
        except OSError as error:
            if is_disk_full(error):
                self._marks_file.cut(position)
            raise
        if position > REWRITE_BYTES + 4 * _ENTRY_BYTES * len(self._marks):
            old_file, old_path = self._marks_file, self._marks_path
            self._marks_file, self._marks_path = self._create_marks_file()  # on a full disk, the old file stays in use
            old_file.close()
            self._local.remove(old_path)

    def _create_marks_file(self) -> tuple[File, str]:
        return self._create_metadata("marks", encode_record(_marks_record(self._marks, self._marks.upto)))

    def _create_names_file(self, names: dict[int, str]) -> tuple[File, str]:
        return self._create_metadata("names", encode_record(Names(list(names.items()), [])))

    def _compact_names_file(self) -> None:
        if self._names_file.position <= REWRITE_BYTES + 4 * _ENTRY_BYTES * len(self._names):
            return
        with self._mutex:
            saved = dict(self._names)
        created = self._create_names_file(saved)  # syncs, so appends must not be locked out
        old_file, old_path = self._names_file, self._names_path
        with self._syncing:
            with self._mutex:
                self._names_file, self._names_path = created
                self._write_names(Names(list(self._names.items() - saved.items()), []))
            self._names_file.sync()
            old_file.close()
        self._local.remove(old_path)

    def _create_metadata(self, kind: str, record: bytes) -> tuple[File, str]:
        """Atomically create a "names" or "marks" file with one record, and open it for appending."""
        self._file_number += 1
        name = file_name(kind, self.log.term, self._file_number)
        write_whole(self._local, self._folder, name, record)
        path = f"{self._folder}/{name}"
        return self._local.append(path), path

    def close(self) -> None:
        """Close the files. Rows not yet converted to Parquet stay in write-ahead files for the next writer."""
        with self._mutex:
            is_finished = not self.open_bytes and not self._closed
            if self._guard is not None:
                is_finished = self._guard.close(is_sealed=is_finished)
            # A remaining write-ahead file makes another writer adopt the log, and finish the work.
            if is_finished and not self.tidying.pending_deletions and self._leave_log():
                for path in (self._path, self._names_path, *self._obsolete):
                    self._local.remove(path)
            for file in (self._file, self._names_file, self._marks_file, *self._unsynced):
                file.close()
            self._unsynced = []

    def _leave_log(self) -> bool:
        """Remove the log's record of this writer, and return whether that has succeeded."""
        try:
            if self._is_recorded:
                remove_writer(self.log.disk, self.slot, self.log.term)
        except OSError:
            return False
        return True


def _chunks(rows: Iterable[Rows]) -> Iterator[list[Rows]]:
    """Split write-ahead records into chunks that are converted to Parquet separately, to bound memory use."""
    chunk: list[Rows] = []
    size = 0
    for one in rows:
        # Once decoded, a subscription id takes twice its encoded size, and a client id about four times.
        record_bytes = sum(
            len(hits.payload) + 2 * len(hits.numbers) + 4 * len(hits.clients) for hits in one.matched.hits
        )
        if chunk and size + record_bytes > CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
        chunk.append(one)
        size += record_bytes
    if chunk:
        yield chunk


def _marks_record(marks: WrittenMarks, keys: Iterable[Key]) -> Marks:
    """Build a record of these publishers' last written sequence numbers, skipping publishers no longer tracked."""
    known = [key for key in keys if key in marks.upto]
    unmatched = [(*key, marks.unmatched[key].pairs()) for key in known if key in marks.unmatched]
    return Marks([(*key, marks.upto[key]) for key in known], unmatched)
