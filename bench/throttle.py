"""Limits processes to a fraction of a core, so that a small machine can benchmark a large cluster.

    with Throttle(share=0.08) as throttle:
        throttle.limit(pids)    # call again whenever slices start or stop

A controller process reads each process's CPU time every PERIOD_S, and sends SIGSTOP and SIGCONT to enforce the share.
This needs Linux, but no privileges. All processes are resumed when the throttle is closed or its owner dies.

Over a second or more, the share is accurate to a few percent if all shares together fit the machine. Latency is not
realistic, because a process alternates between full speed and pauses. At a share of 0.05, a pause lasts 0.1 to 0.2 s,
and `timing.role_lost_ms` must allow for that.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass

PERIOD_S = 0.004
SAVED_S = 0.1
"""An idle process can save up its unused CPU allowance for at most this many seconds, and spend it later."""


def processor_s(pid: int) -> float:
    """Return the processor time of all threads of a process, to the nanosecond. Raises OSError if it is gone."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns


@dataclass
class Allowance:
    """A token bucket for the CPU time of one process. The credit is negative after overuse."""

    share: float
    credit_s: float = 0.0

    def may_run(self, elapsed_s: float, used_s: float) -> bool:
        """Account for an interval; return whether the process may run in the next one."""
        self.credit_s = min(self.credit_s + self.share * elapsed_s - used_s, self.share * SAVED_S)
        return self.credit_s >= 0


class Throttle:
    """Limits each of a set of processes to `share` of a core. A share of 1 disables throttling."""

    def __init__(self, share: float) -> None:
        if not 0 < share <= 1:
            raise ValueError(f"a share of a core is above 0 and at most 1, not {share}")
        self.share = share
        self._controller: subprocess.Popen[bytes] | None = None
        if share < 1:
            # Use a separate session, so that Ctrl-C cannot kill the controller while processes are stopped.
            self._controller = subprocess.Popen(
                [sys.executable, "-I", __file__, str(share)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )

    def limit(self, pids: Iterable[int]) -> None:
        """Throttle exactly these processes from now on; those that are gone are ignored.

        Raises:
            RuntimeError: The controller has ended, for example because it may not signal one of them.
        """
        if self._controller is None:
            return
        assert self._controller.stdin is not None
        assert self._controller.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(self._controller.stdin.fileno(), " ".join(map(str, pids)).encode() + b"\n")
        if not self._controller.stdout.readline():
            raise RuntimeError("the throttle's controller has ended; its error is on standard error")

    def close(self) -> None:
        """Let every process run freely."""
        if self._controller is not None:
            self._controller.communicate()
            self._controller = None

    def __enter__(self) -> Throttle:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Process:
    """A throttled process. Signals are sent through a pidfd, which is safe against pid reuse."""

    def __init__(self, pid: int, share: float) -> None:
        self._pid = pid
        self._used_s = processor_s(pid)
        self._descriptor = os.pidfd_open(pid)
        self._allowance = Allowance(share)
        self._runs = True
        signal.pidfd_send_signal(self._descriptor, 0)

    def control(self, elapsed_s: float) -> None:
        try:
            used_s = processor_s(self._pid)
        except OSError:
            return  # the process has exited
        self._set(runs=self._allowance.may_run(elapsed_s, used_s - self._used_s))
        self._used_s = used_s

    def release(self) -> None:
        self._set(runs=True)
        os.close(self._descriptor)

    def _set(self, *, runs: bool) -> None:
        if runs != self._runs:
            self._runs = runs
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._descriptor, signal.SIGCONT if runs else signal.SIGSTOP)


def _choose(processes: dict[int, _Process], pids: set[int], share: float) -> None:
    for pid in processes.keys() - pids:
        processes.pop(pid).release()
    for pid in pids - processes.keys():
        try:
            processes[pid] = _Process(pid, share)
        except OSError:
            if os.path.exists(f"/proc/{pid}"):
                raise


def _control(share: float) -> None:
    """Throttle the pids listed on the latest line of standard input, until EOF."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    processes: dict[int, _Process] = {}
    before = time.monotonic()
    try:
        while True:
            if select.select([sys.stdin], [], [], PERIOD_S if processes else None)[0]:
                line = sys.stdin.readline()
                if not line:
                    return
                _choose(processes, set(map(int, line.split())), share)
                print(flush=True)
            now = time.monotonic()
            for process in processes.values():
                process.control(now - before)
            before = now
    finally:
        _choose(processes, set(), share)


if __name__ == "__main__":
    _control(float(sys.argv[1]))
