"""A subprocess for a connection point's slow work, such as parsing expensive filters.

It starts with the first task and exits when its stdin closes, which includes the parent being killed. A thread would
hold the GIL, and ProcessPoolExecutor workers outlive a killed parent. Tasks and results are pickled, which is safe
because only these two processes share the pipes.
"""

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

from actors.broker.process.priority import give_way
from cluster.helpers.installation import installed_name

NICENESS = 10
COMMAND = (sys.executable, "-P", "-m", installed_name("actors.broker.runtime.filter_worker"))

log = logging.getLogger("kittiwake")


class Worker:
    """Runs tasks in a subprocess of low priority, one at a time. `purpose` names the work in the log."""

    def __init__(self, purpose: str) -> None:
        self._purpose = purpose
        self._thread = ThreadPoolExecutor(1, "worker")
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = False

    def submit(self, task: Any, done: Callable[[Any], None]) -> None:
        """Call `done` from a thread with the result of `task.run()`, or with None if the subprocess has failed."""
        self._thread.submit(lambda: done(self._result(task)))

    def close(self) -> None:
        self._is_closed = True
        if (process := self._process) is not None:
            process.kill()  # its task may be waiting for object storage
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
        except Exception as error:  # the client must get a reply whatever the error
            if not self._is_closed:
                log.error("the process for %s failed, and will be restarted: %r", self._purpose, error)
            self._end_process()
            return None

    def _end_process(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(OSError), process:
                process.kill()


def serve() -> None:
    """Run the tasks read from stdin and write their results to stdout, until either pipe closes."""
    for number in (signal.SIGINT, signal.SIGHUP):  # the parent gets them too, and stops this process if it must
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(EOFError, BrokenPipeError):
        while True:
            pickle.dump(pickle.load(sys.stdin.buffer).run(), sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    serve()
