"""Passes client sockets between the connection points of one machine, over Unix sockets (SCM_RIGHTS).

A message carries the socket and its state. A state that is too large for a message is passed as an anonymous file. The
state is signed with the cluster's secret, and both sides check that the other process has the same user.
"""

import asyncio
import contextlib
import hmac
import logging
import os
import socket
import struct
import tempfile
from collections.abc import Callable
from typing import IO

import msgspec

from actors.broker.listener.siblings import Siblings
from cluster.wire.proxy_header import ProxyHeader

log = logging.getLogger("kittiwake")

WAIT_LIMIT_S, RETRY_S = 10.0, 0.02
"""How long a socket waits for its client to read, or for the other process, and how often it looks."""
PER_TURN = 64
INLINE_BYTES, SIGNATURE_BYTES = 4096, 32
_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


class PassedSocket(msgspec.Struct, array_like=True):
    """What travels with a socket."""

    port: tuple[str, str]
    """The protocol and the listener that accepted it."""
    proxied: ProxyHeader
    is_pinned: bool = False  # whether the client came through a port that the connection points do not share
    state: bytes = b""  # the state machine's encoded state of the client; empty for a new connection
    unread: bytes = b""  # bytes that were read from the socket, but not processed
    has_returned: bool = False
    """Whether passing has failed, so that the sender keeps the socket."""


class SocketPassing:
    """One connection point's end. Calls `adopt` with each socket that arrives. The constructor raises OSError."""

    def __init__(
        self, siblings: Siblings, slot: int, incarnation: int, adopt: Callable[[socket.socket, PassedSocket], object]
    ) -> None:
        self._siblings = siblings
        self._adopt = adopt
        self._loop = asyncio.get_running_loop()
        self._outgoing: dict[int, socket.socket] = {}  # the connections to the other connection points, by slot
        self._listener = siblings.announce(f"slot {slot}", incarnation)
        self._listener.listen()
        self._listener.setblocking(False)
        self._read = {self._listener}  # the sockets that the event loop watches
        self._loop.add_reader(self._listener, self._accept)

    async def send(self, slot: int, client: socket.socket, passed: PassedSocket) -> None:
        """Send a copy of a socket. Raises OSError."""
        data = msgspec.msgpack.encode(passed)
        until_s = self._loop.time() + WAIT_LIMIT_S
        while not self._try_send(slot, client, data):
            if self._loop.time() >= until_s:
                raise TimeoutError
            await asyncio.sleep(RETRY_S)

    def _try_send(self, slot: int, client: socket.socket, data: bytes) -> bool:
        if slot not in self._outgoing:
            self._outgoing[slot] = self._connect(slot)
        other, signature = self._outgoing[slot], self._siblings.sign(data)
        try:
            if len(data) <= INLINE_BYTES:
                socket.send_fds(other, [signature, data], [client.fileno()])
            else:
                with _anonymous_file() as file:
                    file.write(data)
                    file.flush()
                    socket.send_fds(other, [signature], [client.fileno(), file.fileno()])
        except BlockingIOError:
            return False
        except ConnectionError:  # the process has been replaced
            self._outgoing.pop(slot).close()
            return False
        return True

    def _connect(self, slot: int) -> socket.socket:
        for name in self._siblings.names_of(f"slot {slot}"):
            other = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            if not other.connect_ex(name) and _has_same_user(other):
                return other
            other.close()
        raise ConnectionRefusedError("it does not run on this machine under the same user")

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            other, _ = self._listener.accept()
            if not _has_same_user(other):
                other.close()
                return
            other.setblocking(False)
            self._read.add(other)
            self._loop.add_reader(other, self._receive, other)

    def _receive(self, other: socket.socket) -> None:
        for _ in range(PER_TURN):
            try:
                message, descriptors, _, _ = socket.recv_fds(other, SIGNATURE_BYTES + INLINE_BYTES, maxfds=2)
            except BlockingIOError:
                return
            except OSError:
                message, descriptors = b"", []
            if not message:
                self._stop_reading(other)
                return
            signature, data = message[:SIGNATURE_BYTES], message[SIGNATURE_BYTES:]
            if len(descriptors) == 2:
                data = os.pread(descriptors[1], os.fstat(descriptors[1]).st_size, 0)
            if descriptors and hmac.compare_digest(signature, self._siblings.sign(data)):
                client = socket.socket(fileno=descriptors.pop(0))
                client.set_inheritable(False)
                self._adopt(client, msgspec.msgpack.decode(data, type=PassedSocket))
            else:
                log.error("a client was disconnected in a move: no file descriptor is free, or the sender is foreign")
            for descriptor in descriptors:
                os.close(descriptor)

    def _stop_reading(self, other: socket.socket) -> None:
        self._loop.remove_reader(other)
        self._read.remove(other)
        other.close()

    def close(self) -> None:
        for other in list(self._read):
            self._stop_reading(other)
        while self._outgoing:
            self._outgoing.popitem()[1].close()


def _anonymous_file() -> IO[bytes]:
    """Return a file without a name, in memory if possible."""
    # Python lacks the function if it was built against glibc before 2.27, and a sandbox may refuse the call.
    with contextlib.suppress(AttributeError, OSError):
        return open(os.memfd_create("client"), "wb")
    return tempfile.TemporaryFile()


def _has_same_user(other: socket.socket) -> bool:
    _, user, _ = _CREDENTIALS.unpack(other.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(user == os.geteuid())
