"""A compacting block allocator with size classes. Freeing a block moves the last block of its class into the hole.

Each block is owned by exactly one cell, the word that holds its ref. The block's first word is `cell | kind`, so a move
can update that cell. The kind says which other references must be updated:

    PLAIN  none
    LEAF   C_LEAF of its entries
    NODE   its children's owner cells and parent refs
"""

from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.layout import (
    C_LEAF,
    H_POOL_BYTES,
    H_POOL_USED,
    H_WORK,
    POOL,
    REGION_BITS,
    pool_start,
)
from cluster.index.kernel.machine import load32, load64, store64
from cluster.index.kernel.structures import B_COUNT, B_ITEMS, B_PARENT, KIND_MASK, LEAF, NODE

_start = compiled(pool_start)


@compiled
def size_class(m: int, size: int) -> int:
    if size <= 256:  # the first 16 classes are 16 bytes apart; see POOL_SIZES
        return (size + 15) // 16 - 1
    index = 16
    width = load64(m + H_POOL_BYTES + 8 * index)
    while 0 < width < size:  # the width after the last class is 0
        index += 1
        width = load64(m + H_POOL_BYTES + 8 * index)
    return index


@compiled
def acquire(m: int, size: int, cell: int, kind: int) -> int:
    """Allocate an uninitialised block of at least `size` bytes. Store its offset in the word `cell`, and return it."""
    index = size_class(m, size)
    used = load64(m + H_POOL_USED + 8 * index)
    width = load64(m + H_POOL_BYTES + 8 * index)
    if width == 0 or (used + 2) * width > (1 << REGION_BITS) - (1 << 20):
        raise MemoryError("the index's pool of blocks is full")
    store64(m + H_POOL_USED + 8 * index, used + 1)
    ref = _start(index) + used * width
    store64(m + ref, cell | kind)
    store64(m + cell, ref)
    return ref


@compiled
def own(m: int, ref: int, cell: int) -> None:
    """Make `cell` the owner of a block."""
    store64(m + ref, cell | (load64(m + ref) & KIND_MASK))
    store64(m + cell, ref)


@compiled
def release(m: int, ref: int) -> int:
    """Free a memory block, without clearing the word that points to it.

    Returns the previous ref of the block that was moved into its place, or 0. Callers must update their copies of that
    ref.
    """
    index = (ref - POOL) >> REGION_BITS
    used = load64(m + H_POOL_USED + 8 * index) - 1
    width = load64(m + H_POOL_BYTES + 8 * index)
    store64(m + H_POOL_USED + 8 * index, used)
    last = _start(index) + used * width
    if last == ref:
        return 0
    for offset in range(0, width, 8):
        store64(m + ref + offset, load64(m + last + offset))
    store64(m + H_WORK, load64(m + H_WORK) + width // 8)
    word = load64(m + ref)
    store64(m + (word & ~KIND_MASK), ref)
    kind = word & KIND_MASK
    if kind == LEAF:
        for place in range(load32(m + ref + B_COUNT)):
            store64(m + C_LEAF + 8 * load32(m + ref + B_ITEMS + 4 * place), ref << 6 | place)
    elif kind == NODE:
        for place in range(load32(m + ref + B_COUNT)):
            child = load64(m + ref + B_ITEMS + 8 * place)
            store64(m + child, (ref + B_ITEMS + 8 * place) | (load64(m + child) & KIND_MASK))
            store64(m + child + B_PARENT, ref)
    return last
