"""Reads the sockets of mostly idle devices once per batch, instead of waking the event loop for each message.

A wakeup costs more CPU time than the message that causes it, and `gathering.py` delays these messages anyway. So the
socket of a client whose message was delayed moves from the event loop to a separate epoll set. While a batch is being
collected, the set is read only at the end. Otherwise the event loop watches the set, and its sockets are read at once.

A polled socket is also written directly, until a write is incomplete. A PUBACK then touches none of the transport's
objects, which have left the processor's cache since the device's last message.

The work is done in phases: all reads before any decryption, and all encryption before any write. Taking turns for each
socket, the kernel and OpenSSL would evict each other's code from the cache.

A socket returns to the event loop when a read from it is not delayed, and before it is paused or closed. The event loop
still handles every error and end of file. Only Linux has epoll; elsewhere no socket ever moves.
"""

import asyncio
import ctypes
import os
import select
import ssl
import time
from collections.abc import Callable

from actors.broker.listener.client_socket import ClientSocket
from actors.broker.listener.tls_socket import TlsSocket, encrypt
from cluster.messages import ClientBytes
from cluster.wire.pieces import LARGE_BYTES

IS_AVAILABLE = hasattr(select, "epoll")
READ_ENDED_MAX = 256
PART_BYTES = 448
"""How much is decrypted per call. Python allocates a result of this size without calling malloc."""


class Polled:
    """What reading and writing one socket needs, in one object, because each further object costs a cache miss."""

    __slots__ = ("client", "descriptor", "incoming", "is_writable", "number", "outgoing", "session", "tls")

    def __init__(self, client: ClientSocket, descriptor: int) -> None:
        self.client, self.number, self.descriptor = client, client.number, descriptor
        self.is_writable = not client.has_unwritten
        """Whether the transport has no bytes that a direct write could overtake."""
        self.session: ssl.SSLObject | None = None
        """None without TLS, in which case the other attributes for TLS are not set."""
        if isinstance(tls := client.transport, TlsSocket):
            self.tls = tls
            self.session, self.incoming, self.outgoing = tls.parts()

    def decrypt(self, records: bytes) -> bytes:
        """Return the content of the complete records. A close_notify or a corrupt record ends the connection."""
        assert self.session is not None, "a connection without TLS"
        self.incoming.write(records)
        content = b""
        try:
            while part := self.session.read(PART_BYTES):
                content += part
                if len(part) < PART_BYTES and not self.incoming.pending:  # faster than catching SSLWantReadError
                    return content
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self.tls.fail(error)
        else:
            self.tls.close()
        return content


class PolledSockets:
    """The client sockets that are read by polling.

    Args:
        take: Receives each read, and returns whether the read was delayed for a batch.
        read_bytes: Maximum size of one read.
    """

    def __init__(self, take: Callable[[ClientBytes], bool], read_bytes: int) -> None:
        self._take = take
        self._read_bytes = read_bytes
        # `os.write` releases the GIL, so each PUBACK could wait for a thread that seals a segment.
        self._write = ctypes.PyDLL(None).write
        self._loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        # Adding an epoll set to another makes the kernel walk all its sockets, which takes 2 ms for 5,000. So the set
        # stays in an intermediate one, which the event loop always watches, and is only switched on and off there.
        try:
            self._switch = select.epoll()
            self._switch.register(self._epoll, 0)
        except OSError:
            self._epoll.close()
            raise
        self._loop.add_reader(self._switch.fileno(), self.poll)
        self._by_descriptor: dict[int, Polled] = {}
        self._by_number: dict[int, Polled] = {}
        self._is_watched = False

    def __len__(self) -> int:
        return len(self._by_number)

    def add(self, client: ClientSocket, descriptor: int) -> None:
        """Take over the reading of a socket from the event loop."""
        try:
            self._epoll.register(descriptor, select.EPOLLIN | select.EPOLLRDHUP)
        except OSError:  # the kernel's limit on watched sockets is reached, so the event loop keeps the socket
            return
        client.pause()
        self._by_descriptor[descriptor] = self._by_number[client.number] = Polled(client, descriptor)

    def release(self, number: int) -> None:
        """Return a connection's socket to the event loop, if the socket is polled."""
        if (polled := self._by_number.pop(number, None)) is not None:
            del self._by_descriptor[polled.descriptor]
            self._epoll.unregister(polled.descriptor)
            polled.client.resume()

    def closed(self, number: int) -> None:
        """Read any remaining bytes of a lost connection, and stop polling its socket.

        The descriptor is still valid, because the event loop closes it only afterwards.
        """
        if number in self._by_number:
            self._read([(self._by_number[number].descriptor, 0)])
            self.release(number)

    def watch(self, is_watched: bool) -> None:
        """Enable or disable reading the polled sockets as soon as data arrives."""
        if is_watched != self._is_watched:
            self._switch.modify(self._epoll, select.EPOLLIN if is_watched else 0)
            self._is_watched = is_watched

    def poll(self) -> None:
        """Read all readable sockets once each. The kernel reports them in order, so a limit would delay the last."""
        self._read(self._epoll.poll(0, len(self._by_number) or 1))

    def write(self, out: dict[int, list[bytes]]) -> dict[int, list[bytes]]:
        """Write the chunks of the polled connections, and return all that is left for the transports."""
        write, rest, writes = self._write, {}, []
        for (number, chunks), polled in zip(out.items(), list(map(self._by_number.get, out)), strict=True):
            if polled is None or not polled.is_writable:
                rest[number] = chunks
                continue
            if (len(chunks[0]) if len(chunks) == 1 else sum(map(len, chunks))) >= LARGE_BYTES:
                polled.is_writable, rest[number] = False, chunks  # a write buffer does not copy them
                continue
            data = b"".join(chunks)
            if polled.session is not None:
                try:
                    data = encrypt(polled.session, polled.outgoing, data)
                except ssl.SSLError as error:
                    polled.tls.fail(error)
                    continue
            writes.append((polled, data))
        for polled, data in writes:
            # libffi widens the length to a whole register. A c_size_t would add half a microsecond.
            if (written := write(polled.descriptor, data, len(data))) < len(data):
                polled.is_writable = False  # the transport takes the rest, and repeats a failed write
                if polled.session is None:
                    rest[polled.number] = [data[max(written, 0) :]]
                else:
                    polled.tls.write_records(data[max(written, 0) :])
        return rest

    def read_ended(self) -> list[int]:
        """Read the sockets that their clients have closed, release them, and return their connection numbers."""
        ended = [(fd, events) for fd, events in self._epoll.poll(0, READ_ENDED_MAX) if events != select.EPOLLIN]
        numbers = [self._by_descriptor[descriptor].number for descriptor, _ in ended]
        self._read(ended)
        for number in numbers:
            self.release(number)
        return numbers

    def _read(self, ready: list[tuple[int, int]]) -> None:
        """Read all these sockets, then decrypt all reads, and then pass them on.

        One read can lead the state machine to pause or close the connection of a later one. That read has left the
        kernel, so it is still passed on, like one that was waiting for its batch.
        """
        by_descriptor, read, read_bytes, now_us = self._by_descriptor, os.read, self._read_bytes, time.time_ns() // 1000
        received, reads = [], []
        for descriptor, _ in ready:
            try:
                received.append(read(descriptor, read_bytes))
            except OSError:
                received.append(b"")
        for polled, data in zip([by_descriptor[descriptor] for descriptor, _ in ready], received, strict=True):
            content = polled.decrypt(data) if data and polled.session is not None else data
            # The NamedTuple constructor takes twice as long as tuple.__new__.
            reads.append(tuple.__new__(ClientBytes, (polled.number, content, now_us)))
        take = self._take
        for one in reads:
            if not one[1] or not take(one):
                self.release(one.connection)

    def close(self) -> None:
        """Return all sockets to the event loop, and close the epoll set."""
        for number in list(self._by_number):
            self.release(number)
        self._loop.remove_reader(self._switch.fileno())
        self._switch.close()
        self._epoll.close()
