"""Writes an exit point's log of matched publications. Appends run on the event loop, and slow work in two threads.

    sync   on request, one fdatasync covers all appends so far and is followed by a Stored event (group commit)
    seal   several times a second, rotates the write-ahead file if due, seals, compacts, applies retention and
           adopts the output of removed slots

On a full disk, an append fails with a NotStored event, and sealing retries later. Any other disk error terminates the
process, and the next incarnation recovers from the files.
"""

from __future__ import annotations

import ctypes
import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pyarrow as pa

from actors.storage.locks import UNSUPPORTED
from cluster.clock import SteadyClock
from cluster.config import Config
from cluster.messages import (
    AdoptOutput,
    AppendOutput,
    Event,
    Instruction,
    NameOutputClients,
    NotStored,
    OutputMarks,
    OutputSealed,
    OutputState,
    ReadOutput,
    SealOutput,
    Stored,
)
from cluster.output.adopting import adopt, join, seal_ended
from cluster.output.disk import Disk, LocalDisk, open_disk
from cluster.output.errors import OutputError
from cluster.output.manifest import Claim, slot_folder
from cluster.output.rows import Row, table_of
from cluster.output.segments import encode_segment
from cluster.output.slot_writer import SlotWriter, is_disk_full
from cluster.output.tidying import TidySettings
from cluster.output.write_ahead import read_marks

STEP_S = 0.2
TIDY_S = 5.0
"""Interval between runs of log compaction and retention.

It applies while no write-ahead file is being converted to Parquet.
"""
FULL_S = 1.0
"""Delay before retrying to convert a write-ahead file to Parquet (sealing) on a full disk."""

log = logging.getLogger("kittiwake")


def output_places(config: Config) -> tuple[Disk, LocalDisk]:
    """Return where the Parquet segments and the write-ahead files are stored. For a local path they are the same.

    Raises:
        OutputError: The location cannot be opened.
    """
    path = config.output.path
    assert path is not None, "no output is configured"
    if "://" not in path:
        disk = LocalDisk(config.directory / Path(path).expanduser())
        return disk, disk
    try:
        return open_disk(path), LocalDisk(config.directory / "output")
    except (ValueError, ImportError, OSError) as error:
        raise OutputError(f"cannot be opened: {error}", file=path) from error


def tidy_settings(config: Config) -> TidySettings:
    output = config.output
    return TidySettings(
        output.compact_below_bytes,
        output.compact_to_bytes,
        output.retention_age_s,
        output.retention_bytes,
        output.grace_s,
    )


def join_output(config: Config) -> ExitStack:
    """Take the shared lock that marks the output log as in use by a running cluster. Close the result to release it.

    The lock stops readers from converting write-ahead files to Parquet. Each exit point holds it too. The launcher's
    lock covers the gap between one exit point's death and the start of its replacement. Raises OutputError if the lock
    cannot be taken.
    """
    try:
        return join(output_places(config)[1])
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in UNSUPPORTED:
            reason += ": the data directory must be on a file system that has locks"
        raise OutputError(reason, file=f"output.path {config.output.path}") from error


def seal_output(config: Config, wait_s: float) -> None:
    """Convert leftover write-ahead files to Parquet after the cluster has stopped.

    Killed or hung exit points leave such files behind. Waits up to `wait_s` for those processes to exit.
    """
    done = seal_ended(*output_places(config), wait_s)
    if done.running:
        log.warning("matched output: a process of the cluster still runs, so what is left is not sealed")
    for slot, reason in done.failed.items():
        log.warning("matched output of slot %d: not all is sealed: %s", slot, reason)


class OutputWriter:
    """Writes one exit point's log of publications and the subscriptions that they matched.

    Args:
        emit: Receives events for the state machine. Called from any thread.
        failed: Called from any thread with the error that stops the writer.
    """

    def __init__(
        self,
        config: Config,
        slot: int,
        claim: Claim,
        *,
        emit: Callable[[Event], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        """Take over the log of the exit point with this number (slot). Raises OutputError or OSError."""
        self._config = config.output
        self._claim = claim
        self._emit = emit
        self._failed = failed
        self._disk, self._local = output_places(config)
        self._holds = join(self._local)
        try:
            owner = self._local.owned(f"{slot_folder(slot)}/owner")
            if owner is not None:  # None while the previous incarnation is still exiting
                self._holds.enter_context(owner)
            self._writer = SlotWriter(self._disk, self._local, slot, claim, tidy_settings(config))
        except BaseException:
            self._holds.close()
            raise
        # Warm up pyarrow, which loads more modules on first use, before anything waits for it.
        encode_segment([table_of(slot, [Row(0, 0, "", 0, 0, None, 0, 0, {"": 0}, [0], [""])])])
        self._wake_sync = threading.Event()
        self._wake_seal = threading.Event()
        self._wanted = 0
        self._number = 0
        self._gathered: list[AppendOutput] = []
        self._errors = 0
        self._full = False
        self._state = OutputState(0, 0, 0, 0, False, 0)
        newest_s = max(
            (one.time_last_us / 1e6 for one in self._writer.log.manifest.segments.values()), default=math.inf
        )
        self._clock, self._read_s = SteadyClock(min(time.time(), newest_s)), time.monotonic()
        self._stopping = False
        self._seal_asked = False
        self._adopt: tuple[int, ...] | None = None
        self._threads = [
            threading.Thread(target=self._guarded, args=(work,), name=name, daemon=True)
            for name, work in (("output sync", self._sync_loop), ("output seal", self._seal_loop))
        ]
        for thread in self._threads:
            thread.start()

    def marks(self) -> OutputMarks:
        """Return the last sequence number written for each publisher, across the logs of all exit points."""
        return OutputMarks(read_marks(self._local, self._disk))

    # On the event loop -------------------------------------------------------------------------------------------

    def perform(self, instruction: Instruction) -> None:
        """Execute an output instruction. Appends are buffered until `flush` or another instruction. Errors are
        fatal.
        """
        if isinstance(instruction, AppendOutput):
            self._gathered.append(instruction)
            return
        self.flush()
        match instruction:
            case NameOutputClients(names, ended):
                self._writer.name_clients(names, ended)
            case ReadOutput():
                self._writer.sync()
                self._emit(self.marks())
            case SealOutput():
                self._seal_asked = True
                self._wake_seal.set()
            case AdoptOutput(slots):
                self._adopt = slots
                self._wake_seal.set()

    def flush(self) -> None:
        """Write the buffered publications to the log.

        If the disk is full, they are reported with NotStored events. Other errors are raised.
        """
        batch, self._gathered = self._gathered, []
        if not batch:
            return
        try:
            self._writer.append([one.matched for one in batch], time.time_ns() // 1000)
        except OSError as error:
            if not is_disk_full(error):
                raise
            self._errors += 1
            self._full = True
            reason = f"overloaded: not in the matched output, {error.strerror or error}"
            for one in batch:
                self._emit(NotStored(one.number, one.matched.rows, reason))
            return
        self._number = batch[-1].number
        self._full = False
        wanted = [one.number for one in batch if one.sync]
        if wanted:
            self._wanted = wanted[-1]
            self._wake_sync.set()

    def close(self) -> None:
        """Convert the remaining write-ahead rows to Parquet, stop the threads and release the files."""
        self.flush()
        self._stopping = True
        self._wake_sync.set()
        self._wake_seal.set()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()
        self._writer.close()
        self._holds.close()

    # On the writer's threads -------------------------------------------------------------------------------------

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:
            self._failed(error)

    def _sync_loop(self) -> None:
        reported = 0
        while not self._stopping:
            self._wake_sync.wait()
            self._wake_sync.clear()
            wanted, number = self._wanted, self._number
            if wanted > reported:
                self._writer.sync()
                reported = number
                self._emit(Stored(number))

    def _seal_loop(self) -> None:
        rotated_s = time.monotonic()
        tidied_s = rotated_s
        while True:
            self._wake_seal.wait(STEP_S)
            self._wake_seal.clear()
            stopping, asked = self._stopping, self._seal_asked
            now_s = time.monotonic()
            large = self._writer.open_bytes >= self._config.segment_bytes
            due = large or asked or stopping or now_s - rotated_s >= self._config.segment_age_s
            try:
                full = self._rotate() if due else None
                if due and full is None:
                    rotated_s = now_s
                # Seal even on a full disk: it frees the write-ahead file, and segments may be on another disk.
                sealed = self._writer.seal_all(self._yield_and_rotate)
                if full is not None:
                    raise full
                self._full = self._full and not sealed
                if asked:
                    self._seal_asked = False
                    self._emit(OutputSealed())
                if not stopping:
                    if sealed or now_s - tidied_s >= TIDY_S:
                        tidied_s = now_s
                        self._tidy()
                    self._adopt_left()
            except OSError as error:
                if not is_disk_full(error):
                    raise
                self._errors += 1
                self._full = True
                log.warning("matched output: %s; trying again in %g s", error, FULL_S)
                if not stopping:
                    time.sleep(FULL_S)
            self._emit_state()
            if stopping:
                return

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
        if self._writer.open_bytes >= self._config.segment_bytes:
            self._rotate()

    def _time_s(self) -> float:
        """Return the current time for deciding which log segments have expired.

        Recent jumps of the system clock are ignored, so that a wrong clock does not delete data.
        """
        before_s, self._read_s = self._read_s, time.monotonic()
        return self._clock.read(time.time(), self._read_s - before_s)

    def _tidy(self) -> None:
        tidying = self._writer.tidying
        known, merged = set(tidying.left), tidying.merged
        tidying.step(self._time_s())
        if tidying.merged > merged:
            give_memory_back()
        for path, reason in tidying.left.items():
            if path not in known:
                log.warning("matched output: %s is left as it is, and not merged: %s", path, reason)

    def _emit_state(self) -> None:
        writer = self._writer
        pending = max(writer.next - writer.log.manifest.next, 0)
        sealed = writer.sealed_rows, writer.sealed_segments, writer.sealed_bytes
        state = OutputState(*sealed, self._errors, self._full, pending)
        if state != self._state:
            self._state = state
            self._emit(state)

    def _adopt_left(self) -> None:
        slots, self._adopt = self._adopt, None
        if slots is not None:
            for slot, reason in adopt(self._disk, self._local, self._claim.run, slots).failed.items():
                log.warning("matched output of slot %d, which has no exit point: %s", slot, reason)


def give_memory_back() -> None:
    """Return the memory used by compaction to the operating system.

    pyarrow's pool and the C allocator cache it per thread, which would double an exit point's memory within an hour.
    """
    pa.default_memory_pool().release_unused()
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc only
    if trim is not None:
        trim(0)
