"""The result of matching a batch: the matching subscriptions, grouped by publication and client."""

import struct
from collections.abc import Sequence
from functools import cached_property

import numpy as np
import numpy.typing as npt

from cluster.index import kernels
from cluster.index.memory import Memory, address

HEAD = 6
"""Size of a match result's header in 64-bit words (`search.HITS_BYTES`)."""


class Hits:
    """The (publication, client, subscription) matches of a batch, sorted and without duplicates.

    The hits of one publication for one client form a run. `subscription`, `publication` and `client` have one element
    per hit. If the hits were written to a reusable buffer, they are valid only until its next use.
    """

    subscription: npt.NDArray[np.uint64]
    runs: npt.NDArray[np.int64]
    """One row for each publication and client with matches: (publication, client, index of the first match)."""
    count: int  # of hits
    run_count: int

    def __init__(self, subscription: npt.NDArray[np.uint64], runs: npt.NDArray[np.int64]) -> None:
        self.subscription = np.ascontiguousarray(subscription, np.uint64)
        self.runs = np.ascontiguousarray(runs, np.int64)
        self.count = len(subscription)
        self.run_count = len(runs)

    @staticmethod
    def of(
        publication: npt.NDArray[np.uint32],
        client: npt.NDArray[np.int64],
        subscription: npt.NDArray[np.uint64],
    ) -> Hits:
        """Build the result from sorted arrays of publications, clients and subscription ids, one element per match."""
        new = np.ones(len(publication), np.bool_)
        new[1:] = (publication[1:] != publication[:-1]) | (client[1:] != client[:-1])
        first = np.flatnonzero(new)
        return Hits(subscription, np.stack([publication[first].astype(np.int64), client[first], first], axis=1))

    def __len__(self) -> int:
        return self.count

    @cached_property
    def publication(self) -> npt.NDArray[np.uint32]:
        return np.repeat(self.runs[:, 0].astype(np.uint32), np.diff(self.groups()))

    @cached_property
    def client(self) -> npt.NDArray[np.int64]:
        return np.repeat(self.runs[:, 1], np.diff(self.groups()))

    def owned(self, owners: bytes, slot: int) -> Hits:
        """Return only the matches of subscriptions that the matcher `slot` owns. This object becomes invalid.

        `owners` holds the owning slot of each key group as uint16.
        """
        head = np.array((self.count, self.run_count, address(self.subscription), address(self.runs)), np.int64)
        kernels.owned(address(head), owners, slot)
        count, run_count = head[:2].tolist()
        return Hits(self.subscription[:count], self.runs[:run_count])

    def groups(self) -> npt.NDArray[np.int64]:
        """Return the index at which each notification's matches start, followed by the total number of matches."""
        return np.append(self.runs[:, 2], self.count)

    def ids(self) -> npt.NDArray[np.uint64] | memoryview:
        """Return the subscription ids as an array or memoryview, whichever needs no conversion."""
        return self.subscription

    def head(self) -> int | bytes:
        """Return the C struct through which compiled code reads these matches, as bytes or as an address.

        It holds the number of matches and the addresses of their arrays, and is valid while this object is alive.
        """
        return struct.pack("<4q", self.count, self.run_count, address(self.subscription), address(self.runs))


class Found(Hits):
    """A batch's matches, left in the memory that the compiled code wrote and converted to arrays only on demand.

    `stopped` holds the index of the first unprocessed publication and an upper bound on its hits, which is 0 unless
    they did not fit.
    """

    def __init__(self, memory: Memory, capacity: int) -> None:
        """Wrap the memory that `search.match` wrote its matches to, which has room for `capacity` subscription ids."""
        self._memory = memory
        self._capacity = capacity
        self.count, self.run_count, _, _, *self.stopped = memory.words[:HEAD].tolist()

    @cached_property
    def subscription(self) -> npt.NDArray[np.uint64]:  # type: ignore[override]
        return np.asarray(self.ids())

    @cached_property
    def runs(self) -> npt.NDArray[np.int64]:  # type: ignore[override]
        first = HEAD + self._capacity
        return np.asarray(self._memory.words[first : first + 3 * self.run_count]).reshape(-1, 3)

    def ids(self) -> memoryview:
        return self._memory.unsigned[HEAD : HEAD + self.count]

    def head(self) -> int:
        return self._memory.at

    def owned(self, owners: bytes, slot: int) -> Found:
        kernels.owned(self._memory.at, owners, slot)
        return Found(self._memory, self._capacity)


def empty_hits() -> Hits:
    return Hits(np.empty(0, np.uint64), np.empty((0, 3), np.int64))


def joined(parts: Sequence[Hits]) -> Hits:
    """Concatenate the hits of consecutive, non-overlapping parts of a batch."""
    runs = np.concatenate([part.runs for part in parts])
    begin = first = 0
    for part in parts:
        runs[begin : begin + len(part.runs), 2] += first  # shift the index of the first match
        begin, first = begin + len(part.runs), first + part.count
    return Hits(np.concatenate([part.subscription for part in parts]), runs)
