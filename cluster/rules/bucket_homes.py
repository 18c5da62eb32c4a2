"""Assigns each hash bucket of the keys (`keys.py`) to a connection point, its *home*.

The homes follow from the slots alone, so that all conditions and devices agree without a message or stored state. They
are only a goal: a reading goes to whichever part has its bucket.
"""

from collections.abc import Collection
from functools import cache

from cluster.rules.keys import BUCKETS


def bucket_homes(slots: Collection[int]) -> list[int]:
    """Return the slot of each bucket. The slots' numbers of buckets differ by at most one.

    Adding or removing the highest of consecutive slots moves only its own buckets. Higher slots stand in for missing
    ones, so that a gap does not shift all slots after it.
    """
    stand_ins = iter(sorted(slot for slot in slots if slot >= len(slots)))
    by_rank = [rank if rank in slots else next(stand_ins) for rank in range(len(slots))]
    return [by_rank[rank] for rank in _ranks(min(len(slots), BUCKETS))]


@cache
def _ranks(count: int) -> tuple[int, ...]:
    """Return the homes among the slots below `count`. Each slot in turn takes its buckets from those with the most."""
    ranks = [0] * BUCKETS
    for rank in range(1, count):
        for _ in range(BUCKETS // (rank + 1)):
            donor = max(range(rank), key=ranks.count)
            # A partition of a worker group usually has a bucket of each half, so split as few such pairs as possible.
            pairs = [(bucket, ranks[bucket - BUCKETS // 2]) for bucket in range(BUCKETS) if ranks[bucket] == donor]
            ranks[min((twin != rank, twin == donor, bucket) for bucket, twin in pairs)[-1]] = rank
    return tuple(ranks)
