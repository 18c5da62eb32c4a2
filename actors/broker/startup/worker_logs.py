"""Follows the output of a private Ray instance's workers, and limits the disk space of Ray's log files.

This replaces Ray's log monitor, which is a process of 45 MB and keeps every dead worker's files open. Workers write to
files rather than to a pipe, so that a blocked terminal cannot stall them.
"""

import contextlib
import os
import re
import stat
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path

from actors.broker.process.beat import until_next
from actors.broker.process.process_table import has_process

POLL_S = 0.5
SCAN_POLLS = 10
"""The number of polls of Ray's log folder between two checks for workers that have exited."""
KEPT_WORKERS = 20
"""The number of dead workers whose log files are kept for diagnosis."""
FILE_BYTES = 8 << 20
"""The size at which a log file is emptied. A worker's output is forwarded first."""

_OUTPUT = re.compile(r"worker-(?P<id>[0-9a-f]+)-.*?(?P<pid>\d+)\.(out|err)")
_MARKERS = (":job_id:", ":actor_name:", ":task_name:")
"""The beginnings of the lines that Ray writes for its log monitor."""


class _Output:
    """The file that receives a worker's stdout or stderr."""

    def __init__(self, path: Path, worker: str, pid: int) -> None:
        self.worker, self.pid = worker, pid
        self.descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        self._path = path
        self._offset = 0
        self._partial = b""  # the unfinished last line
        self.may_be_rotated = False

    def lines(self, *, is_last: bool) -> list[str]:
        """Return the new lines. An unfinished line is held back, unless this read is the last."""
        successor = self._open_successor() if self.may_be_rotated else None
        self.may_be_rotated = False
        data = self._partial + self._read()
        if successor is not None:
            os.close(self.descriptor)
            self.descriptor, self._offset = successor, 0
            data += self._read()
        # Workers append, so they continue at the start. Right after a burst, a line could be lost in between.
        if self._offset >= FILE_BYTES and data == self._partial:
            os.ftruncate(self.descriptor, 0)
            self._offset = 0
        *lines, self._partial = data.split(b"\n")
        if is_last and self._partial:
            lines.append(self._partial)
        return [line.decode(errors="replace") for line in lines]

    def _read(self) -> bytes:
        chunks = []
        while chunk := os.pread(self.descriptor, 1 << 16, self._offset):
            self._offset += len(chunk)
            chunks.append(chunk)
        return b"".join(chunks)

    def _open_successor(self) -> int | None:
        """Open the file that has replaced this one, if any. Ray rotates the files if RAY_ROTATION_MAX_BYTES is set."""
        with contextlib.suppress(FileNotFoundError):
            if not os.path.samestat(self._path.stat(), os.fstat(self.descriptor)):
                return os.open(self._path, os.O_RDWR | os.O_NOFOLLOW)
        return None


class WorkerLogs:
    """Passes each line of the workers in Ray's log folder to `show`, together with the worker's pid."""

    def __init__(self, folder: Path, show: Callable[[str, int], None]) -> None:
        self._folder = folder
        self._show = show
        self._outputs: dict[str, _Output] = {}
        self._dead: deque[tuple[str, int]] = deque()  # (worker id, pid) of those whose files are kept, oldest first
        self._changed_ns = 0  # the folder's modification time when it was last listed
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="worker-logs", daemon=True)

    def start(self) -> None:
        """Poll in a thread until `close`."""
        self._thread.start()

    def close(self) -> None:
        """Show the remaining lines, and close the files."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join()
        self.poll(is_last=True)

    def _follow(self) -> None:
        polls = 0
        while not self._closed.wait(until_next(POLL_S)):
            polls += 1
            self.poll(scans=not polls % SCAN_POLLS)

    def poll(self, *, scans: bool = False, is_last: bool = False) -> None:
        """Show the new lines. With `scans`, also close the files of dead workers, and delete the oldest of those."""
        with contextlib.suppress(OSError):  # the next scan tries again
            changed_ns = self._folder.stat().st_mtime_ns
            if scans or is_last or changed_ns != self._changed_ns:
                self._changed_ns = changed_ns
                self._open_new()
            if scans:
                self._empty_long_logs()
        for name, output in list(self._outputs.items()):
            has_ended = is_last or (scans and not has_process(output.pid))
            with contextlib.suppress(OSError):
                for line in output.lines(is_last=has_ended):
                    if not line.startswith(_MARKERS):
                        self._show(line, output.pid)
            if has_ended:
                os.close(self._outputs.pop(name).descriptor)
                if (output.worker, output.pid) not in self._dead:
                    self._dead.append((output.worker, output.pid))
        while not is_last and len(self._dead) > KEPT_WORKERS:
            self._delete(*self._dead.popleft())

    def _open_new(self) -> None:
        for name in sorted(os.listdir(self._folder)):
            if name in self._outputs:
                self._outputs[name].may_be_rotated = True
            elif match := _OUTPUT.fullmatch(name):
                worker, pid = match["id"], int(match["pid"])
                if (worker, pid) not in self._dead:
                    self._outputs[name] = _Output(self._folder / name, worker, pid)

    def _empty_long_logs(self) -> None:
        """Empty Ray's own log files at FILE_BYTES. Ray's processes append to them, so they continue at the start."""
        for path in self._folder.rglob("*"):
            found = path.lstat()  # the target of a link is not Ray's
            if not _OUTPUT.match(path.name) and found.st_size >= FILE_BYTES and stat.S_ISREG(found.st_mode):
                os.truncate(path, 0)

    def _delete(self, worker: str, pid: int) -> None:
        for path in (*self._folder.glob(f"*worker-{worker}*"), *self._folder.glob(f"*events/event_*_{pid}.log")):
            with contextlib.suppress(OSError):
                path.unlink()
