"""Measures the disk of an exit point's write-ahead files, and admits the appends that fit (`cluster/output/space.py`).

The event loop calls `admits`, and the sealing thread `measure` and `step_done`.
"""

import shutil
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from cluster.messages import AppendOutput
from cluster.output.space import Space

UNMEASURED_BYTES_MAX = 1 << 20
"""The most that is appended between two measurements, each of which is a system call."""
STEP_WAIT_S = 0.5
"""How long an append that does not fit waits for one step of the sealing thread, which may free some space."""
RUN_BYTES = 64  # the estimated size of a run in a write-ahead record


class OutputSpace:
    """The disk space of one exit point's log.

    Args:
        unsealed: Returns the size of the write-ahead files.
        wake_sealing: Starts a step of the sealing thread.
    """

    def __init__(
        self, folder: Path, data_directory: Path, unsealed: Callable[[], int], wake_sealing: Callable[[], None]
    ) -> None:
        self._folder = folder
        self._is_shared = _device_of(folder) == _device_of(data_directory)
        self._unsealed = unsealed
        self._wake_sealing = wake_sealing
        self._step_done = threading.Event()
        self._unmeasured_bytes = 0  # what may still be appended without a measurement
        self.waiting_bytes = 0
        """The size of the latest append if it did not fit, and otherwise 0."""
        self.is_exhausted = False
        """Whether an append has waited in vain, and none has fitted since. Further ones are then refused at once."""

    def measure(self) -> Space:
        usage = shutil.disk_usage(_existing(self._folder))
        return Space(usage.total, usage.free, self._unsealed(), self._is_shared)

    def step_done(self) -> None:
        self._step_done.set()

    def admits(self, batch: Sequence[AppendOutput], *, is_owed: bool) -> bool:
        """Return whether these rows may be appended. May block briefly, as a write to a slow disk does."""
        size = 0
        for one in batch:
            size += RUN_BYTES * len(one.matched.runs)
            for hits in one.matched.hits:
                size += len(hits.payload) + len(hits.numbers) + len(hits.clients)
        self._unmeasured_bytes -= size
        if self._unmeasured_bytes > 0:
            return True
        if is_owed:
            return self.measure().fits(size, is_owed=True)
        # A burst can outrun the sealing thread. Two steps, because the first may have begun before this append.
        for steps_left in (0,) if self.is_exhausted else (2, 1, 0):
            if (space := self.measure()).fits(size, is_owed=False):
                # Measure again after a small part of the spare space, because other exit points may share the disk.
                self._unmeasured_bytes = min((space.spare - 2 * size) // 16, UNMEASURED_BYTES_MAX)
                self.waiting_bytes, self.is_exhausted = 0, False
                return True
            self.waiting_bytes = size
            if steps_left:
                self._step_done.clear()
                self._wake_sealing()
                self._step_done.wait(STEP_WAIT_S)
        self.is_exhausted = True
        return False


def _existing(folder: Path) -> Path:
    """Return the folder, or its nearest parent if it is missing."""
    return next(one for one in (folder, *folder.parents) if one.is_dir())


def _device_of(folder: Path) -> int:
    return _existing(folder).stat().st_dev
