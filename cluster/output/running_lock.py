"""The file lock that marks a local output log as in use. A cluster shares it; an outside process that seals owns it.

This module does not need pyarrow.
"""

import time
from contextlib import ExitStack

from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError
from cluster.output.manifest import FOLDER

RUNNING = f"{FOLDER}/running"
JOIN_S = 60.0
"""How long a starting exit point waits for another process that is sealing leftover write-ahead files."""
POLL_S = 0.05


def join(local: LocalDisk, wait_s: float = JOIN_S) -> ExitStack:
    """Take the shared `running` lock, which marks the log as in use by a cluster.

    Raises:
        OutputError: An external process is still sealing the log after `wait_s`.
    """
    held = wait_for_lock(local, shared=True, wait_s=wait_s)
    if held is None:
        raise OutputError(f"another process is sealing the log, and did not finish within {wait_s:g} s", file=RUNNING)
    return held


def wait_for_lock(local: LocalDisk, shared: bool, wait_s: float) -> ExitStack | None:
    """Acquire the output log's lock in shared or exclusive mode. Return None after a timeout of `wait_s`."""
    end = time.monotonic() + wait_s
    while (held := local.try_lock(RUNNING, shared=shared)) is None and time.monotonic() < end:
        time.sleep(POLL_S)
    return held
