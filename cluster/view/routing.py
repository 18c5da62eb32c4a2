"""Chooses the access point, matchers and exit point that a message passes through.

A client session uses one access point, which keeps its publications and subscription changes in order. A publisher uses
one exit point, which orders and deduplicates its publications whichever access point they took.

Each connection point uses an equal, contiguous range of the access points, so that its batches split into few parts. If
the layers have the same size, that is the one slice at its own position. The same holds for the exit points of
publications with a *home* (`Run.home`), the connection point whose range they use. The others are spread over all exit
points by their publisher's name.

Routes depend only on the view, so they change only in a transition (`reroutes`).
"""

from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b

from cluster.messages import EXIT_POINT, slot_of
from cluster.view.view import View


def reroutes(view: View, after: View, layer: str) -> bool:
    """Return whether a transition can give a client another access point, or another exit point."""
    slots = view.slots(layer)
    return slots != after.slots(layer) or (len(slots) > 1 and view.connection_points != after.connection_points)


def _in_range(view: View, connection_point: int, slots: tuple[int, ...], index: int) -> int:
    """Map an index into `slots` to a slot in the connection point's range. One that has left has all as its range."""
    # With 2 connection points and 4 slots, the indexes 0 1 2 3 become 0 0 1 1 for the first, and 2 2 3 3 for the other.
    if connection_point in (all_ := view.connection_points):
        index = (all_.index(connection_point) * len(slots) + index) // len(all_)
    return slots[index]


def access_point_of(view: View, client: int) -> int:
    """Return the slot of the access point that handles the client's traffic."""
    return _in_range(view, slot_of(client), view.access_points, client % len(view.access_points))


def copy_of(view: View, access_point: int, client: int) -> int:
    """Return the index of the copy that handles a client's publications.

    Used when there are several access points. Each access point uses an equal, contiguous range of the serving copies,
    so that its batches split into few parts. Fibonacci hashing spreads consecutive clients evenly over that range.
    """
    count = len(view.access_points)
    # In 32-bit fixed point, `position` is the access point's index plus the client's hash as a fraction. It lies
    # between 0 and `count`, and is then scaled to the number of copies.
    within = (client // count * 0x9E3779B9) & 0xFFFFFFFF
    position = bisect_left(view.access_points, access_point) % count << 32 | within
    return view.serving_by_slot[position * len(view.serving) // count >> 32]


@lru_cache(maxsize=65536)
def _chosen(publisher: str, slots: tuple[int, ...]) -> int:
    """Return the slot of the exit point of a publisher without a home.

    Rendezvous hashing ensures that adding or removing an exit point moves only the publishers that gain or lose it.
    """
    # crc32 is unsuitable: it is linear, so the slots' scores would correlate and their load differ by a factor of two.
    name = publisher.encode()
    return max(slots, key=lambda slot: blake2b(name, digest_size=8, salt=slot.to_bytes(2, "little")).digest())


def exit_point_from(view: View, publisher: str, home: int | None) -> int:
    """Return the slot of the exit point of a publisher with this home."""
    slots = view.exit_points
    if home is None:
        return _chosen(publisher, slots)
    return _in_range(view, home, slots, 0 if has_one_exit_point(view, home) else slots.index(_chosen(publisher, slots)))


def has_one_exit_point(view: View, home: int | None) -> bool:
    """Return whether all publishers with this home use the same exit point."""
    count = len(view.connection_points) if home in view.connection_points else 1
    return count % len(view.exit_points) == 0


def end_sender_of(view: View, access_point: int) -> int:
    """Return the slot of the matcher that reports the end of an access point's streams to the exit points.

    One is enough, because the report has a sequence number, and so may overtake the results of other matchers.
    """
    return view.matchers[view.access_points.index(access_point) % len(view.matchers)]


def unmatched_sender_of(matchers: Sequence[int], sequence: int) -> int:
    """Choose the matcher that forwards a batch's unmatched publications to the output log.

    This is needed only if the log stores all publications. Every matcher computes the same choice from the batch's
    `expect` and `sequence`. Hashing the sequence spreads the work even if all batches have the same size.
    """
    return matchers[(sequence * 0x9E3779B97F4A7C15 >> 40 & 0xFFFF) % len(matchers)]


def is_barrier(view: View, after: View) -> bool:
    """Return whether the exit points mark the end of the old epoch on their lanes to the connection points.

    A view change with identical members and owners serves only this purpose. A wave of the matchers does without it.
    """
    only_flushes = view.members == after.members and view.owners == after.owners
    return only_flushes or view.connection_points != after.connection_points or reroutes(view, after, EXIT_POINT)
