"""Lists the clusters that are starting on this machine, and so have no `run.json` yet."""

import contextlib
import os
from collections.abc import Iterator

import msgspec

from actors.broker.process.process_table import started_at
from actors.broker.startup.run_files import links, running


class Starting(msgspec.Struct, frozen=True):
    name: str
    url: str
    """The configured address, at which the cluster will accept clients."""
    pid: int
    started: int | None
    """The launcher's start time in kernel ticks since boot, to detect pid reuse."""


@contextlib.contextmanager
def listed_as_starting(name: str, url: str) -> Iterator[None]:
    """List this process's cluster for the duration of the block. The list is only a hint, so errors are ignored."""
    pid = os.getpid()
    path = links().with_name("starting") / str(pid)
    with contextlib.suppress(OSError):
        starting()  # deletes the entries of launchers that were killed
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.encode(Starting(name, url, pid, started_at(pid))))
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            path.unlink()


def starting() -> list[Starting]:
    """Return the clusters whose launcher runs, but which do not serve yet."""
    found, serving = [], {one.run.pid for one in running()}
    for path in sorted(links().with_name("starting").glob("*")):
        with contextlib.suppress(OSError, msgspec.DecodeError):
            one = msgspec.json.decode(path.read_bytes(), type=Starting)
            if one.started is None or started_at(one.pid) != one.started:  # it was killed
                path.unlink()
            elif one.pid not in serving:
                found.append(one)
    return found
