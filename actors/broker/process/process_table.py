"""Reads processes and their listening sockets from /proc.

Without /proc, as on macOS, the program `ps` describes the processes, and no listening sockets are found.
"""

import calendar
import contextlib
import ipaddress
import os
import struct
import subprocess
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

HAS_PROC = Path("/proc/self/stat").exists()

_LISTEN = "0A"  # a socket's state in /proc/net/tcp
_PARENT, _START_TIME = 1, 19  # positions in the result of `_stat`


class ListeningProcess(NamedTuple):
    pid: int
    host: str
    port: int


def parents() -> dict[int, int]:
    """Return the pid of each process's parent, by pid."""
    if not HAS_PROC:
        return {int(pid): int(parent) for pid, parent in map(str.split, _ps("-A", "-o", "pid=,ppid=").splitlines())}
    found = {int(folder.name): _stat(int(folder.name)) for folder in Path("/proc").glob("[0-9]*")}
    return {pid: int(fields[_PARENT]) for pid, fields in found.items() if fields}


def started_at(pid: int) -> int | None:
    """Return a process's start time, in a unit that depends on the system, or None if the process has exited."""
    fields = _stat(pid) if HAS_PROC else _ps("-p", str(pid), "-o", "stat=,lstart=").split(maxsplit=1)
    if not fields or fields[0].startswith("Z"):  # a zombie
        return None
    return int(fields[_START_TIME]) if HAS_PROC else calendar.timegm(time.strptime(fields[1]))


def exists(pid: int) -> bool:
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
    if not HAS_PROC:
        return _ps("-ww", "-p", str(pid), "-o", "args=")
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    return ""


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
    addresses = dict(_listening_sockets())
    for pid in pids:
        with contextlib.suppress(OSError):
            for file in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if address := addresses.get(os.readlink(file)):
                        yield ListeningProcess(pid, *address)


def _listening_sockets() -> Iterator[tuple[str, tuple[str, int]]]:
    """Yield each listening socket's link target in /proc/PID/fd, with its host and port."""
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                fields = line.split()  # 1 is the local address, 3 the state, and 9 the inode
                if fields[3] == _LISTEN:
                    digits, _, port = fields[1].partition(":")
                    # the kernel prints words in native byte order
                    words = struct.iter_unpack(">I", bytes.fromhex(digits))
                    host = ipaddress.ip_address(b"".join(struct.pack("=I", *word) for word in words))
                    yield f"socket:[{fields[9]}]", (str(getattr(host, "ipv4_mapped", None) or host), int(port, 16))
