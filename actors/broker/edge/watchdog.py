"""Ends an edge whose event loop hangs, so that its service manager restarts it.

The timer of `child_process.exit_if_hung` cannot be used, because it also expires while the process is suspended, or
waits for a hung disk, which no restart cures. Instead, a thread counts its own turns, and tries the disks before it
exits. A computation that holds the GIL stops that thread too, so the kernel also limits the CPU time between its turns.
"""

import asyncio
import contextlib
import faulthandler
import os
import signal
import tempfile
import threading
from pathlib import Path

from actors.broker.process.child_process import HUNG_S
from actors.broker.process.streams import STDERR, drain_streams, original_stderr
from cluster.helpers.files import sync_file

BEATS = 30  # within HUNG_S
BEATS_AFTER_DISK = 5  # the time in which the loop must go on, once the disks are known to work


async def watch_for_hang(directories: list[Path]) -> None:
    """Print all threads' tracebacks and exit if this task does not run for HUNG_S, although the directories work."""
    beat, ended = threading.Event(), threading.Event()

    def watch() -> None:
        missed = 0
        while not ended.wait(HUNG_S / BEATS):
            signal.setitimer(signal.ITIMER_VIRTUAL, HUNG_S)
            missed = 0 if beat.is_set() else missed + 1
            beat.clear()
            if missed == BEATS:
                signal.setitimer(signal.ITIMER_VIRTUAL, 0)
                _sync(directories)  # blocks for as long as a disk hangs
            elif missed > BEATS + BEATS_AFTER_DISK:
                os.write(STDERR, f"the edge has hung for {HUNG_S:g} s, and exits to be restarted\n".encode())
                faulthandler.dump_traceback(STDERR)
                drain_streams()
                os._exit(1)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)

    faulthandler.register(signal.SIGVTALRM, original_stderr(), chain=True)  # the default action then ends the process
    threading.Thread(target=watch, name="watchdog", daemon=True).start()
    try:
        while True:
            beat.set()
            await asyncio.sleep(HUNG_S / BEATS)
    finally:
        ended.set()


def _sync(directories: list[Path]) -> None:
    for directory in directories:
        with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            file.write(b"\0")
            sync_file(file.fileno())
