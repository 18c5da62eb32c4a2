"""Removes the bytes of erased readings from one slot's segments, a bounded amount per step.

Every segment that a request reaches is checked, whatever its size or age. One with erased readings is written again
with placeholders (`redacting.py`), so it keeps its offsets and its number of rows. Rows that were still in a
write-ahead file are checked once they are sealed. One check applies all requests.
"""

import math
from collections.abc import Callable, Iterator

import pyarrow as pa

from cluster.output import redacting
from cluster.output.decoding import read_batches
from cluster.output.erasures import NO_ERASURES, Purged, read_erasures, read_purged, write_purged
from cluster.output.errors import ObjectStorageError, OutputError
from cluster.output.manifest import FOLDER, Change, Segment
from cluster.output.remote_disk import RemoteDisk
from cluster.output.slot_log import SlotLog

STEP_BYTES, STEP_SEGMENTS = 16 << 20, 32
"""A step ends once it has checked files of this size, or this many."""
REMOTE_POLL_S = 300.0
"""The interval at which object storage, where each request has a price, is searched for new requests."""
RETRY_S = 600.0
"""The time until a segment that could not be purged is tried again."""


class Purging:
    """Purges one exit point's log.

    Args:
        skipped: The reason why each unusable file was left as it is, by path. A step only reports to it.
    """

    def __init__(self, log: SlotLog, skipped: dict[str, str]) -> None:
        self._log = log
        self._skipped = skipped
        self._failed_s: dict[str, float] = {}  # by path, when the last attempt to purge a segment failed
        self._erasures, self._polled_s = NO_ERASURES, -math.inf
        self._purged: Purged | None = None  # read when the log has its first request

    def step(self, now_s: float, spare_bytes: float, replaced: Callable[[str], None]) -> bool:
        """Purge the next segments, and return whether any was purged. Raises OSError or FencedError.

        Args:
            spare_bytes: The free space. A larger segment has to wait.
            replaced: Called with the path of each file that the manifest no longer lists.
        """
        self._poll(now_s)
        if not self._erasures.requests:
            return False
        log = self._log
        if self._purged is None:
            self._purged = read_purged(log.disk, log.slot)
        unpurged = self._erasures.unpurged(log.manifest, self._purged)
        count = checked_bytes = 0
        for segment in unpurged:
            has_just_failed = abs(now_s - self._failed_s.get(segment.path, -math.inf)) < RETRY_S
            if has_just_failed or segment.bytes > spare_bytes - checked_bytes:
                continue
            if (result := self._purge(segment)) is None:
                self._failed_s[segment.path] = now_s
                continue  # uncounted, or a writer that runs only one step would never get past this segment
            if self._failed_s.pop(segment.path, None) is not None:
                self._skipped.pop(segment.path, None)
            self._purged.pop(segment.path, None)
            self._purged[result.path] = self._erasures.digest
            if result is not segment:
                replaced(segment.path)
            count, checked_bytes = count + 1, checked_bytes + segment.bytes
            if count >= STEP_SEGMENTS or checked_bytes >= STEP_BYTES:
                break
        if count:
            self._purged = {path: one for path, one in self._purged.items() if path in log.manifest.segments}
            write_purged(log.disk, log.slot, self._purged)
        return bool(count)

    def _poll(self, now_s: float) -> None:
        if isinstance(self._log.disk, RemoteDisk) and abs(now_s - self._polled_s) < REMOTE_POLL_S:
            return
        try:
            self._erasures = read_erasures(self._log.disk)
        except ObjectStorageError:
            raise
        except (OutputError, OSError) as error:  # readers report it, and the writer must go on
            self._skipped[FOLDER] = str(error)
        self._polled_s = now_s

    def _purge(self, segment: Segment) -> Segment | None:
        """Return the segment that has the same rows without erased readings, or None if this one is unreadable."""
        log, manifest = self._log, self._log.manifest
        try:
            if not self._has_erased(segment):
                return segment
        except ObjectStorageError:
            raise  # the segment is not to blame
        except (OutputError, OSError, MemoryError) as error:
            self._skipped[segment.path] = f"it may have erased readings, but cannot be read: {error}"
            return None
        try:
            written = log.write(self._redacted_tables(segment), segment.date)
        except (pa.ArrowException, MemoryError) as error:
            self._skipped[segment.path] = f"it has erased readings, but cannot be written again: {error}"
            return None
        log.commit(
            Change(why="erase", first=manifest.first, next=manifest.next, added=[written], removed=[segment.path])
        )
        return written

    def _has_erased(self, segment: Segment) -> bool:
        for rows in read_batches(self._log.disk, segment, columns=list(redacting.COLUMNS)):
            self._log.pause()
            if redacting.redacted(rows, self._erasures.devices) is not rows:
                return True
        return False

    def _redacted_tables(self, segment: Segment) -> Iterator[pa.Table]:
        for rows in read_batches(self._log.disk, segment):
            yield pa.Table.from_batches([redacting.redacted(rows, self._erasures.devices)])
