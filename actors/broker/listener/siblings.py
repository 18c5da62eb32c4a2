"""Lets the connection points of one cluster find each other on a machine, without the coordinator.

Each process announces a fact by binding an abstract Unix socket that is named after it. Like a port, such a name
belongs to one network namespace, and the kernel releases it when its process dies. Abstract sockets exist only on
Linux.
"""

import asyncio
import contextlib
import errno
import hashlib
import hmac
import re
import secrets
import socket
from collections.abc import AsyncIterator
from pathlib import Path

from cluster.helpers.files import exists

SOCKET_TABLE = Path("/proc/net/unix")
LOCK_ATTEMPTS, LOCK_PAUSE_S = 500, 0.01


class Siblings:
    """The connection points on this machine that have the same cluster secret."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._signing_key = hmac.digest(secret, b"passed socket", "sha256")

    def is_supported(self) -> bool:
        """Return whether announcements work here. Some sandboxes imitate Linux but hide its table of sockets."""
        try:
            with self.announce("probe"):
                return self.is_announced("probe")
        except OSError:
            return False

    def announce(self, fact: str, number: int = 0) -> socket.socket:
        """Announce a fact, with a number such as a port, until the returned socket is closed. Raises OSError."""
        return _bound(f"{self._prefix(fact)}{number}/{secrets.token_hex(8)}")

    def number_of(self, fact: str) -> int | None:
        """Return the number with which a sibling announces the fact, or None if none does. Raises OSError."""
        found = re.search(rf" @{self._prefix(fact)}(\d+)/".encode(), SOCKET_TABLE.read_bytes())
        return None if found is None else int(found[1])

    def is_announced(self, fact: str) -> bool:
        """Return whether any connection point of this cluster on this machine announces the fact. Raises OSError."""
        return self.number_of(fact) is not None

    def names_of(self, fact: str) -> list[bytes]:
        """Return the addresses of the sockets that announce the fact, highest number first. Raises OSError."""
        found = re.findall(rf" @({self._prefix(fact)}(\d+)/\w+)".encode(), SOCKET_TABLE.read_bytes())
        return [b"\0" + name for name, _ in sorted(found, key=lambda one: -int(one[1]))]

    def sign(self, data: bytes) -> bytes:
        return hashlib.blake2s(data, key=self._signing_key).digest()  # OpenSSL takes longer to set an HMAC up

    def _prefix(self, fact: str) -> str:
        return f"kittiwake/{hmac.new(self._secret, f'sibling {fact}'.encode(), hashlib.sha256).hexdigest()[:32]}/"


@contextlib.asynccontextmanager
async def port_lock(port: int) -> AsyncIterator[None]:
    """Exclude the connection points of all clusters on this machine from binding the port. Raises OSError."""
    for _ in range(LOCK_ATTEMPTS):
        try:
            lock = _bound(f"kittiwake/port/{port}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            await asyncio.sleep(LOCK_PAUSE_S)
        else:
            with lock:
                yield
            return
    raise OSError(errno.EADDRINUSE, "another process does not finish binding the port")


def _bound(name: str) -> socket.socket:
    if not exists(SOCKET_TABLE):
        raise OSError(errno.ENOTSUP, "client_port.shared needs Linux")
    marker = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        marker.bind(f"\0{name}")
    except OSError:
        marker.close()
        raise
    return marker
