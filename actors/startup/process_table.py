"""Reads processes and their listening sockets from /proc. Finds nothing on systems without /proc."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

_LISTEN = "0A"


class Listener(NamedTuple):
    pid: int
    host: str
    port: int


def all_pids() -> list[int]:
    return [int(folder.name) for folder in Path("/proc").glob("[0-9]*")]


def parent_of(pid: int) -> int:
    """Return the pid of a process's parent. Raises OSError if the process has exited."""
    return int(Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[1])


def with_descendants(pids: Iterable[int]) -> list[int]:
    """Return these pids and those of all their descendants, parents first."""
    children: dict[int, list[int]] = {}
    for pid in all_pids():
        with contextlib.suppress(OSError):
            children.setdefault(parent_of(pid), []).append(pid)
    found = list(pids)
    for pid in found:  # grows during the loop
        found += children.pop(pid, [])
    return found


def listeners(pids: Iterable[int]) -> Iterator[Listener]:
    """Yield the listening sockets of these processes, skipping exited processes and those of other users."""
    addresses = dict(_listening_sockets())
    for pid in pids:
        with contextlib.suppress(OSError):
            for file in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if address := addresses.get(os.readlink(file)):
                        yield Listener(pid, *address)


def _listening_sockets() -> Iterator[tuple[str, tuple[str, int]]]:
    """Yield each listening socket's link target in /proc/PID/fd, with its host and port."""
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == _LISTEN:
                    digits, _, port = fields[1].partition(":")
                    # the kernel prints words in native byte order
                    words = struct.iter_unpack(">I", bytes.fromhex(digits))
                    host = ipaddress.ip_address(b"".join(struct.pack("=I", *word) for word in words))
                    yield f"socket:[{fields[9]}]", (str(getattr(host, "ipv4_mapped", None) or host), int(port, 16))
