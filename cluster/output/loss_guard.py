"""Detects that an earlier writer of an exit point's log may have lost rows that its manifest does not record.

    _kittiwake/slot-00003/boot-TERM        the boot id of the machine that runs the writer of that term (generation)

A power failure loses the rows that were not synced, and a crash on a full disk loses the knowledge that rows were
dropped. Neither can be recorded when it happens, so the writer creates this file beforehand. It truncates the file when
it drops rows, which needs no space, and deletes the file when it has sealed everything.

The next writer assumes a loss if it finds a file without the current boot id. After a mere crash of the process the id
is the same, and the operating system still has all appended rows.
"""

import threading
import time

from cluster.output.disk import Disk, write_whole
from cluster.output.folders import boot_id
from cluster.output.manifest import slot_folder
from cluster.output.slot_log import SlotLog

PREFIX = "boot-"


def announce_loss(local: Disk, slot: int) -> None:
    """Make a log's next writer assume a loss. Raises OSError."""
    write_whole(local, slot_folder(slot), f"{PREFIX}{0:010d}", b"")


class LossGuard:
    """Records lost rows in the output's manifest, even if the exit point dies first. Methods raise OSError."""

    def __init__(self, local: Disk, log: SlotLog) -> None:
        """Record the losses of earlier writers. The rows that were recovered from them must be synced already."""
        self._local, self._log, self._folder = local, log, slot_folder(log.slot)
        self._boot = boot_id().encode()
        self._mutex = threading.Lock()
        self._dropped_us = 0
        """The time of the latest drop that the manifest does not record yet, or 0."""
        name = f"{PREFIX}{log.term:010d}"
        # The names sort by term, so this selects the files of earlier writers.
        earlier = [f"{self._folder}/{one}" for one in local.names(self._folder) if PREFIX <= one < name]
        if any(local.read(path) != self._boot for path in earlier):
            log.record_drop(time.time_ns() // 1000)  # the rows' own times are lost with them
        write_whole(local, self._folder, name, self._boot)
        for path in earlier:
            local.remove(path)
        self._path = f"{self._folder}/{name}"
        self._file = local.append(self._path)

    def dropped(self, time_us: int) -> None:
        """Remember that rows were dropped on a full disk. Safe to call while another thread is in `record`."""
        with self._mutex:
            self._dropped_us = max(self._dropped_us, time_us)
            if self._file.position:
                self._file.cut(0)

    def record(self) -> None:
        """Commit the latest drop to the manifest. Can be retried if the disk was full."""
        if dropped_us := self._dropped_us:
            self._log.record_drop(dropped_us)
            with self._mutex:
                if dropped_us == self._dropped_us:
                    self._file.cut(0)  # an earlier attempt may have written a part
                    self._file.write(self._boot)
                    self._dropped_us = 0

    def close(self, *, is_sealed: bool) -> bool:
        """Close the file. Delete it and return True if all rows are sealed and all drops are recorded."""
        self._file.close()
        if not is_sealed or self._dropped_us:
            return False
        self._local.remove(self._path)
        self._local.sync_folder(self._folder)
        return True
