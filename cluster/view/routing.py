"""Chooses the access point, matchers and exit point that a message passes through.

A client session uses one access point, which keeps its publications and subscription changes in order. A publisher's
name determines its exit point, which orders and deduplicates its publications whichever path they took.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b

from cluster.view.view import View


def access_point_of(view: View, client: int) -> int:
    """Return the slot of the access point that handles the client's traffic."""
    return view.access_points[client % len(view.access_points)]


def copy_of(view: View, access_point: int, client: int) -> int:
    """Return the index of the matcher replica set that handles a client's publications.

    Used when there are several access points. Each access point uses an equal, contiguous range of the serving copies,
    so that its batches split into few parts. Fibonacci hashing spreads consecutive clients evenly over that range.
    """
    count = len(view.access_points)
    within = (client // count * 0x9E3779B9) & 0xFFFFFFFF
    position = bisect_left(view.access_points, access_point) % count << 32 | within
    return view.serving[position * len(view.serving) // count >> 32]


@lru_cache(maxsize=65536)
def _chosen(publisher: str, slots: tuple[int, ...]) -> int:
    # crc32 is unsuitable: it is linear, so the slots' scores would correlate and their load differ by a factor of two.
    name = publisher.encode()
    return max(slots, key=lambda slot: blake2b(name, digest_size=8, salt=slot.to_bytes(2, "little")).digest())


def exit_point_of(exit_points: Sequence[int], publisher: str) -> int:
    """Return the slot of the publisher's exit point.

    Rendezvous hashing ensures that adding or removing an exit point moves only the publishers that gain or lose it.
    """
    return _chosen(publisher, tuple(exit_points))


def unmatched_sender_of(matchers: Sequence[int], sequence: int) -> int:
    """Choose the matcher that forwards a batch's unmatched publications to the output log.

    This is needed only if the log stores all publications. Every matcher computes the same choice from the batch's
    `expect` and `sequence`. Hashing the sequence spreads the work even if all batches have the same size.
    """
    return matchers[(sequence * 0x9E3779B97F4A7C15 >> 40 & 0xFFFF) % len(matchers)]
