"""The process that parses a connection point's costly filters
(`cluster/connection_point/subscribing/filter_parsing.py`).

It starts with the first such filter and ends when its stdin closes, so also when the connection point is killed. A
thread would hold the interpreter's lock, and the processes of a ProcessPoolExecutor outlive a parent that is killed.
Tasks and results are pickled; the pipes join these two processes alone.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from actors.background import give_way
from cluster.messages import FilterParsed

NICENESS = 10
COMMAND = (sys.executable, "-P", "-m", "actors.runtime.filter_worker")

log = logging.getLogger("kittiwake")


class FilterWorker:
    """Carries out ParseFilter, one task after the other. tell: takes each FilterParsed; called in a thread."""

    def __init__(self, tell: Callable[[FilterParsed], None]) -> None:
        self._tell = tell
        self._thread = ThreadPoolExecutor(1, "filters")
        self._process: subprocess.Popen[bytes] | None = None

    def parse(self, user: str, task: Any) -> None:
        """Begin a task."""
        self._thread.submit(lambda: self._tell(FilterParsed(user, self._result(task))))

    def close(self) -> None:
        """Cancel the tasks that wait, and end the process."""
        self._thread.shutdown(cancel_futures=True)
        self._end_process()

    def _result(self, task: Any) -> Any:
        try:
            if self._process is None:
                self._process = subprocess.Popen(COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                os.setpriority(os.PRIO_PROCESS, self._process.pid, os.nice(0) + NICENESS)
                give_way(self._process.pid)
            assert self._process.stdin is not None
            assert self._process.stdout is not None
            pickle.dump(task, self._process.stdin)
            self._process.stdin.flush()
            return pickle.load(self._process.stdout)
        except Exception as error:  # whatever it is, the client must get its answer
            log.error("the process for costly filters has failed, and is started anew for the next one: %r", error)
            self._end_process()
            return None

    def _end_process(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(OSError), process:
                process.kill()


def serve() -> None:
    """Run the tasks that come on stdin and write their results to stdout, until either is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the cluster, which ends this process
    with contextlib.suppress(EOFError, BrokenPipeError):
        while True:
            pickle.dump(pickle.load(sys.stdin.buffer).run(), sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    serve()
