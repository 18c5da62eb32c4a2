"""Allocates the ids of the index's predicates, attributes and R-trees.

These ids never change, because too many references would have to be updated.

Freed ids go on a doubly linked free list and are reused first. Free ids at the top of the range are dropped
incrementally, so that the tables shrink. All functions take four offsets from `layout.py`: the header words with the
`highest` id and the head of the `free` list, and the u32 arrays of that list's links, `nexts` and `befores`.
"""

from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.machine import load32, load64, store32, store64

_FREE = 1 << 31  # marks a free id in `nexts`
_FORGOTTEN_MAX = 32  # ids that one call of `give_back` may drop


@compiled
def take(m: int, highest: int, free: int, nexts: int, befores: int) -> int:
    """Allocate an id: reuse one from the free list, or else take the next after the highest so far."""
    number = load64(m + free)
    if number == 0:
        number = load64(m + highest) + 1
        store64(m + highest, number)
        return number
    following = load32(m + nexts + 4 * number) & ~_FREE
    store64(m + free, following)
    if following:
        store32(m + befores + 4 * following, 0)
    store32(m + nexts + 4 * number, 0)
    return number


@compiled
def give_back(m: int, highest: int, free: int, nexts: int, befores: int, number: int) -> None:
    head = load64(m + free)
    store32(m + nexts + 4 * number, head | _FREE)
    store32(m + befores + 4 * number, 0)
    if head:
        store32(m + befores + 4 * head, number)
    store64(m + free, number)
    forget(m, highest, free, nexts, befores, _FORGOTTEN_MAX)


@compiled
def forget(m: int, highest: int, free: int, nexts: int, befores: int, most: int) -> bool:
    """Shrink the id range by dropping up to `most` free ids from its end.

    Returns whether there may be more to drop.
    """
    for _ in range(most):
        last = load64(m + highest)
        if last == 0 or not load32(m + nexts + 4 * last) & _FREE:
            return False
        following = load32(m + nexts + 4 * last) & ~_FREE
        before = load32(m + befores + 4 * last)
        if before:
            store32(m + nexts + 4 * before, following | _FREE)
        else:
            store64(m + free, following)
        if following:
            store32(m + befores + 4 * following, before)
        store32(m + nexts + 4 * last, 0)
        store64(m + highest, last - 1)
    return True
