"""Writes an exit point's log of matched publications. Appends run on the event loop, and slow work in two threads.

    sync   on request, one sync covers all appends so far and is followed by a Stored event (group commit);
           also reads the publishers' watermarks during a recovery
    seal   several times a second, rotates the write-ahead file if due, seals, compacts, applies retention and
           adopts the output of removed slots; a cut makes it rotate at once

To *seal* is to convert a closed write-ahead file to a Parquet segment. A *cut* (`CutOutput`) asks to seal all rows so
far, and to report the offset at which they end. A *partial* answer covers only what is sealed. To *scrub* is to
check a local folder's segments for damage. To *adopt* the log of a removed exit point is to seal its remaining rows.

Without a store, the disk counts as full while it still has a reserve for delivery (`cluster/output/space.py`). Before
that, a log with a retention deletes its oldest segments, except those that a sink has yet to read.

On a full disk, an append fails with a NotStored event, and sealing retries later. The rows are dropped unless they are
*owed*: a durable subscription reads them from the output, so each flush retries them. Any other disk error terminates
the process, and the next incarnation recovers from the files.

With a store, no append fails, and both threads wait while the store is unavailable. While segments cannot be written,
sealing retries and rows accumulate in the store. Above `output.backlog_bytes`, the writer reports the output as full.
"""

import ctypes
import errno
import logging
import math
import shutil
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pyarrow as pa
from msgspec.structs import replace

from actors.broker.process.logs import timestamp
from actors.broker.storage.commit_records import CommitRecord, delete_records, open_record, read_record, recorded_files
from actors.broker.storage.damage import report_damage, withdraw_reports
from actors.broker.storage.database import Fenced, StoreError
from actors.broker.storage.idle_slots import IdleSlots
from actors.broker.storage.output_space import OutputSpace
from actors.broker.storage.output_storage import open_storage
from actors.broker.storage.owner_records import output_leases, rival_host
from actors.broker.storage.pauses import Pauses
from actors.broker.storage.waiting import STEP_S_MAX, StoreWait, must_wait
from cluster.config import Config
from cluster.exit_point.matched import owed_part
from cluster.exit_point.release_clock import ReleaseClock
from cluster.health.verdict import SHARED
from cluster.helpers.clock import SteadyClock
from cluster.helpers.files import exists, identity_of
from cluster.helpers.quantities import plural, size_text
from cluster.messages import (
    AdoptOutput,
    AppendOutput,
    ClockSynced,
    CutOutput,
    DiscardOutputMarks,
    Event,
    Instruction,
    NameOutputClients,
    NotStored,
    Offsets,
    OutputClock,
    OutputCut,
    OutputMarks,
    OutputSealed,
    OutputState,
    ReadOutput,
    SealOutput,
    SpareOutput,
    Stamp,
    Stored,
    SyncOutputClock,
)
from cluster.output.adopting import left_behind
from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError
from cluster.output.identity import log_ids
from cluster.output.leases import Leases
from cluster.output.loss_guard import announce_loss
from cluster.output.manifest import DAMAGED, STORE_MARKER, Claim, read_newest, slots_in
from cluster.output.rows import Row, table_of
from cluster.output.scrubbing import Scrubber
from cluster.output.segments import encode_segment
from cluster.output.slot_writer import is_disk_full
from cluster.output.space import Space, oldest_segments
from cluster.output.tidying import TidySettings

STEP_S = 0.2
IDLE_S = 1.0
"""For a local log, the interval of the idle syncing thread, and of the sealing thread while it has no rows."""
TIDY_S = 5.0
"""Interval between runs of compaction and retention while nothing is sealed, and between steps of scrubbing."""
FULL_S = 1.0
"""Delay before retrying to convert a write-ahead file to Parquet (sealing), after an error that may pass."""
WAITING_FILE_BYTES = 1 << 20
"""While object storage is unavailable, smaller write-ahead files are not rotated by age, to limit their number."""
EARLY_FILE_BYTES = 64 << 10
"""While the disk is short of space, smaller write-ahead files are not rotated early, which would free nothing."""
SEALING_PAUSES = 0.4
"""Sealing may pause during this part of a segment's age, or of TIDY_S if that is shorter."""
CUTS_MAX = 4096
"""Maximum pending cuts. An exit point awaits at most one per connection point, so older ones are obsolete."""
MARKS_POLL_S = 0.01
"""The interval at which a recovering exit point checks whether the others have committed their rows to the store."""

log = logging.getLogger("kittiwake")
_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc only; each CDLL creates a class


def tidy_settings(config: Config, leases: Leases | None = None) -> TidySettings:
    output = config.output
    return TidySettings(
        output.compact_below_bytes,
        output.compact_to_bytes,
        output.retention_age_s,
        output.retention_bytes,
        output.grace_s,
        leases=leases,
    )


def seal_output(config: Config, wait_s: float) -> None:
    """Seal what the killed or hung exit points of a stopped cluster have left. Wait up to `wait_s` for their exit."""
    try:
        with closing(open_storage(config)) as storage:
            done = storage.seal_ended(wait_s)
    except StoreError as error:
        log.warning("matched output: what is left is not sealed: %s", error)
        return
    if done.running:
        log.warning("matched output: a process of the cluster still runs, so what is left is not sealed")
    for slot, reason in done.failed.items():
        log.warning("matched output of slot %d: not all is sealed: %s", slot, reason)


class OutputWriter:
    """Writes one exit point's log of publications and the subscriptions that they matched.

    Args:
        emit: Receives events for the state machine. Called from any thread.
        failed: Called from any thread with the error that stops the writer.
        waits: Reports when the constructor or a commit waits for the store.
        stopping: Set this event to make a constructor that waits for the store give up.
    """

    def __init__(
        self,
        config: Config,
        slot: int,
        claim: Claim,
        *,
        emit: Callable[[Event], None],
        failed: Callable[[BaseException], None],
        waits: StoreWait | None = None,
        stopping: threading.Event | None = None,
    ) -> None:
        """Take over the log of the exit point with this number (slot). Raises OutputError, StoreError or OSError."""
        self._config = config.output
        self._has_store = config.store.url is not None
        self._emit = emit
        self._failed = failed
        self._closing = stopping or threading.Event()
        self._read_wait = self._commit_wait = commits = waits or StoreWait(f"matched output {slot}")
        commits.is_remote = self._has_store
        self._storage = open_storage(config, lambda work: self._read_wait.retry(work, self._closing))
        if isinstance(local := self._storage.write_ahead, LocalDisk):
            local.syncing = commits.watched
        # There is a scrubber exactly if the whole output, with its segments, is in one local folder.
        self._scrubber = Scrubber(local) if isinstance(local, LocalDisk) and local is self._storage.disk else None
        self._directory, self._scrubbed_s = config.directory, -math.inf
        try:
            retry = partial(commits.retry, closing=self._closing)
            ids = log_ids(local) if self._scrubber else []  # before the writer replaces a missing ID
            self._leases = retry(partial(output_leases, config, self._storage.disk))
            self._retention = tidy_settings(config, self._leases)
            self._log = self._storage.take_over(slot, claim, self._retention, retry)
            self._writer = self._log.writer
            self._writer.keep_payloads(config.output.payloads)
            self._check_folder(ids)
            if (host := rival_host(config, self._storage.disk)) is not None:
                text = f"is also written by a cluster on {host}, so {SHARED}"
                report_damage(self._directory, str(self._storage.disk), text)
                self._writer.log.record_drop(time.time_ns() // 1000)
        except BaseException:
            self._storage.close()
            raise
        folders = (self._directory, Path(str(local))) if self._scrubber else ()
        self._folders = {path: identity_of(path) for path in folders}
        # From now on, reads report separately, because they succeed while commits wait for a full store.
        self._read_wait = StoreWait(f"the reader of matched output {slot}")
        # Warm up pyarrow, which loads more modules on first use, before anything waits for it.
        encode_segment([table_of(slot, [Row(0, 0, "", 0, 0, None, 0, 0, {"": 0}, [0], [""])])])
        self._idle_slots = IdleSlots(self._storage, slot)
        self._wake_sync = threading.Event()
        self._wake_seal = threading.Event()
        self._pauses = Pauses(self._wake_seal)
        self._space = None  # a store has its own limit, `output.backlog_bytes`
        if isinstance(local, LocalDisk):
            self._space = OutputSpace(local.root, self._directory, self._unsealed_bytes, self._wake_seal.set)
        self._backlogs: tuple[Offsets, ...] | None = None if config.sinks else ()
        """The positions of the sinks that are behind, or None until they are known."""
        self._has_made_way = False  # whether segments have expired early, which is logged once
        self._writer.log.pause = self._pause
        self._sealing_pauses_s = 0.0  # of the latest sealing. The next file is closed that much earlier
        self._is_idle = False  # whether the sealing thread sleeps for IDLE_S, so that an append must wake it
        self._last_to_sync = 0  # the number of the last append that asked for a sync
        self._last_appended = 0  # the number of the last append that was written
        self._unwritten: list[AppendOutput] = []  # the appends that wait for `flush`, all of one epoch
        self._release_clock = ReleaseClock()
        self._written_stamp: Stamp = 0, 0  # of the last append that was written
        self._sealed_stamp: Stamp = 0, 0  # no row up to this stamp waits to be sealed
        self._owed: deque[tuple[AppendOutput, Stamp]] = deque()  # bounded by the publishers' windows
        self._refused: list[NotStored] = []  # the failures that the next `flush` returns
        self._space_wait = StoreWait(f"matched output {slot}")  # logs that owed rows wait for disk space
        self._errors = 0
        self._is_disk_full = False  # whether the last append or sealing has found the disk full
        self._is_sealing = False  # stays set if sealing raises, so that `_free_space` knows what has failed
        self._refuses_appends = False  # whether appends are refused, to leave the freed space to sealing
        self._state = OutputState(0, 0, 0, 0, False, 0)
        segments = self._writer.log.manifest.segments.values()
        newest_s = max((one.time_last_us / 1e6 for one in segments), default=math.inf)
        self._clock, self._clock_read_s = SteadyClock(min(time.time(), newest_s)), time.monotonic()
        self._rotated_s = self._tidied_s = time.monotonic()
        self._seal_asked = False  # whether a SealOutput awaits its OutputSealed
        self._is_leaving = False  # whether a SealOutput has ever arrived
        self._is_adopted = False  # whether another process has taken over the log since then
        self._is_unreachable = False  # whether object storage is unavailable
        self._marks_request: ReadOutput | None = None
        self._adopt_all_but: tuple[int, ...] | None = None  # the active slots, while the others await adoption
        self._cuts: deque[CutOutput] = deque(maxlen=CUTS_MAX)
        self._threads = [
            threading.Thread(target=self._guarded, args=(work,), name=f"output {name}", daemon=True)
            for name, work in (("sync", self._sync_loop), ("seal", self._seal_loop), ("watch", self._watch_loop))
        ]
        for thread in self._threads:
            thread.start()

    def _check_folder(self, ids: list[str]) -> None:
        """Report a local folder that does not continue the log which this data directory wrote to this output.path."""
        log, prefix = self._writer.log, f"output-{zlib.crc32(str(self._config.path).encode()):08x}-"
        self._folder_record = self._directory / f"{prefix}{log.slot}"
        identity, end = read_record(self._folder_record) or (0, 0)  # the CRC of the log's ID, and its last known end
        is_new = log.term == 1  # the term counts the log's writers
        is_other = is_new or (ids and identity not in [zlib.crc32(one.encode()) for one in ids])
        if is_lost := self._scrubber and identity and (is_other or log.manifest.next < end):
            text = "was removed, emptied or replaced: its earlier rows are missing; check that its volume is mounted"
            report_damage(self._directory, str(log.disk), text)
            log.record_drop(time.time_ns() // 1000)
        records = recorded_files(self._directory, "output-*")
        delete_records(*(one for one in records if is_lost or not one.name.startswith(prefix)))
        self._write_folder_record()

    def _write_folder_record(self) -> None:
        with suppress(OSError):  # a record may be behind
            if self._scrubber and (ids := log_ids(self._storage.disk)):
                with open(open_record(self._folder_record), "wb") as file:
                    file.write(CommitRecord(zlib.crc32(ids[0].encode()), self._writer.log.manifest.next).encode())

    def marks(self) -> OutputMarks:
        return OutputMarks(self._log.marks())

    # On the event loop -------------------------------------------------------------------------------------------

    def perform(self, instruction: Instruction) -> None:
        """Execute an instruction. Appends are buffered until `flush` or another instruction. Errors are fatal."""
        if isinstance(instruction, AppendOutput):
            if self._unwritten and self._unwritten[0].matched.epoch != instruction.matched.epoch:
                self._write()
            self._unwritten.append(instruction)
            return
        self._write()
        if isinstance(instruction, ReadOutput | SealOutput):
            self._owed.clear()  # a recovery retransmits them, because they were not acknowledged
        match instruction:
            case NameOutputClients(names, ended):
                with self._commit_wait.watched():
                    self._writer.name_clients(names, ended)
            case SpareOutput(backlogs):
                self._backlogs = backlogs
            case DiscardOutputMarks(publishers):
                with self._commit_wait.watched():
                    self._writer.discard_marks(publishers)
            case ReadOutput():
                self._marks_request = instruction
                self._wake_sync.set()
            case SealOutput():
                self._seal_asked = self._is_leaving = True
                if self._is_adopted:
                    self._confirm_sealed()
                self._wake_seal.set()
            case CutOutput():
                self._cuts.append(instruction)
                self._wake_seal.set()
            case SyncOutputClock(connection_point, request):
                latest = self._release_clock.advance(request.floor or (0, 0))
                self._emit(OutputClock(connection_point, ClockSynced(request, latest)))
            case AdoptOutput(slots):
                self._adopt_all_but = slots
                self._wake_seal.set()

    def flush(self) -> list[NotStored]:
        """Write the buffered publications to the log, and return what a full disk has refused. Raises other errors."""
        if self._unwritten or self._owed or self._space_wait.cause:
            self._write()
        refused, self._refused = self._refused, []
        return refused

    def _write(self) -> None:
        batch, self._unwritten = self._unwritten, []
        # Owed rows keep their stamp, because a cut may already count on it.
        stamp = self._release_clock.stamp(batch[0].matched.epoch, time.time_ns() // 1000) if batch else (0, 0)
        if batch and not self._owed and self._written_stamp <= self._sealed_stamp:
            self._sealed_stamp = stamp[0], stamp[1] - 1  # or a quiet log's last row would hold back a partial cut
        try:
            while self._owed:  # first, because a publisher's rows must stay in order
                owed, owed_stamp = self._owed[0]
                self._append([owed], owed_stamp, is_owed=True)
                self._owed.popleft()
            if self._space_wait.cause:
                self._space_wait.end()
            if batch:
                self._append(batch, stamp)
        except OSError as error:
            if not is_disk_full(error):
                raise
            self._errors += bool(batch)
            self._is_disk_full = True
            if self._owed:  # those of this batch may still fit into the reserve, at the next flush
                self._space_wait.begin(error)
            for one in batch:
                self._refuse(one, stamp, error)

    def _refuse(self, append: AppendOutput, stamp: Stamp, error: OSError) -> None:
        """Keep the owed rows of a failed append for a retry, and drop the others."""
        owed = owed_part(append.matched, append.queues)
        if owed.rows:
            self._owed.append((AppendOutput(append.number, owed, sync=True), stamp))
        if dropped := append.matched.rows - owed.rows:
            self._writer.dropped(time.time_ns() // 1000)
        runs = (run for run in owed.runs if run.skipped < run.count)
        ends = tuple((run.publisher, run.instance, run.first_sequence + run.count - 1) for run in runs)
        reason = f"overloaded: not in the matched output, {error.strerror or error}"
        self._refused.append(NotStored(append.number, dropped, reason, ends))

    def _append(self, batch: list[AppendOutput], stamp: Stamp, *, is_owed: bool = False) -> None:
        if self._refuses_appends:  # or write-ahead files, which never expire, would take all that retention frees
            raise OSError(errno.ENOSPC, "No space left on device")
        if self._space is not None and not self._space.admits(batch, is_owed=is_owed):
            raise OSError(errno.ENOSPC, "No space left on device for the output")
        epoch, released_us = stamp
        with self._commit_wait.watched():
            self._writer.append([replace(one.matched, epoch=epoch) for one in batch], released_us)
        self._last_appended, self._written_stamp = batch[-1].number, stamp
        self._is_disk_full = False
        if self._is_idle:
            self._wake_seal.set()
        if wanted := [one.number for one in batch if one.sync]:
            self._last_to_sync = wanted[-1]
            self._wake_sync.set()

    def close(self) -> None:
        """Convert the remaining write-ahead rows to Parquet, stop the threads and release the files."""
        self.flush()
        self._closing.set()
        self._wake_sync.set()
        self._wake_seal.set()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()
        with closing(self._storage):
            self._log.close()

    # On the writer's threads -------------------------------------------------------------------------------------

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:
            if self._is_leaving and isinstance(error, Fenced):
                self._is_adopted = True  # the process that has taken over seals the rest
                self._confirm_sealed()
            elif not (self._closing.is_set() and must_wait(error)):
                self._failed(error)

    def _watch_loop(self) -> None:
        while not self._closing.wait(STEP_S_MAX):  # a hung disk can block the event loop and both other threads
            self._commit_wait.watch()

    def _sync_loop(self) -> None:
        reported = 0
        answered: ReadOutput | None = None
        keep_alive_s = STEP_S if self._has_store else IDLE_S
        while not self._closing.is_set():
            self._wake_sync.wait(keep_alive_s if self._marks_request is answered else MARKS_POLL_S)
            self._wake_sync.clear()
            to_sync, appended = self._last_to_sync, self._last_appended  # read first: later appends may miss the sync
            if to_sync > reported:
                self._writer.sync()
            self._check_in_place()  # after the sync, during which the directory may have been replaced
            if to_sync > reported:
                reported = appended
                self._emit(Stored(appended))
            request = self._marks_request
            if request is not None and request is not answered and self._log.prepare_marks(request):
                answered = request
                self._emit(OutputMarks(self._log.marks(), request.epoch))
            self._log.keep_alive()

    def _check_in_place(self) -> None:
        """Raise OutputError if a copy has replaced the data directory and the output, while its files are open."""
        if self._folders and all(identity_of(path) not in (None, identity) for path, identity in self._folders.items()):
            text = "was replaced by a copy while in use; rows since the copy was made may be lost"
            report_damage(self._directory, str(self._storage.disk), text)
            announce_loss(self._storage.disk, self._writer.slot)
            raise OutputError(text, file=str(self._storage.disk))

    def _seal_loop(self) -> None:
        while True:
            self._is_idle = not (self._has_store or self._is_disk_full or self._cuts or self._writer.open_bytes)
            self._wake_seal.wait(IDLE_S if self._is_idle else STEP_S)
            self._is_idle = False
            self._wake_seal.clear()
            stopping, asked = self._closing.is_set(), self._seal_asked
            try:
                self._seal_step(asked, stopping)
            except OSError as error:
                if self._has_store:  # the store itself raises StoreError, so the segments' location has failed
                    self._set_unreachable(error)
                    self._writer.mark_closed()
                    if asked:  # the rows are safe in the store, and another exit point will adopt them
                        self._writer.sync()
                        self._confirm_sealed()
                elif is_disk_full(error):
                    self._is_disk_full = True
                    log.warning("matched output: %s; trying again in %g s", error, FULL_S)
                    self._free_space()
                else:
                    raise
                self._errors += 1
                self._emit_state()
                self._closing.wait(FULL_S)
            else:
                self._set_unreachable(None)
                self._emit_state()
            if self._space is not None:
                self._space.step_done()
            if stopping:
                return

    def _free_space(self) -> None:
        """Let sinks read what is sealed, and apply retention. If sealing has failed, it gets the freed space first."""
        self._answer_cuts(list(self._cuts), is_partial=True)
        # Appends stop before space is freed. They stay stopped only if this call or an earlier one has freed some.
        has_freed_earlier = self._refuses_appends
        self._refuses_appends = has_sealing_failed = self._is_sealing
        try:
            has_freed = self._writer.tidying.free(self._retention_time_s(), self._in_the_way())
            self._refuses_appends = has_sealing_failed and (has_freed or has_freed_earlier)
        except OSError as error:
            if not is_disk_full(error):
                raise

    def _unsealed_bytes(self) -> int:
        return self._writer.closed_bytes + self._writer.open_bytes

    def _measure(self) -> Space | None:
        """Measure the disk, if it also holds the segments."""
        return self._space.measure() if self._space is not None and self._scrubber is not None else None

    def _measure_if_short(self) -> Space | None:
        space = self._measure()
        return space if space is not None and space.is_short(self._waiting_bytes()) else None

    def _waiting_bytes(self) -> int:
        return 0 if self._space is None else self._space.waiting_bytes

    def _make_way(self) -> None:
        """Free the disk space for further rows before they need it: that of replaced files first."""
        tidying = self._writer.tidying
        if tidying.pending_deletions and self._measure_if_short():
            tidying.finish()
        if (paths := self._in_the_way()) and tidying.free(self._retention_time_s(), paths) and not self._has_made_way:
            self._has_made_way = True
            text = "matched output of slot %d: the disk is short of space, so the oldest rows are deleted early"
            log.warning(text, self._writer.slot)

    def _in_the_way(self) -> set[str]:
        """Return the paths of this log's segments that must expire early for lack of space."""
        backlogs, disk, own = self._backlogs, self._storage.disk, self._writer.log.manifest
        if not self._retention.has_retention or backlogs is None or (space := self._measure_if_short()) is None:
            return set()
        logs = [own]
        for slot in slots_in(disk):
            if slot != own.slot and left_behind(disk, slot):  # nobody would delete from a log without a writer
                with suppress(OutputError, FileNotFoundError):  # its own writer repairs or replaces its manifest
                    logs.append(read_newest(disk, slot))
        stored_bytes = sum(one.bytes for log in logs for one in log.segments.values())
        shortage = space.shortage(self._waiting_bytes(), stored_bytes)
        return {one.path for one in oldest_segments(logs, backlogs, shortage) if one.slot == own.slot}

    def _answer_cuts(self, cuts: list[CutOutput], *, is_partial: bool = False) -> None:
        for cut in cuts:
            if is_partial and len(slots_in(self._storage.disk)) > 1:
                newest = max(self._writer.log.manifest.segments.values(), key=lambda one: one.last, default=None)
                if newest is None or newest.epoch_last != cut.epoch:
                    continue  # an unsealed row may be of an earlier epoch, and have successors in another log
            epoch, sealed_us = self._sealed_stamp
            sealed_us = sealed_us if is_partial and epoch == cut.epoch else 0
            self._emit(OutputCut(cut.token, self._log_ends(cut.slots), is_partial, sealed_us))
            with suppress(ValueError):
                self._cuts.remove(cut)

    def _seal_step(self, asked: bool, stopping: bool) -> None:
        # The cuts are copied before the rotation. One that arrives later may cover rows in the new file, and has to
        # wait for the next step.
        now_s, cuts = time.monotonic(), list(self._cuts)
        if self._owed:  # they were delivered before the cut's request, so a whole cut must contain them
            self._answer_cuts(cuts, is_partial=True)
            cuts = []
        rotates = asked or stopping or self._needs_rotation(now_s, has_cuts=bool(cuts))
        is_scrub_due = self._scrubber is not None and now_s - self._scrubbed_s >= TIDY_S
        self._is_sealing = True
        if self._scrubber is not None and (rotates or is_scrub_due):
            self._writer.log.repair()
        written_stamp = self._written_stamp  # read first: later appends may miss the rotation
        disk_full = self._rotate() if rotates else None
        if rotates and disk_full is None:
            self._rotated_s = now_s
        if self._is_unreachable:
            self._storage.disk.size(STORE_MARKER)  # fails before any time is spent on encoding a segment
        # Seal even on a full disk: it frees the write-ahead file, and segments may be on another disk.
        is_awaited = asked or stopping or bool(cuts) or disk_full is not None
        self._pauses.begin(0 if is_awaited else SEALING_PAUSES * min(self._config.commit_age_s, TIDY_S))
        sealed = self._writer.seal_all(self._yield_and_rotate)
        if disk_full is not None:
            raise disk_full
        self._is_sealing = self._refuses_appends = False
        if rotates:
            self._sealed_stamp = written_stamp
        if sealed:
            self._is_disk_full, self._sealing_pauses_s = False, self._pauses.taken_s
            self._write_folder_record()
        # Without a rotation, the rows of a cut may still be in the open file.
        self._answer_cuts(cuts if rotates else [])
        if asked or stopping:
            self._writer.tidying.finish()  # before the confirmation, after which the process may be killed
        if asked:
            self._confirm_sealed()
        if not (stopping or self._is_leaving):
            self._make_way()
            if sealed or is_scrub_due or self._is_unreachable or now_s - self._tidied_s >= TIDY_S:
                self._tidied_s = now_s
                self._pauses.begin(0 if is_awaited else min(self._rotation_due_s - time.monotonic(), TIDY_S))
                self._tidy()
                self._idle_slots.step(now_s)
            self._adopt_removed_slots()
            if self._scrubber and is_scrub_due:
                self._scrub(self._scrubber, now_s)

    @property
    def _rotation_due_s(self) -> float:
        return self._rotated_s + self._config.commit_age_s - self._sealing_pauses_s

    def _needs_rotation(self, now_s: float, *, has_cuts: bool) -> bool:
        size, is_old = self._writer.open_bytes, now_s >= self._rotation_due_s
        if size >= self._config.segment_bytes:
            return True
        if self._is_unreachable:  # nothing can be sealed, so frequent rotations would only create many small files
            return is_old and size >= WAITING_FILE_BYTES
        if size >= EARLY_FILE_BYTES and (space := self._measure()) is not None and 4 * size >= space.spare:
            return True  # a segment is smaller, and can expire
        return is_old or has_cuts

    def _scrub(self, scrubber: Scrubber, now_s: float) -> None:
        self._scrubbed_s = now_s
        try:
            for path, text in scrubber.step(self._writer.log.manifest, now_s):
                # A report that the operator deletes must not return, although the next scrub may find the same.
                # The kept copy of the file therefore moves into the report, or an empty record marks it as reported.
                file = Path(str(self._storage.disk), path)
                reported = Path(f"{self._folder_record}-{zlib.crc32(text.encode()):08x}@{file.name}")
                if not read_record(reported) and (report := report_damage(self._directory, file, text)):
                    if exists(kept := file.with_name(DAMAGED + file.name)):
                        Path(shutil.move(kept, report)).touch()
                    else:
                        open(open_record(reported), "wb").close()
            listed = {path.rpartition("/")[2] for path in self._writer.log.manifest.segments}
            for reported in recorded_files(self._directory, "output-*@*"):
                name = reported.name.partition("@")[2]  # a sound copy may have been merged before its check
                if name in scrubber.sound or (name.startswith(f"{self._writer.slot:05d}-") and name not in listed):
                    withdraw_reports(self._directory, name)
                    delete_records(reported)
        except (OSError, OutputError) as error:
            log.warning("matched output: the check for damaged files has failed, and will be repeated: %s", error)

    def _log_ends(self, active: tuple[int, ...]) -> dict[int, int] | None:
        """Return where this log ends and, if `active` is given, where the logs of all other slots end.

        Returns None if one of those logs still has write-ahead files.
        """
        disk, write_ahead = self._storage.disk, self._storage.write_ahead
        removed = [slot for slot in slots_in(write_ahead) if slot not in active] if active else []
        if any(left_behind(write_ahead, slot) for slot in removed):
            self._adopt_all_but = active
            return None
        ends = {slot: read_newest(disk, slot).next for slot in (slots_in(disk) if active else ()) if slot not in active}
        return ends | {self._writer.slot: self._writer.log.manifest.next}

    def _confirm_sealed(self) -> None:
        if self._seal_asked:
            self._seal_asked = False
            self._emit(OutputSealed())

    def _set_unreachable(self, error: OSError | None) -> None:
        if error is not None and not self._is_unreachable:
            log.warning("matched output: rows wait in the store, because object storage is unavailable: %s", error)
        elif error is None and self._is_unreachable:
            log.warning("matched output: object storage is available again")
        self._is_unreachable = error is not None

    def _rotate(self) -> OSError | None:
        """Start a new write-ahead file. Return the error if the disk is full, otherwise None."""
        try:
            self._writer.rotate()
        except OSError as error:
            if is_disk_full(error):
                return error
            raise
        return None

    def _yield_and_rotate(self) -> None:
        """Yield the GIL to the event loop, and rotate the write-ahead file if it has filled up meanwhile."""
        time.sleep(0)
        self._pause()
        if self._writer.open_bytes >= self._config.segment_bytes:
            self._rotate()

    def _pause(self) -> None:
        """Leave the core to the event loop for a while, unless the rows arrive so fast that the thread falls behind."""
        if 2 * self._writer.open_bytes >= self._config.segment_bytes:
            self._pauses.end()
        self._pauses.take()

    def _retention_time_s(self) -> float:
        """Return the time for retention. It ignores recent jumps, so that a wrong clock does not delete data."""
        before_s, self._clock_read_s = self._clock_read_s, time.monotonic()
        return self._clock.read(time.time(), self._clock_read_s - before_s)

    def _tidy(self) -> None:
        tidying = self._writer.tidying
        known, merged, space = set(tidying.skipped), tidying.merged, self._measure()
        has_expired, was_held = bool(tidying.first_expired), bool(tidying.held_bytes)
        tidying.step(self._retention_time_s(), spare_bytes=math.inf if space is None else space.spare // 2)
        if self._leases is not None:
            self._leases.renew()
            if not self._has_store:  # a second cluster with another store is refused without a probe
                self._leases.answer_probe()
        if tidying.held_bytes and not was_held:
            log.warning("matched output of slot %d: expired rows are kept: %s", self._writer.slot, tidying.held_reason)
        if (expired := tidying.first_expired) and not has_expired:
            rows, size = plural(sum(one.rows for one in expired), "row"), size_text(sum(one.bytes for one in expired))
            until = timestamp(max(one.time_last_us for one in expired) / 1e6)
            text = "matched output of slot %d: retention has deleted %s (%s), up to %s; later deletions are not logged"
            log.info(text, self._writer.slot, rows, size, until)
        if tidying.merged > merged:
            give_memory_back()
        for path, reason in tidying.skipped.items():
            if path not in known:
                log.warning("matched output: %s is left as it is, and not merged: %s", path, reason)

    def _emit_state(self) -> None:
        writer = self._writer
        pending = max(writer.next - writer.log.manifest.next, 0)
        sealed = writer.sealed_rows, writer.sealed_segments, writer.sealed_bytes
        backlog_bytes = self._unsealed_bytes()
        is_full = self._is_disk_full or (self._is_unreachable and backlog_bytes >= self._config.backlog_bytes)
        is_full |= self._space is not None and self._space.is_exhausted
        stale_epoch = self._release_clock.stale_epoch(time.time_ns() // 1000)
        state = OutputState(*sealed, self._errors, is_full, pending, self._is_unreachable, backlog_bytes, stale_epoch)
        stored_bytes = backlog_bytes + sum(one.bytes for one in writer.log.manifest.segments.values())
        state = state._replace(held_bytes=writer.tidying.held_bytes, stored_bytes=stored_bytes)
        if (space := self._measure()) is not None:
            # Rounded, or every write of another program to the disk would cause an event.
            state = state._replace(space_bytes=max(space.spare - space.margin, 0) >> 16 << 16)
        if state != self._state:
            self._state = state
            self._emit(state)

    def _adopt_removed_slots(self) -> None:
        slots, self._adopt_all_but = self._adopt_all_but, None
        for slot, reason in self._log.adopt(slots).failed.items():
            log.warning("matched output of slot %d, which has no exit point: %s", slot, reason)


def give_memory_back() -> None:
    """Return the memory used by compaction to the operating system.

    pyarrow's pool and the C allocator cache it per thread, which would double an exit point's memory within an hour.
    """
    pa.default_memory_pool().release_unused()
    if _malloc_trim is not None:
        _malloc_trim(0)
