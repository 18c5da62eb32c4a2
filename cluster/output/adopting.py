"""Converts (seals) the write-ahead files of exit points that no longer exist to Parquet segments.

Such files remain after a crash during scale-in, a restart with fewer exit points, or a shutdown. The segments that
those exit points had replaced are deleted too. Two file locks show what is still in use:

    owner      per slot, held by its exit point's process for its lifetime
    running    per log, shared by the launcher and all exit points, and held exclusively while an external process
               seals. It covers the gap in `owner` between a crash and the restart

A writer whose files and locks are in another folder is found by its record in the log (`pairing.py`).
"""

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

from cluster.helpers.files import sync_file
from cluster.output.disk import Disk, LocalDisk, ReadableDisk, local_folder
from cluster.output.errors import FencedError, OutputError
from cluster.output.manifest import STORE_MARKER, Claim, slot_folder, slots_in
from cluster.output.pairing import check_writer
from cluster.output.running_lock import wait_for_lock
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import TidySettings
from cluster.output.write_ahead import file_named


def _write_ahead_files(local: ReadableDisk, slot: int) -> list[str]:
    folder = slot_folder(slot)
    return [f"{folder}/{name}" for name in local.names(folder) if (parts := file_named(name)) and parts.kind == "wal"]


def left_behind(local: ReadableDisk, slot: int) -> bool:
    """Return whether a slot has write-ahead files, as it does while its writer runs and after an unclean stop."""
    return bool(_write_ahead_files(local, slot))


def sync_left_behind(local: LocalDisk, active: Collection[int]) -> None:
    """Flush the write-ahead files of all exit points except the `active` ones to stable storage."""
    for slot in slots_in(local):
        for path in () if slot in active else _write_ahead_files(local, slot):
            # A file that has gone was sealed, which made its rows durable.
            with suppress(FileNotFoundError), (local.root / path).open("rb") as file:
                sync_file(file.fileno())


class Adopted(NamedTuple):
    rows: int
    failed: dict[int, str]
    """By exit point number (slot), the error that prevented converting its write-ahead files to Parquet."""
    running: bool = False
    """Whether the conversion was skipped because a running cluster is using the log."""


def adopt(disk: Disk, local: LocalDisk, run: str, active: Collection[int]) -> Adopted:
    """Convert the write-ahead files of all exit points except the `active` ones to Parquet. Runs in the cluster."""
    rows = 0
    failed: dict[int, str] = {}
    for slot in slots_in(local):
        if slot in active or not left_behind(local, slot):
            continue
        owner = local.try_lock(f"{slot_folder(slot)}/owner")
        if owner is None:
            continue
        with owner:
            try:
                check_writer(disk, local, slot)
                # Under the cluster's own run name, incarnation 0 would be fenced as outdated.
                writer = SlotWriter(disk, local, slot, Claim(f"{run}+", 0))
                try:
                    writer.seal_all()
                    writer.tidying.finish()
                finally:
                    rows += writer.sealed_rows
                    writer.close()
            except FencedError:
                continue  # an exit point has taken over the slot
            except (OutputError, OSError) as error:
                failed[slot] = str(error)  # an error in an abandoned slot must not stop the caller
    return Adopted(rows, failed)


def seal_ended(disk: Disk, local: LocalDisk, wait_s: float = 0.0) -> Adopted:
    """Convert a stopped cluster's write-ahead files to Parquet, so readers see their rows. No-op while a cluster runs.

    Waits up to `wait_s` for the cluster's last processes to exit. I/O errors are returned in `failed`, not raised.
    """
    unsealed = [slot for slot in slots_in(local) if left_behind(local, slot)]
    if not unsealed or disk.size(STORE_MARKER) >= 0:  # the store has imported these files
        return Adopted(0, {})
    try:
        lock = wait_for_lock(local, shared=False, wait_s=wait_s)
        if lock is None:
            return Adopted(0, {}, running=True)
        with lock:
            return adopt(disk, local, "ended", ())
    except OSError as error:
        return Adopted(0, dict.fromkeys(unsealed, str(error)))


def seal_ended_at(place: str) -> Adopted:
    """Convert a stopped cluster's write-ahead files at a local path to Parquet. Remote URIs have none to convert."""
    if (folder := local_folder(place)) is None:
        return Adopted(0, {})
    disk = LocalDisk(folder)
    return seal_ended(disk, disk)


class Compacted(NamedTuple):
    """A description of the compaction of one exit point's log, and whether any part of it failed."""

    text: str
    failed: bool = False


STILL_WRITTEN = Compacted("is written by a running exit point, which merges its segments itself")


def compact(disk: Disk, local: LocalDisk, below_bytes: int, to_bytes: int, grace_s: float) -> dict[int, Compacted]:
    """Convert write-ahead files to Parquet and merge small segments, in every exit point log that has no writer.

    Replaced files stay readable for `grace_s`, and the call returns only after deleting them.
    """
    done: dict[int, Compacted] = {}
    for slot in slots_in(disk):
        owner = local.try_lock(f"{slot_folder(slot)}/owner")
        if owner is None:
            done[slot] = STILL_WRITTEN
            continue
        with owner:
            try:
                check_writer(disk, local, slot)
                settings = TidySettings(below_bytes, to_bytes, grace_s=grace_s)
                done[slot] = compact_slot(SlotWriter(disk, local, slot, Claim("compact", 0), settings), grace_s)
            except (OutputError, OSError) as error:
                done[slot] = Compacted(str(error), failed=True)
    return done


def purge(disk: Disk, local: LocalDisk, slot: int) -> bool:
    """Run `purge_slot` on a log, or return False if it has a writer."""
    owner = local.try_lock(f"{slot_folder(slot)}/owner")
    if owner is None:
        return False
    with owner:
        check_writer(disk, local, slot)
        try:
            return purge_slot(SlotWriter(disk, local, slot, Claim("purge", 0)))
        except FencedError:
            return False  # an exit point has taken over the slot


def purge_slot(writer: SlotWriter, keep_alive: Callable[[], None] = lambda: None) -> bool:
    """Run one step of purging, delete the replaced files, and close the writer.

    Returns whether any segment was purged. Raises OutputError or OSError.
    """
    try:
        writer.seal_all(keep_alive)
        writer.log.pause = keep_alive
        has_advanced = writer.tidying.purge(time.time())
        writer.tidying.finish(keep_alive)
        return has_advanced
    finally:
        writer.close()


def compact_slot(writer: SlotWriter, grace_s: float) -> Compacted:
    """Convert one log's write-ahead files to Parquet, merge its small segments, and close the writer."""
    try:
        segments_before = len(writer.log.manifest.segments)
        offset = writer.log.manifest.next
        writer.seal_all()
        while writer.tidying.step(time.time(), everything=True):
            pass
        while writer.tidying.pending_deletions:
            time.sleep(min(grace_s, 1.0))
            writer.tidying.step(time.time())
        manifest, skipped = writer.log.manifest, writer.tidying.skipped
        text = f"{manifest.next - offset} rows sealed, {segments_before} segments are {len(manifest.segments)}"
        for path, reason in skipped.items():
            text += f"\n  {path} was not merged: {reason}"
        return Compacted(text, failed=bool(skipped))
    finally:
        writer.close()
