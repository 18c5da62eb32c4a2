"""A SQLite database that notices damage when it is opened and while it is open, and continues with its sound rows.

The sound rows go to a draft, which is renamed to `NAME.rebuilt` when it is complete. The damaged file is then moved
aside, and the rebuilt one takes its name. After a crash, the next start repeats or finishes these steps.
A file is *sealed* if its rows have checksums (`checksums.py`). Its *record* counts its commits (`commit_records.py`).

A thread calls `watch`, which rebuilds the file if another program damages it. That has one of three outcomes:

    nothing is lost                     transactions continue on the rebuilt file
    the disk is full (`_awaits_space`)  transactions fail as on a full disk, until a later attempt succeeds
    rows are lost, or the repair fails  `is_outdated` is set, and all further transactions fail

A commit is confirmed only if its file is still the one at the path. If the whole directory was replaced, another
process may already be using the new one, so the file is not rebuilt there, and all further transactions fail.
"""

import contextlib
import os
import secrets
import sqlite3
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path

from actors.broker.process.beat import until_next
from actors.broker.storage.checksums import Findings, Layout, examine, keep_totals, seal
from actors.broker.storage.commit_records import CommitRecord, open_record, read_record, record_path
from actors.broker.storage.damage import report_damage, set_aside, withdraw_reports
from actors.broker.storage.database import (
    HEADER_BYTES,
    StoreError,
    connect,
    open_database,
    store_errors,
    transaction,
    without_log,
)
from actors.broker.storage.full_disk import is_disk_full
from cluster.health.verdict import RECOVERED
from cluster.helpers.files import exists, sync_file, sync_folder

WATCH_S, RETRY_S = 1.0, 30.0  # the interval of `watch`, and the longest delay after a failed repair
RECORD_NS = 10_000_000
"""Commits that follow a recorded one this closely are left to the next record, which `watch` writes at the latest."""
_WRITE_VERSION_AT, _WRITE_VERSION_MAX = 18, 2
"""A byte of SQLite's header that its integrity check ignores. A higher value makes the file read-only."""


class CheckedDatabase:
    """An open database, locked exclusively. The constructor raises StoreError.

    Attributes:
        connection: Use it only under `lock` or in a `transaction`, because a repair replaces it.
        damage: The report of the latest repair, or "" if there was none.
        is_outdated: Whether rows were lost while the file was open, so that the owner must load it again.
    """

    def __init__(self, path: Path, layout: Layout, *, timeout_s: float) -> None:
        self._path, self._layout, self._timeout_s = path, layout, timeout_s
        self._rebuilt = Path(f"{path}.rebuilt")
        self.lock = threading.RLock()
        self.damage, self.is_outdated = "", False
        self._next_repair_s = 0.0  # the monotonic time before which `watch` does not repeat a failed repair
        self._awaits_space = False
        self._is_directory_replaced = False
        self._wal_path = f"{path}-wal"
        self._closed = threading.Event()
        with store_errors(path):
            if exists(self._rebuilt):
                self._swap_in_rebuilt(f"{path.name} was damaged, and a crash interrupted its repair; data may be lost")
            self._open(is_sealed=self._repair_at_start())
        threading.Thread(target=_watch, args=(weakref.ref(self), self._closed), name=path.name, daemon=True).start()

    def _repair_at_start(self) -> bool:
        """Repair the file if it is damaged, and return whether it is sealed."""
        path, layout = self._path, self._layout
        record = read_record(path)
        # Without a usable record, start with a random identity. It is never 0, which stands for an unknown one.
        self._record = record if record and record.position else CommitRecord(1 + secrets.randbits(62), 0)
        size = path.stat().st_size if exists(path) else 0
        if size < HEADER_BYTES and (size or record):  # even an unreadable record was created after its database
            # SQLite would take it for a new database, and delete its log.
            self._rebuild(None, record, "it is empty or torn" if exists(path) else "it is missing")
            return True
        is_writable = True
        if size:
            with path.open("rb") as file:
                is_writable = file.read(HEADER_BYTES)[_WRITE_VERSION_AT] <= _WRITE_VERSION_MAX
        with contextlib.closing(connect(path, layout.format, timeout_s=self._timeout_s)) as database:
            findings = examine(database, layout, record)
            findings.reason = findings.reason or ("" if is_writable else "its header is altered")
            if findings.reason:
                try:
                    self._rebuild(database, record, findings.reason)
                except sqlite3.Error as error:
                    if not is_disk_full(error, path.parent):
                        raise
                    # There is no space for a copy. The file is usable only if its owner skips all the bad rows itself.
                    unchecked = (one for one in layout.tables if one not in layout.checked_on_read)
                    has_only_altered_rows = findings.has_loss and not findings.incomplete
                    is_usable = has_only_altered_rows and not any(map(findings.affects, unchecked))
                    if findings.own_record is None or not is_usable:
                        needed_mib = (size >> 20) + 1
                        advice = f"free {needed_mib} MiB for its sound rows, or move it away to start without them"
                        raise StoreError(f"{path} is damaged ({findings.reason}); {advice}") from error
                    self._record = findings.own_record
                    report_damage(path.parent, path.name, "has altered rows; their readings are lost")
                return True
            self._record = findings.own_record or self._record
            has_checksums = findings.own_record is not None
            return has_checksums and without_log(database.execute("PRAGMA user_version").fetchone()[0]) == layout.format

    def _open(self, is_sealed: bool) -> None:
        layout = self._layout
        script = layout.script.partition("CREATE")[0] if is_sealed else layout.script  # if sealed, only the pragmas
        self.connection = open_database(self._path, layout.format, script, timeout_s=self._timeout_s)
        try:
            if not is_sealed:
                self._record = self._next_record()
                seal(self.connection, layout, self._record)
                with contextlib.suppress(sqlite3.Error):  # with a damaged log, it must not pass for an unsealed file
                    self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            keep_totals(self.connection, layout)
            self._record_file = open(open_record(self._path), "wb", buffering=0)  # noqa: SIM115
        except BaseException:
            self.connection.close()
            raise
        self._write_record()
        self._stamps = self._current_stamps()  # `_outside_change` compares with these

    def _next_record(self) -> CommitRecord:
        return CommitRecord(self._record.identity, self._record.position + 1)

    def _write_record(self) -> None:
        self._is_record_synced, self._record_due_ns = False, time.monotonic_ns() + RECORD_NS
        with contextlib.suppress(OSError):  # a record may be behind
            os.pwrite(self._record_file.fileno(), self._record.encode(), 0)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Run the block in one durable transaction, and roll back if it raises. Raises sqlite3.Error."""
        with self.lock:
            self._check_usable()
            if self._awaits_space:
                error = sqlite3.OperationalError("it is damaged, and its repair needs disk space")
                error.sqlite_errorcode = sqlite3.SQLITE_FULL
                raise error
            database, record = self.connection, self._record
            changes, confirmed = database.total_changes, record
            try:
                with transaction(database):
                    yield database
                    if database.total_changes != changes:  # an empty transaction must not cost a sync
                        record = self._next_record()
                        database.execute("UPDATE totals SET total = ? WHERE name = 'position'", (record.position,))
                self._record = record
            finally:
                # Also after a failure, because `watch` relies on the record's time.
                if database.total_changes != changes and time.monotonic_ns() >= self._record_due_ns:
                    self._write_record()
            if self._has_moved():  # only now, because it may have moved during the commit
                if self._is_record_replaced():
                    self._leave_directory(confirmed)
                self.watch()
                self._check_usable()

    def _check_usable(self) -> None:
        if self._is_directory_replaced:
            raise sqlite3.DatabaseError("its directory was replaced while in use, and a restart loads the new one")
        if self.is_outdated:
            raise sqlite3.DatabaseError("it was damaged while in use, and a restart loads its sound rows")

    def _has_moved(self) -> bool:
        """Return whether the write-ahead log, which receives the commits, is no longer the file at its path.

        The database's own file is left to `watch`. If only that is exchanged, the next start notices it.
        """
        _, _, inode = self._stamps[-1]
        try:
            found = os.stat(self._wal_path)
        except OSError:
            return inode is not None
        return (found.st_dev, found.st_ino) != inode

    def _leave_directory(self, confirmed: CommitRecord) -> None:
        """Stop writing to a replaced directory. If a copy replaced it, report that, and record the last commit."""
        self._is_directory_replaced = True
        found = read_record(self._path)
        if found is None or found.identity != confirmed.identity:
            return  # this path is another broker's now
        if found.position < confirmed.position:
            with contextlib.suppress(OSError), open(open_record(self._path), "wb", buffering=0) as file:
                file.write(confirmed.encode())
                sync_file(file.fileno())
        text = "was replaced by a copy of its directory while in use; changes since the copy was made may be lost"
        report_damage(self._path.parent, self._path.name, text)

    def _rebuild(self, source: sqlite3.Connection | None, record: CommitRecord | None, reason: str) -> Findings:
        """Replace the file with one that has the sound rows of `source`."""
        layout, draft = self._layout, Path(f"{self._path}.draft")
        findings = Findings(reason, incomplete=set(layout.tables), is_behind=True)  # without a source, all is lost
        try:
            draft.unlink(missing_ok=True)
            script = layout.script.replace("journal_mode = WAL", "journal_mode = MEMORY")
            with contextlib.closing(open_database(draft, layout.format, script, timeout_s=0)) as copy:
                with transaction(copy):
                    findings = findings if source is None else examine(source, layout, record, copy)
                    lost = layout.repair(copy, findings) if findings.has_loss else ""
                seal(copy, layout, self._next_record())
            draft.rename(self._rebuilt)
        finally:
            draft.unlink(missing_ok=True)
        outcome = f"{lost} may be lost" if lost else RECOVERED
        self._swap_in_rebuilt(f"{self._path.name} was damaged ({reason}); {outcome}", source)
        self._record = self._next_record()
        return findings

    def _swap_in_rebuilt(self, report: str, source: sqlite3.Connection | None = None) -> None:
        self.damage = set_aside(self._path, report)
        if source is not None:
            source.close()  # only now, because SQLite leaves a renamed file and its log as they are
        self._rebuilt.rename(self._path)
        sync_folder(self._path.parent)

    def _current_stamps(self) -> list[tuple[int, int, tuple[int, int] | None]]:
        """Return the time, size and inode of the file and its log. Any error but a missing file is raised."""
        stats = (one.stat() if exists(one) else None for one in (self._path, Path(self._wal_path)))
        # With the device, because a file system's snapshot has the same inode numbers.
        return [(one.st_mtime_ns, one.st_size, (one.st_dev, one.st_ino)) if one else (0, 0, None) for one in stats]

    def watch(self) -> None:
        """Repair the file if another program has changed it, and sync the commit record."""
        reason, begun_s = "", time.monotonic()
        try:
            with self.lock:
                if self._closed.is_set() or self._is_directory_replaced or time.monotonic() < self._next_repair_s:
                    return
                if not self._awaits_reopening and (reason := self._outside_change()):
                    if self._is_record_replaced():
                        self._leave_directory(self._record)
                        return
                    # The open connection still reads a deleted file, and has recent pages in its cache.
                    self.is_outdated |= self._rebuild(self.connection, self._record, reason).has_loss
                    self._record_file.close()
                if self._awaits_reopening:
                    reason = reason or "its copy cannot be opened"
                    self._open(is_sealed=True)
                if self._awaits_space:
                    self._awaits_space = False
                    withdraw_reports(self._path.parent, self._rebuilt.name)
                if read_record(self._path) != self._record:  # it is behind (see RECORD_NS), deleted or altered
                    former, self._record_file = self._record_file, open(open_record(self._path), "wb", buffering=0)  # noqa: SIM115
                    former.close()
                    self._write_record()
                was_synced, self._is_record_synced = self._is_record_synced, True
            if not was_synced:
                with contextlib.suppress(ValueError):  # closed meanwhile
                    sync_file(self._record_file.fileno(), data_only=True)
        except (OSError, sqlite3.Error, StoreError) as error:
            if reason and is_disk_full(error, self._path.parent):
                # The connection may have the only copy, so writers wait. Long attempts are repeated less often.
                self._awaits_space = True
                self._next_repair_s = begun_s + min(10 * (time.monotonic() - begun_s), RETRY_S)
                text = f"needs disk space to replace {self._path.name} ({reason}); a restart before then loses data"
                report_damage(self._path.parent, self._rebuilt.name, text)
            elif reason:  # otherwise the disk is in trouble, which the next write reports
                self.is_outdated, self._next_repair_s = True, time.monotonic() + RETRY_S
                report_damage(self._path.parent, self._path.name, f"is damaged ({reason}), and not repaired: {error}")

    @property
    def _awaits_reopening(self) -> bool:
        """Whether `watch` has rebuilt the file, now or in an earlier call, and has not opened the new one yet."""
        return self._record_file.closed

    def _is_record_replaced(self) -> bool:
        try:
            return not os.path.samestat(record_path(self._path).stat(), os.fstat(self._record_file.fileno()))
        except OSError:
            return False

    def _outside_change(self) -> str:
        """Return how another program has damaged the open file, or "" if none has."""
        stamps = self._current_stamps()
        if stamps == self._stamps:
            return ""
        # Our own writes are hardly later than the record, whose time is from the same coarse clock as the file's.
        own_writes_until_ns = os.fstat(self._record_file.fileno()).st_mtime_ns + 5 * RECORD_NS
        is_suspect = False  # whether the content must be examined
        for (time_ns, size, inode), (_, former_size, former_inode) in zip(stamps, self._stamps, strict=True):
            if inode != former_inode or (former_size and not size):
                return "it was deleted, emptied or replaced while in use"
            has_shrunk = size < former_size and "auto_vacuum" not in self._layout.script  # only that shrinks our files
            is_suspect |= time_ns > own_writes_until_ns or has_shrunk
        if is_suspect:
            self.connection.execute("PRAGMA shrink_memory")  # so that the pages are read from the file
            if reason := examine(self.connection, self._layout, self._record).reason:
                return reason
            # The log's frame headers are read only after a crash, so do not depend on them.
            self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            self._write_record()
        self._stamps = self._current_stamps() if is_suspect else stamps
        return ""

    def close(self) -> None:
        with self.lock:
            self._next_repair_s = 0.0
            self.watch()
            self._closed.set()
            self._record_file.close()
            self.connection.close()


def _watch(reference: weakref.ref[CheckedDatabase], closed: threading.Event) -> None:
    while not closed.wait(until_next(WATCH_S)) and (database := reference()) is not None:
        database.watch()
        del database  # so that an abandoned database can be collected during the wait
