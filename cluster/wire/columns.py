"""Helpers for columns: little-endian integer arrays packed into `bytes`.

A numpy call costs about a microsecond regardless of length, and plain Python about 0.05 microseconds per value. Code
that handles match results therefore uses numpy. Code that handles notifications, where a message may hold only one,
uses plain Python.
"""

import mmap
import sys
from array import array
from collections.abc import Iterable
from io import BytesIO
from typing import Any

import numpy as np
from numpy.typing import NDArray

from cluster.messages.ids import SUBSCRIPTION_BITS

U16 = np.dtype("<u2")
U32 = np.dtype("<u4")
U64 = np.dtype("<u8")

Column = NDArray[Any]

MASK_PAGE = 4096  # see `mask_with`


def u16(data: bytes) -> Column:
    return np.frombuffer(data, U16)


def u32(data: bytes) -> Column:
    return np.frombuffer(data, U32)


def u64(data: bytes) -> Column:
    return np.frombuffer(data, U64)


def starts(counts: Column) -> Column:
    """Return the start offsets of consecutive groups with the given sizes, followed by their total, as int64."""
    result = np.zeros(len(counts) + 1, np.int64)
    np.add.accumulate(counts, dtype=np.int64, out=result[1:])
    return result


def mask_with(mask: Column, number: int) -> Column:
    """Return a per-subscription byte array, grown with zeros if necessary so that `number` is a valid index.

    Above MASK_PAGE, the mask becomes an anonymous memory mapping that covers all subscription numbers. The operating
    system allocates only the pages that are written, so high numbers cost no extra memory.
    """
    if number < len(mask):
        return mask
    if number < MASK_PAGE:
        grown = np.zeros(MASK_PAGE, mask.dtype)
    else:
        pages = mmap.mmap(-1, 1 << SUBSCRIPTION_BITS)
        if hasattr(mmap, "MADV_NOHUGEPAGE"):
            pages.madvise(mmap.MADV_NOHUGEPAGE)
        grown = np.frombuffer(pages, mask.dtype)
    grown[: len(mask)] = mask
    return grown


def ranges(first: Column, counts: Column) -> Column:
    """Return the concatenation of `range(first[i], first[i] + counts[i])` for all i, as int64."""
    if not len(counts):
        return np.zeros(0, np.int64)
    ends = np.cumsum(counts, dtype=np.int64)
    ranges: np.ndarray = np.arange(ends[-1]) + np.repeat(first - (ends - counts), counts)
    return ranges


def gather(payload: bytes | memoryview, offsets: Column, chosen: Column) -> bytes:
    """Concatenate the chosen slices of `payload`, where slice i is `payload[offsets[i]:offsets[i + 1]]`."""
    if len(chosen) == len(offsets) - 1 and (not len(chosen) or (chosen[0] == 0 and len(payload) == offsets[-1])):
        # `chosen` is ascending, so this selects every slice in order and needs no copy.
        return bytes(payload)
    begins = offsets[chosen].tolist()
    ends = offsets[chosen + 1].tolist()
    return b"".join([payload[begin:end] for begin, end in zip(begins, ends, strict=True)])


UINT32, UINT64 = "I", "Q"  # type codes of `array`, for `pack` and `unpack`

assert sys.byteorder == "little", "columns are little-endian, and so must the machine be"
assert array(UINT32).itemsize == 4, "a column of uint32 is an array of unsigned ints"
assert array(UINT64).itemsize == 8, "a column of uint64 is an array of unsigned long longs"


def unpack(kind: str, data: bytes) -> list[int]:
    return array(kind, data).tolist()


def pack(kind: str, numbers: Iterable[int]) -> bytes:
    return array(kind, numbers).tobytes()


def cut(payload: bytes, lengths: list[int]) -> list[bytes]:
    if len(lengths) == 1:
        return [payload[: lengths[0]]]
    return list(map(BytesIO(payload).read, lengths))  # twice as fast as slicing


def pick(payload: bytes, lengths: bytes, chosen: Column) -> list[bytes]:
    """Return the slices of `payload` at the indices `chosen`, given all slice lengths as a uint32 column."""
    if 3 * len(chosen) < len(lengths) // 4:  # under a third is chosen, so slice only those
        offsets = starts(u32(lengths))
        bounds = zip(offsets.take(chosen).tolist(), offsets.take(chosen + 1).tolist(), strict=True)
        return [payload[begin:end] for begin, end in bounds]
    slices = np.fromiter(map(BytesIO(payload).read, array(UINT32, lengths)), object, len(lengths) // 4)
    picked: list[bytes] = slices.take(chosen).tolist()
    return picked
