"""Compaction and retention of segments. Offsets never change, and rows only if they are erased.

    merge    adjacent small segments of one day, once there are 16 or their total is no longer small
    split    an old segment whose decoded rows would take too much memory
    expire   the oldest segments, while they are older than `age_s` or the total size exceeds `bytes`
    purge    the segments that have erased readings (`purging.py`)

Replaced files stay for a grace period, for readers with an older manifest, or until the writer stops. A segment is
small only if its file size, row count and decoded size all are. Rows are copied one batch at a time. Unreadable
segments are skipped and reported.
"""

import math
from collections import deque
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import pyarrow as pa

from cluster.output.continuity import segment_named
from cluster.output.decoding import measure, read_batches
from cluster.output.errors import ObjectStorageError, OutputError
from cluster.output.leases import Leases
from cluster.output.manifest import Change, Manifest, Segment, read_newest
from cluster.output.purging import Purging
from cluster.output.slot_log import SlotLog

MERGE_COUNT = 16
"""Once there are this many small segments, they are merged, even if the result is still small."""
UNCOUNTED_ROWS = 16_384
"""The decoded size of a segment with fewer rows is not measured. Even at 64 KiB per row, it is at most 1 GiB."""
SWEEP_S = 600.0
"""Interval between searches for segment files that a replaced writer or a failed upload has left behind."""
FULL_SWEEP_S, RECENT_DAYS = 86_400.0, 2
"""Interval between searches of all days. The others search the newest days, because each day costs a request."""
SPAN_SHARE = 0.25
"""The part of the retention age that a merged segment may span, because its rows expire only with the newest one."""
SPLIT_AT = 4
"""A segment is split if its decoded size exceeds this multiple of `TidySettings.memory_bytes`."""


@dataclass(frozen=True, slots=True)
class TidySettings:
    """Compaction and retention limits; see `config.OutputSettings`."""

    below_bytes: int = 8 << 20  # a smaller file counts as small
    to_bytes: int = 64 << 20  # the maximum total size of the files that are merged into one
    age_s: float | None = None
    bytes: float | None = None
    grace_s: float = 60.0  # how long a replaced file stays readable
    memory_bytes: int = 256 << 20
    """Segments are merged until their decoded size reaches this."""
    rows: int = 1 << 20
    """Segments are merged until their row count reaches this."""
    leases: Leases | None = None
    """The retention of other clusters that write to this log."""

    @property
    def has_retention(self) -> bool:
        return self.age_s is not None or self.bytes is not None

    def expired(self, manifest: Manifest, now_s: float, also: Container[str] = ()) -> Iterator[Segment]:
        """Yield the segments that retention deletes. `also` has the paths of the oldest that go within the limits."""
        total = sum(one.bytes for one in manifest.segments.values())
        for one in sorted(manifest.segments.values(), key=lambda one: (one.first, one.path)):
            is_old = self.age_s is not None and one.time_last_us < (now_s - self.age_s) * 1e6
            # The rows of a release whose default had no size limit wait for their age, so an upgrade deletes nothing.
            awaits_age = self.age_s is not None and one.first < (manifest.inherited or 0)
            is_excess = self.bytes is not None and total > self.bytes and not awaits_age
            if not (is_old or is_excess or one.path in also):
                return
            yield one
            total -= one.bytes

    def agreed(self, manifest: Manifest, now_s: float, expired: list[Segment]) -> tuple[list[Segment], str]:
        """Return those of `expired` that every other cluster would delete too, and why the rest is held."""
        reason = ""
        if self.leases is not None and expired:
            for path, lease in self.leases.others(now_s).items():
                if len(theirs := _expired_by(lease.limits, manifest, now_s)) < len(expired):
                    expired, reason = theirs, self.leases.describe(path, lease)
        return expired, reason


def _expired_by(limits: dict[str, float], manifest: Manifest, now_s: float) -> list[Segment]:
    settings = TidySettings(age_s=limits.get("retention_age_s"), bytes=limits.get("retention_bytes"))
    return list(settings.expired(manifest, now_s))


class _UnreadableError(Exception):
    """A segment is corrupt, or too large to read on this machine."""

    def __init__(self, segment: Segment, reason: str) -> None:
        super().__init__(reason)
        self.segment = segment


class Tidying:
    """Runs compaction and retention for one exit point's log. `merged` counts the merged segments."""

    def __init__(self, log: SlotLog, settings: TidySettings) -> None:
        self._log = log
        self._settings = settings
        self._deletions: deque[tuple[float, str]] = deque()  # (time of deletion, path) of unlisted files, oldest first
        self._swept_s = self._fully_swept_s = -math.inf
        self.merged = 0
        self.skipped: dict[str, str] = {}
        """The reason why each skipped segment could not be merged or purged, by path."""
        self._purging = Purging(log, self.skipped)
        self.first_expired: list[Segment] = []
        """What this writer's retention deleted the first time, for the operator."""
        self.held_bytes, self.held_reason = 0, ""
        """The size of the expired segments that stay for another cluster, and the explanation for the operator."""

    def step(self, now_s: float, *, everything: bool = False, spare_bytes: float = math.inf) -> bool:
        """Run one compaction or retention task, and return False if none was due.

        `now_s` is the Unix time. With `everything`, any two adjacent small segments are merged. A merge writes at
        most `spare_bytes`. Read errors are recorded in `skipped`; write errors raise OSError or FencedError.
        """
        self._log.publish()  # readers must learn that a file is replaced before the file is deleted
        self._unlink(now_s)
        if now_s - self._swept_s >= SWEEP_S:
            is_full_sweep = now_s - self._fully_swept_s >= FULL_SWEEP_S
            self._sweep(now_s, days=None if is_full_sweep else RECENT_DAYS)
            self._swept_s = now_s
            if is_full_sweep:
                self._fully_swept_s = now_s
        count_min = 2 if everything else MERGE_COUNT
        worked = self._expire(now_s) or self._measure_one() or self._merge(now_s, count_min, spare_bytes)
        worked |= self.purge(now_s, spare_bytes)
        self._log.publish()
        return worked

    def purge(self, now_s: float, spare_bytes: float = math.inf) -> bool:
        """Remove erased readings from the next few segments, and return whether any segment was purged.

        Write errors raise OSError or FencedError.
        """
        return self._purging.step(now_s, spare_bytes, lambda path: self._delete_later([path], now_s))

    def finish(self, keep_alive: Callable[[], None] = lambda: None) -> None:
        """Delete this slot's unlisted files without a grace period, before the writer stops.

        The slot may never get another writer, and plain Parquet readers would count the files' rows twice. Kittiwake's
        own readers find the rows in the merged segment. Raises OSError or OutputError.

        Args:
            keep_alive: Called between the requests to the disk, which can add up to many seconds on object storage.
        """
        self._log.publish()
        self._sweep(0, keep_alive)
        if self._deletions:
            # A commit that failed may have reached the manifest's file. Its segment is left to the next writer.
            listed = read_newest(self._log.disk, self._log.slot).segments
            for _, path in self._deletions:
                if path not in listed:
                    keep_alive()
                    self._log.disk.remove(path)
            self._deletions = deque((due_s, path) for due_s, path in self._deletions if path in listed)

    def free(self, now_s: float, also: Container[str] = ()) -> bool:
        """Delete replaced and expired files at once, because the disk is short of space. Raises OSError.

        Returns whether there were any. `also` has the paths of the oldest segments, which expire early.
        """
        pending_before = self.pending_deletions
        self.finish()
        return self._expire(now_s, also, is_disk_full=True) or self.pending_deletions < pending_before

    @property
    def pending_deletions(self) -> int:
        """The number of replaced or expired segment files that are kept a little longer for current readers."""
        return len(self._deletions)

    def _unlink(self, now_s: float) -> None:
        while self._deletions:
            due_s, path = self._deletions[0]
            if due_s > now_s:
                break
            self._log.disk.remove(path)
            self._deletions.popleft()

    def _delete_later(self, paths: list[str], now_s: float) -> None:
        self._deletions.extend((now_s + self._settings.grace_s, path) for path in paths)

    def _sweep(self, now_s: float, keep_alive: Callable[[], None] = lambda: None, days: int | None = None) -> None:
        """Schedule the deletion of orphaned segment files, in the folders of all days or of the newest `days`.

        An orphan is a file of this writer or an earlier one that the manifest does not list. Files of later writers
        are kept, because this writer may have been replaced without knowing it.
        """
        known = self._log.manifest.segments.keys() | {path for _, path in self._deletions}
        slot, term = self._log.slot, self._log.term
        folders = [name for name in self._log.disk.names("") if name.startswith("date=")]
        for folder in folders if days is None else folders[-days:]:
            keep_alive()
            parsed = {
                f"{folder}/{name}": segment_named(name.removeprefix("_")) for name in self._log.disk.names(folder)
            }
            ours = [path for path, one in parsed.items() if one and one.slot == slot and one.term <= term]
            self._delete_later([path for path in ours if path not in known], now_s)

    def _expire(self, now_s: float, also: Container[str] = (), *, is_disk_full: bool = False) -> bool:
        manifest = self._log.manifest
        due = list(self._settings.expired(manifest, now_s, also))
        expired, self.held_reason = self._settings.agreed(manifest, now_s, due)
        self.held_bytes = sum(one.bytes for one in due[len(expired) :])
        if not expired:
            return False
        first = max(manifest.first, *(one.last + 1 for one in expired))
        paths = [one.path for one in expired]
        # The commit needs the files' space. If it fails, readers report the same gap, and they expire again.
        for path in paths if is_disk_full else ():
            self._log.disk.remove(path)
        self._log.commit(Change(why="expire", first=first, next=manifest.next, removed=paths))
        self.first_expired = self.first_expired or expired
        self._delete_later(paths, now_s)
        return True

    def _measure_one(self) -> bool:
        """Measure the decoded size of one large segment that has no memory statistics in the manifest."""
        for one in self._log.manifest.segments.values():
            if not one.memory and one.rows >= UNCOUNTED_ROWS and one.path not in self.skipped:
                break
        else:
            return False
        try:
            size = measure(self._log.disk, one)
        except ObjectStorageError:
            raise  # the segment is not to blame
        except (OutputError, OSError, MemoryError) as error:
            self.skipped[one.path] = _reason(error)
            return True
        measured = msgspec.structs.replace(one, memory=size.memory, step=size.step)
        self._commit("count", [measured], [one])
        return True

    def _merge(self, now_s: float, count_min: int, spare_bytes: float) -> bool:
        group = self._next_group(count_min, min(self._settings.to_bytes, spare_bytes))
        if not group or sum(one.bytes for one in group) > spare_bytes:
            return False
        added: list[Segment] = []
        try:
            for tables in _split(self._read_tables(group), 2 * self._settings.memory_bytes, 2 * self._settings.rows):
                added.append(self._log.write(tables, group[0].date))
        except Exception as error:
            with suppress(OSError):
                for one in added:
                    self._log.disk.remove(one.path)
            if isinstance(error, _UnreadableError):
                self.skipped[error.segment.path] = str(error)
            elif isinstance(error, pa.ArrowException | MemoryError):
                # Writing the merged segment failed, so no single input is to blame.
                self.skipped.update((one.path, _reason(error)) for one in group)
            else:
                raise
            return True
        self._commit("compact", added, group)
        self._delete_later([one.path for one in group], now_s)
        self.merged += len(group)
        return True

    def _commit(self, why: str, added: list[Segment], removed: list[Segment]) -> None:
        manifest, paths = self._log.manifest, [one.path for one in removed]
        self._log.commit(Change(why=why, first=manifest.first, next=manifest.next, added=added, removed=paths))

    def _read_tables(self, group: list[Segment]) -> Iterator[pa.Table]:
        """Yield the rows of these segments in batches. Raises _UnreadableError."""
        for one in group:
            try:
                batches = read_batches(self._log.disk, one)
                while (batch := next(batches, None)) is not None:
                    table = pa.Table.from_batches([batch])
                    del batch  # free it before the next batch is decoded
                    yield table
            except ObjectStorageError:
                raise  # the segment is not to blame
            except (OutputError, OSError, MemoryError) as error:
                raise _UnreadableError(one, _reason(error)) from error

    def _next_group(self, count_min: int, to_bytes: float) -> list[Segment]:
        """Return the next segments to merge, a single segment to split, or an empty list."""
        settings = self._settings
        span_us = math.inf if settings.age_s is None else settings.age_s * 1e6 * SPAN_SHARE
        by_day: dict[str, list[Segment]] = {}
        for each in sorted(self._log.manifest.segments.values(), key=lambda one: (one.first, one.path)):
            if each.memory > SPLIT_AT * settings.memory_bytes and each.path not in self.skipped:
                return [each]
            by_day.setdefault(each.date, []).append(each)
        for segments in by_day.values():
            group: list[Segment] = []  # adjacent small segments
            size = _Size(0, 0, 0)
            for one in segments:
                is_small = one.path not in self.skipped and _Size.of(one).is_small(settings)
                exceeds_span = bool(group) and one.time_last_us - group[0].time_first_us > span_us
                if not is_small or exceeds_span or size.bytes + one.bytes > to_bytes:  # it ends the group
                    if len(group) >= count_min:
                        return group
                    group, size = [], _Size(0, 0, 0)
                if is_small:
                    group.append(one)
                    size = _Size(size.bytes + one.bytes, size.memory + one.memory, size.rows + one.rows)
                    # The merged segment will not be small, so it is never merged again, and there is no reason to wait.
                    if len(group) >= 2 and not size.is_small(settings):
                        return group
            # Merging fewer than `count_min` segments would rewrite the same rows for each new segment.
            if len(group) >= count_min:
                return group
        return []


class _Size(NamedTuple):
    """The file size, decoded size and row count of one or more segments."""

    bytes: int
    memory: int
    rows: int

    @classmethod
    def of(cls, one: Segment) -> _Size:
        return cls(one.bytes, one.memory, one.rows)

    def is_small(self, settings: TidySettings) -> bool:
        return self.bytes < settings.below_bytes and self.memory < settings.memory_bytes and self.rows < settings.rows


def _split(tables: Iterator[pa.Table], memory_bytes: int, rows: int) -> Iterator[Iterator[pa.Table]]:
    """Split tables into groups within the memory and row limits. Consume each group before requesting the next."""
    ahead = next(tables, None)

    def part() -> Iterator[pa.Table]:
        nonlocal ahead
        size = count = 0
        while ahead is not None:
            size += ahead.nbytes
            count += len(ahead)
            if count > len(ahead) and (size > memory_bytes or count > rows):  # a group's first table always fits
                return
            table, ahead = ahead, None
            yield table
            del table
            ahead = next(tables, None)

    while ahead is not None:
        yield part()


def _reason(error: Exception) -> str:
    if isinstance(error, OutputError):
        return error.reason
    if isinstance(error, MemoryError):
        return f"there is not enough memory for it: {error}"
    return (error.strerror if isinstance(error, OSError) else None) or str(error)
