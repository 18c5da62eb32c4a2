"""Keeps a long-running command independent of its standard streams: a blocked, closed or broken one costs only lines.

`guard_streams` replaces the descriptors of stdout and stderr with pipes that this process always reads. One thread
queues the lines, or counts them if the queue is full, and another writes them to the original stream. A queue in the
log handler would not cover native code, such as Ray's, nor the child processes, which inherit the descriptors.

The guard lasts until the process exits, because a final error message must not block either.
"""

import atexit
import io
import logging
import os
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable

QUEUE_BYTES = 1 << 20
"""Maximum size of the lines that wait for one stream."""
CHUNK_BYTES = 1 << 16
"""Maximum size of one read, and of an unfinished line that is held back."""
DRAIN_S = 2.0
"""How long a starting or exiting process waits for a stream to take the queued lines."""
STDOUT, STDERR = 1, 2
CLOSED = -1

log = logging.getLogger("kittiwake")


class Relay:
    """Copies the lines that are written to the descriptor `inlet` to `target`, and counts those that it cannot.

    Args:
        name: What the log calls the stream.
        carries_log: Whether the report of a loss passes through this relay, and so must wait until `target` works.
    """

    def __init__(self, name: str, target: int, *, carries_log: bool) -> None:
        self.is_terminal = os.isatty(target)
        self.target = target
        self._name = name
        self._carries_log = carries_log
        self._outlet, self.inlet = os.pipe()
        self._changed = threading.Condition()  # guards the fields below, and reads from `_outlet`
        self._unfinished = b""  # the start of a line
        self._chunks: deque[bytes] = deque()  # the first one is being written
        self._queued_bytes = 0
        self._lost = self._reported = 0  # lines since the start
        self._reason = ""  # of the latest loss
        for work in (self._read, self._write):
            threading.Thread(target=work, name=f"{name}{work.__name__}", daemon=True).start()

    def flush(self, deadline_s: float) -> None:
        """Wait until all whole lines so far are written, or until this monotonic time."""
        with self._changed:
            self._changed.wait_for(
                lambda: not self._chunks and not select.select([self._outlet], [], [], 0)[0],
                deadline_s - time.monotonic(),
            )

    def drain(self, deadline_s: float) -> None:
        """Wait until all output so far is written, or until this monotonic time. Report the rest as lost."""
        with self._changed:
            self.flush(deadline_s)
            self._enqueue(self._unfinished)
            self._unfinished = b""
            if not self._changed.wait_for(lambda: not self._chunks, deadline_s - time.monotonic()):
                self._lose(b"".join(self._chunks), "it was not read")
        if not self._carries_log:
            self._report()

    def _read(self) -> None:
        while True:
            select.select([self._outlet], [], [])
            with self._changed:  # so that `drain` finds each byte either in the pipe or in the queue
                if not (data := os.read(self._outlet, CHUNK_BYTES)):
                    return
                data = self._unfinished + data
                end = data.rfind(b"\n") + 1  # whole lines, so that a loss tears none
                if self.is_terminal or len(data) - end >= CHUNK_BYTES:  # a progress bar never ends its line
                    end = len(data)
                self._unfinished = data[end:]
                self._enqueue(data[:end])

    def _enqueue(self, chunk: bytes) -> None:
        if self._queued_bytes + len(chunk) > QUEUE_BYTES:
            self._lose(chunk, "it was not read")
        elif chunk:
            self._chunks.append(chunk)
            self._queued_bytes += len(chunk)
        self._changed.notify_all()

    def _write(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._chunks)
                chunk = self._chunks[0]
            if self._send(chunk) or not self._carries_log:
                self._report(if_caught_up=True)
            with self._changed:  # after the report, so that `drain` waits for that too
                self._queued_bytes -= len(self._chunks.popleft())
                self._changed.notify_all()

    def _send(self, chunk: bytes) -> bool:
        """Write a chunk, however long that takes, and return whether the stream has accepted all of it."""
        while chunk:
            try:
                chunk = chunk[os.write(self.target, chunk) :]
            except BlockingIOError:  # another process has made the shared stream non-blocking
                select.select([], [self.target], [])
            except OSError as error:
                self._lose(chunk, "it is closed" if self.target == CLOSED else str(error.strerror))
                return False
        return True

    def _lose(self, chunk: bytes, reason: str) -> None:
        with self._changed:
            self._lost += chunk.count(b"\n")
            self._reason = reason

    def _report(self, *, if_caught_up: bool = False) -> None:
        with self._changed:
            if self._lost == self._reported or (if_caught_up and len(self._chunks) > 1):
                return
            self._reported = lost = self._lost
        # A total stays right if this line is lost too, or is left to a summary.
        log.error("lines lost on %s since the start: %d (%s)", self._name, lost, self._reason)


class _RelayedText(io.TextIOWrapper):
    """`sys.stdout` or `sys.stderr` of a guarded process, which still shows whether it ends at a terminal."""

    def isatty(self) -> bool:
        return _relays[self.fileno()].is_terminal


_relays: dict[int, Relay] = {}
"""By descriptor, stdout first. Empty unless the streams are guarded."""


def guard_streams() -> None:
    """Make all writes to stdout and stderr succeed at once, also those of later child processes.

    A command calls this before it opens any file, which could otherwise get the number of a closed stream. It does
    nothing in a program that has replaced `sys.stderr`, and so manages the streams itself.
    """
    if _relays or sys.stderr is not sys.__stderr__:
        return
    closed = []
    while (spare := os.open(os.devnull, os.O_RDWR)) <= STDERR:  # `open` returns the lowest free number
        os.set_inheritable(spare, True)
        closed.append(spare)
    os.close(spare)

    def relay(name: str, number: int) -> Relay:
        return Relay(name, CLOSED if number in closed else os.dup(number), carries_log=number == STDERR)

    # One relay keeps the order of the lines on a terminal, or after `2>&1`.
    is_shared = {STDOUT, STDERR}.isdisjoint(closed) and os.path.sameopenfile(STDOUT, STDERR)
    errors = relay("stderr", STDERR)
    _relays.update({STDOUT: errors if is_shared else relay("stdout", STDOUT), STDERR: errors})
    for number, name in ((STDOUT, "stdout"), (STDERR, "stderr")):
        os.dup2(_relays[number].inlet, number)
        encoding = getattr(getattr(sys, name), "encoding", None)  # a closed stream is None
        file = io.BufferedWriter(io.FileIO(number, "w", closefd=False))
        setattr(sys, name, _RelayedText(file, encoding, "backslashreplace", line_buffering=True))
    atexit.register(drain_streams)


def print_first(lines: Iterable[str]) -> None:
    """Print lines to stdout, and wait up to DRAIN_S until it has them, so that they precede what stderr gets next.

    A script may read the URLs on stdout as soon as stderr, or systemd, reports that the broker is ready.
    """
    print(*lines, sep="\n", flush=True)
    if _relays:
        _relays[STDOUT].flush(time.monotonic() + DRAIN_S)


def drain_streams() -> None:
    """Give guarded streams up to DRAIN_S each to take their queued lines. Call this before `os._exit`."""
    for relay in dict.fromkeys(_relays.values()):
        relay.drain(time.monotonic() + DRAIN_S)


def original_stderr() -> int:
    """Return the descriptor of stderr without the relay, which needs the GIL."""
    return _relays[STDERR].target if _relays and _relays[STDERR].target != CLOSED else STDERR


def has_terminal() -> bool:
    """Return whether the original stderr is a terminal that is still open."""
    return os.isatty(original_stderr())


def are_guarded() -> bool:
    return bool(_relays)
