"""Holds the output that a client's socket has not taken yet, without copying what other clients share.

The transports of uvloop and asyncio keep a reference to the rest of a write, and never a copy. TLS must copy, though.
So a transport gets one slice at a time, and the next only when it has passed all of that to the kernel. A client that
does not read holds one encrypted slice at most. `delivery/write_budget.py` bounds the total.
"""

import asyncio
from collections import Counter, deque

from cluster.connection_point.delivery.write_budget import BUFFERS_BYTES, SMALL_BYTES
from cluster.wire.pieces import LARGE_BYTES, join_small

SLICE_BYTES, ENCRYPTED_SLICE_BYTES = 256 << 10, 64 << 10
"""The size of one write. While memory is scarce, an encrypted one has SMALL_BYTES."""


class WriteBuffers:
    """Counts the memory of a process's write buffers. A large piece counts once, however many of them hold it."""

    def __init__(self) -> None:
        self.held_bytes = 0
        self._holders: Counter[int] = Counter()  # by the `id` of a large piece

    @property
    def is_scarce(self) -> bool:
        return self.held_bytes >= BUFFERS_BYTES

    def hold(self, piece: bytes) -> None:
        if len(piece) >= LARGE_BYTES:
            self._holders[id(piece)] += 1
            if self._holders[id(piece)] > 1:
                return
        self.held_bytes += len(piece)

    def release(self, piece: bytes) -> None:
        if len(piece) >= LARGE_BYTES:
            self._holders[id(piece)] -= 1
            if self._holders[id(piece)]:
                return
            del self._holders[id(piece)]
        self.held_bytes -= len(piece)


class WriteBuffer:
    """The unwritten output of one connection. It exists only while there is any, and must then be discarded."""

    __slots__ = ("_all", "_copied", "_is_encrypted", "_offset", "_pieces", "_transport", "_waiting")

    def __init__(self, all_buffers: WriteBuffers, transport: asyncio.Transport, *, is_encrypted: bool) -> None:
        self._all = all_buffers
        self._transport = transport
        self._is_encrypted = is_encrypted
        self._pieces: deque[bytes] = deque()
        """The first piece stays until the transport has written its last slice, which refers to it."""
        self._offset = 0  # how much of the first piece the transport has been given
        self._waiting = 0  # the bytes of the pieces that it has not been given
        self._copied = 0  # the memory that the transport holds apart from the pieces
        self._count_copied(transport.get_write_buffer_size())

    @property
    def size(self) -> int:
        """The bytes that the kernel has not taken."""
        return self._waiting + self._transport.get_write_buffer_size()

    def extend(self, data: list[bytes]) -> None:
        pieces = self._pieces
        if len(pieces) > 1 and len(pieces[-1]) < LARGE_BYTES:  # or each acknowledgement would take a system call
            data = [last := pieces.pop(), *data]
            self._all.release(last)
            self._waiting -= len(last)
        for piece in join_small(data):
            pieces.append(piece)
            self._all.hold(piece)
            self._waiting += len(piece)

    def write(self) -> None:
        """Write slices until the kernel takes no more."""
        pieces, transport = self._pieces, self._transport
        while not transport.is_closing() and not transport.get_write_buffer_size():
            self._count_copied(0)
            while pieces and self._offset == len(pieces[0]):
                self._all.release(pieces.popleft())
                self._offset = 0
            if not pieces:
                return
            part = memoryview(pieces[0])[self._offset : self._offset + self._slice_bytes]
            self._offset += len(part)
            self._waiting -= len(part)
            self._count_copied(len(part) if self._is_encrypted else 0)
            transport.write(part)

    @property
    def _slice_bytes(self) -> int:
        if not self._is_encrypted:
            return SLICE_BYTES
        return SMALL_BYTES if self._all.is_scarce else ENCRYPTED_SLICE_BYTES

    def _count_copied(self, size: int) -> None:
        self._all.held_bytes += size - self._copied
        self._copied = size

    def discard(self) -> None:
        self._count_copied(0)
        while self._pieces:
            self._all.release(self._pieces.pop())
