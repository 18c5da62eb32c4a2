"""A compressed set of offsets or sequence numbers, for finding duplicates and gaps."""

from array import array
from bisect import bisect_left

import numpy as np
from pyroaring import BitMap64


class NumberSet:
    """A set of int64 values, stored as a Roaring bitmap. A run of consecutive values takes a few bytes."""

    def __init__(self) -> None:
        self.bitmap = BitMap64()
        """The values as uint64, so that the negative values of a damaged file fit as well."""

    def add(self, numbers: np.ndarray) -> np.ndarray:
        """Add an int64 array, and return the duplicates: values already in the set, or repeated in the array."""
        ordered = np.sort(numbers)
        added = BitMap64(array("Q", ordered.tobytes()))
        known = np.array((self.bitmap & added).to_array(), np.uint64).view(np.int64)
        self.bitmap |= added
        self.bitmap.run_optimize()
        return np.concatenate([ordered[1:][ordered[1:] == ordered[:-1]], known])

    def missing(self, first: int, stop: int) -> tuple[int, int]:
        """Return how many values of range(first, stop) are missing, and the smallest one (`stop` if none is)."""

        def missing_before(end: int) -> int:
            return end - first - self.bitmap.range_cardinality(first, end) if end > first else 0

        count = missing_before(stop)
        return count, first + bisect_left(range(first + 1, stop + 1), 1, key=missing_before) if count else stop
