"""Describes this machine's processes and their listening sockets.

psutil is imported where it is used, because the client commands need `started_at` and are installed without it.
"""

import calendar
import contextlib
import ipaddress
import os
import subprocess
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cluster.helpers.files import exists

HAS_PROC = exists(Path("/proc/self/stat"))

_START_TIME = 19  # its position in the result of `_stat`


class ListeningProcess(NamedTuple):
    pid: int
    host: str
    port: int


def parents() -> dict[int, int]:
    """Return the pid of each process's parent, by pid."""
    import psutil

    return {process.pid: process.info["ppid"] or 0 for process in psutil.process_iter(["ppid"])}


def started_at(pid: int) -> int | None:
    """Return a process's start time, in a unit that depends on the system, or None if the process has exited.

    `run.json` stores the value. psutil's `create_time` would not do, because on Linux it moves when the clock is set.
    """
    fields = _stat(pid) if HAS_PROC else _ps("-p", str(pid), "-o", "stat=,lstart=").split(maxsplit=1)
    if not fields or fields[0].startswith("Z"):  # a zombie
        return None
    return int(fields[_START_TIME]) if HAS_PROC else calendar.timegm(time.strptime(fields[1]))


def has_process(pid: int) -> bool:
    """Return whether this user has a process with this pid. Cheaper than `started_at`, but true for a zombie."""
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def exit_text(code: int) -> str:
    """Describe how a child process has ended, given its `returncode`."""
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def command_of(pid: int) -> str:
    """Return a process's command line, or "" if the process has exited."""
    import psutil

    with contextlib.suppress(psutil.Error):
        return os.fsencode(" ".join(psutil.Process(pid).cmdline())).decode(errors="replace").strip()
    return ""


def working_directory(pid: int) -> Path | None:
    """Return a process's working directory, or None if the process has exited or is another user's."""
    if HAS_PROC:
        with contextlib.suppress(OSError):
            return Path(f"/proc/{pid}/cwd").readlink()
        return None
    import psutil

    with contextlib.suppress(psutil.Error):
        return Path(psutil.Process(pid).cwd())
    return None


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the state on, or none if the process has exited."""
    with contextlib.suppress(OSError):
        # The state follows the name, which may itself contain parentheses.
        return Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
    return []


def _ps(*arguments: str) -> str:
    with contextlib.suppress(OSError):  # Windows has no `ps`, and runs no broker
        environment = os.environ | {"LC_ALL": "C", "TZ": "UTC"}
        output = subprocess.run(["ps", *arguments], capture_output=True, env=environment).stdout
        return output.decode(errors="replace").strip()
    return ""


def with_descendants(pids: Iterable[int]) -> list[int]:
    """Return these pids and those of all their descendants, parents first."""
    children: dict[int, list[int]] = {}
    for pid, parent in parents().items():
        children.setdefault(parent, []).append(pid)
    found = list(pids)
    for pid in found:  # grows during the loop
        found += children.pop(pid, [])
    return found


def listeners(pids: Iterable[int]) -> Iterator[ListeningProcess]:
    """Yield the listening sockets of these processes, skipping exited processes and those of other users."""
    import psutil

    for pid in pids:
        with contextlib.suppress(psutil.Error):
            for connection in psutil.Process(pid).net_connections("tcp"):
                if connection.status == psutil.CONN_LISTEN:
                    host = ipaddress.ip_address(connection.laddr.ip)
                    yield ListeningProcess(pid, str(getattr(host, "ipv4_mapped", None) or host), connection.laddr.port)
