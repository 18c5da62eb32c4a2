"""Divides a disk between the matched output and delivery, and selects the segments that make way for new rows.

Sessions, retained messages and the coordinator need disk space too, and stop delivery if they find none. The output
therefore treats its disk as full while some space is still free:

    | used | unsealed |      spare       | reserve |
                      |         | margin |

The *reserve* is left to delivery. *Unsealed* is the size of the write-ahead files, which sealing may need once more.
The rest is *spare*. Once less than the *margin* is spare, an output with a retention deletes its oldest segments.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import takewhile
from operator import attrgetter
from typing import NamedTuple

from cluster.messages import Offsets
from cluster.output.manifest import Manifest, Segment

RESERVE_BYTES_MAX = 1 << 30
MARGIN_BYTES_MAX = 512 << 20


class Space(NamedTuple):
    """One measurement of the output's disk, in bytes."""

    total: int
    free: int
    unsealed: int
    is_shared: bool
    """Whether the data directory is on the same disk. Otherwise, nothing is reserved."""

    @property
    def reserve(self) -> int:
        return min(self.total // 4, RESERVE_BYTES_MAX) if self.is_shared else 0

    @property
    def margin(self) -> int:
        return min(self.total // 8, MARGIN_BYTES_MAX)

    @property
    def spare(self) -> int:
        return self.free - self.unsealed - self.reserve

    def fits(self, size: int, *, is_owed: bool) -> bool:
        """Return whether rows of this size may be appended, and later sealed.

        Rows that are owed to a durable subscription are its queue, and so may use half of the reserve.
        """
        return 2 * size <= self.spare + (self.reserve // 2 if is_owed else 0)

    def is_short(self, waiting: int) -> bool:
        """Return whether there can be a `shortage`, which is cheaper to find out than its size."""
        return self.spare < max(self.margin, 2 * waiting)

    def shortage(self, waiting: int, stored: int) -> int:
        """Return how much of the `stored` bytes to delete for the margin and for `waiting` bytes of rows, or 0."""
        usable = stored + self.spare
        if usable <= 0:
            # Other files have filled the disk, so no deletion would admit new rows. Only delivery's need justifies one.
            return max(0, self.reserve // 4 - self.free)
        # Where other files leave the output little space, the whole margin would cost it all of its rows.
        wanted = max(min(self.margin, usable // 6), 2 * waiting)
        # A quarter more, so that not every append is followed by a deletion.
        return wanted + wanted // 4 - self.spare if self.spare < wanted else 0


def oldest_segments(logs: Iterable[Manifest], backlogs: Sequence[Offsets], size: int) -> Iterator[Segment]:
    """Yield the oldest segments of the logs on one disk until they have this size, except those that a sink needs.

    Each exit point deletes its own. If it considered only its own log, a quiet one would lose even its newest rows.

    Args:
        backlogs: The positions of the sinks that are behind.
    """

    def unneeded(log: Manifest) -> Iterator[Segment]:
        needed = min((one.get(log.slot, 0) for one in backlogs), default=math.inf)
        return takewhile(lambda one: one.last < needed, sorted(log.segments.values(), key=attrgetter("first", "path")))

    for segment in merge(*map(unneeded, logs), key=attrgetter("time_last_us")):
        if size <= 0:
            return
        yield segment
        size -= segment.bytes
