"""One lock for all test runs and benchmarks on a machine, which would otherwise starve and distort each other.

`python -m bench.common.machine_lock COMMAND...` runs any other command with the lock.
"""

import contextlib
import fcntl
import os
import sys
from collections.abc import Callable
from pathlib import Path

PATH = Path("/tmp/kittiwake-machine.lock")
"""Not in TMPDIR or the home directory, which differ between users."""
SKIP = "KITTIWAKE_SKIP_LOCK"
"""A process with this variable neither waits nor locks. The holder sets it for its own subprocesses."""


def lock_machine(*, shared: bool = False) -> None:
    """Wait for the lock, and hold it until this process exits.

    Args:
        shared: Run beside other holders that also passed `shared`.
    """
    if os.environ.get(SKIP):
        return
    descriptor = _open()
    # Unlike `flock`, this lock is not inherited, so a leftover child process cannot block the next run.
    mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    try:
        fcntl.lockf(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        holder = os.pread(descriptor, 300, 0).decode(errors="replace")
        print(f"Waiting for {PATH}, last taken by {holder}. Set {SKIP}=1 to run now.", file=sys.stderr, flush=True)
        fcntl.lockf(descriptor, mode)
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, os.fsencode(f"process {os.getpid()} ({' '.join(sys.orig_argv)})"), 0)
    os.set_inheritable(descriptor, True)  # the lock then survives `exec`
    os.environ[SKIP] = "1"


def _open() -> int:
    # In /tmp, Linux refuses O_CREAT on another user's file unless O_EXCL makes it fail as existing.
    with contextlib.suppress(FileExistsError):
        created = os.open(PATH, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        os.fchmod(created, 0o666)
        return created
    return os.open(PATH, os.O_RDWR | os.O_NOFOLLOW)


def run_alone[Result](main: Callable[[], Result]) -> Result:
    """Call a benchmark's `main` once no test or other benchmark runs. A request for help does not wait."""
    if not {"-h", "--help"} & set(sys.argv):
        lock_machine()
    return main()


if __name__ == "__main__":
    lock_machine()
    os.execvp(sys.argv[1], sys.argv[1:])
