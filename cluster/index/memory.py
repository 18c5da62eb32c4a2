"""Buffers that compiled code writes to.

Allocating a numpy array and getting its address takes about 2 us plus page faults, so a `ReusableBuffer` keeps the same
memory from batch to batch.
"""

from typing import Any, cast

import numpy as np

KEPT = 1 << 17
"""Minimum size of a reusable buffer in 64-bit words (1 MiB). Untouched pages cost no memory."""


def address(array: np.ndarray) -> int:
    return int(array.__array_interface__["data"][0])


class Memory:
    """An uninitialised array of `size` 64-bit words at address `at`, with signed, unsigned and byte views."""

    __slots__ = ("at", "octets", "size", "unsigned", "words")

    def __init__(self, size: int) -> None:
        array = np.empty(size, np.int64)
        self.size = size
        self.at = address(array)
        self.words = memoryview(cast(Any, array))  # numpy's type stubs lack the buffer protocol
        self.octets = self.words.cast("B")
        self.unsigned = self.octets.cast("Q")


class ReusableBuffer:
    """Returns the same memory on each `take`, which invalidates the previous contents."""

    __slots__ = ("_memory",)

    def __init__(self) -> None:
        self._memory = Memory(KEPT)

    def take(self, size: int) -> Memory:
        """Return at least `size` words, reallocating if the buffer is too small or more than four times too large."""
        memory = self._memory
        if size <= memory.size <= max(KEPT, 4 * size):
            return memory
        memory = self._memory = Memory(max(KEPT, size + size // 4))
        return memory
