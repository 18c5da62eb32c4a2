"""Searches one R-tree of filter conjunctions for up to 16 publications at once, each in a numbered slot.

This applies only to clusters with nothing but numeric ranges. Each block is compared with all publications while it is
in the L1 cache. An entry's result is a 16-bit mask of slots, so its subscription is looked up only once.

With many hits, the masks are stored by subscription position in O_MARKS. Those accesses are scattered, so they are
prefetched and pipelined: positions are read one leaf later, and marks written two leaves later. Finally `read_marks`
transposes the marks into the per-slot hit bitmaps. `tiles.py` defines clusters, blocks, columns and codes.
"""

from cluster.index.kernel import blocks, tiles
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.layout import (
    A_ROW,
    BITS_STEP,
    C_POSITION,
    H_LEAVES,
    O_BITS,
    O_MARKS,
    S_GROUP,
    S_HITS,
    S_LOOKED,
    S_READ_ALL,
    S_STACK,
    S_VALUES,
    SLOTS,
)
from cluster.index.kernel.machine import (
    below_16,
    bytes_below,
    bytes_equal,
    clear_lanes,
    codes_16,
    compare_16,
    count_bits,
    load8,
    load16,
    load32,
    load64,
    load_double,
    lowest_bit,
    marked_lanes,
    nonzero_16,
    numbers_16,
    prefetch,
    store16,
    store64,
    store_double,
    turn_16,
)
from cluster.index.kernel.structures import B_CAPACITY, B_COUNT, B_ITEMS, FAN, UPPER

# Scratch areas within S_GROUP.
_ROWS = S_GROUP  # per column: the address of the 16 publications' values
_SIDES = S_GROUP + 256  # per column: LOWER or UPPER
_MARKED = S_GROUP + 512  # whether this group's hits are being stored in O_MARKS
_FOUND_COUNT = S_GROUP + 520  # number of entries in _FOUND_ENTRIES, whose positions are being prefetched
_POSITIONS_COUNT = S_GROUP + 528  # number of entries in _FOUND_POSITIONS, whose marks are being prefetched
_MASKS = S_GROUP + 1024  # per slot: bitmask of the leaf's matching entries
_EQUAL = _MASKS + 8 * SLOTS  # per slot: the matching entries that have a code equal to the publication's
_FOUND = S_GROUP + 2048  # per leaf entry: 16-bit mask of the matching slots
_CODES = S_GROUP + 4096  # per column and slot: the value's code, then its fine code, each repeated four times
_CODE_BYTES = 2 * 4 * SLOTS
_FOUND_ENTRIES = S_GROUP + 6400  # conjunction << SLOTS | mask of matching slots
_FOUND_POSITIONS = S_GROUP + 7168  # position << SLOTS | mask of matching slots
_UNSURE = S_GROUP + 8192  # entries that need an exact comparison: index | slot << 8 | column << 16

_DENSE = 8  # use O_MARKS if a leaf's hits times this exceed the number of order leaves
_ALL_SLOTS = (1 << SLOTS) - 1


@compiled
def take_columns(m: int, words: int, columns: int) -> int:
    """Prepare to search an R-tree for 16 publications, by locating their values of the tree's attributes.

    Returns a bitmask of the publications that have a number for each of those attributes.
    """
    slots = _ALL_SLOTS
    for column in range(columns):
        word = load64(words + 8 * column)
        row = m + A_ROW + 8 * SLOTS * (word >> 1)
        store64(m + _ROWS + 8 * column, row)
        store64(m + _SIDES + 8 * column, word & 1)
        slots &= numbers_16(row)
    return slots


@compiled
def take_values(m: int, slot: int, columns: int) -> None:
    """Copy one publication's values for the R-tree's attributes to S_VALUES, where `blocks.py` reads them."""
    for column in range(columns):
        store_double(m + S_VALUES + 8 * column, load_double(load64(m + _ROWS + 8 * column) + 8 * slot))


@compiled
def count_hits(m: int, slot: int, hits: int) -> None:
    store64(m + S_HITS + 8 * slot, load64(m + S_HITS + 8 * slot) + hits)


@compiled
def search(m: int, root: int, height: int, words: int, columns: int, slots: int, payload: int) -> None:
    """Search an R-tree for the publications selected by the bitmask `slots`. Call `take_columns` first."""
    # Each stack entry has two words: `ref | height`, and `partly matching slots | fully matching slots << SLOTS`.
    stack = m + S_STACK
    store64(stack, root | height)
    store64(stack + 8, slots)
    depth = 1
    looked = 0
    while depth:
        depth -= 1
        word = load64(stack + 16 * depth)
        level = word & 15
        block = m + (word & ~15)
        slots = load64(stack + 16 * depth + 8)
        whole = slots >> SLOTS
        slots &= _ALL_SLOTS
        if level == 0:
            if depth:
                blocks.prefetch_leaf(m, load64(stack + 16 * depth - 16) & ~15, columns)
            _search_leaf(m, block, words, columns, slots, whole, payload)
            looked += count_bits(slots | whole)
            continue
        step = 8 * load32(block + B_CAPACITY)
        bounds = block + B_ITEMS + step
        for place in range(load32(block + B_COUNT)):
            some = 0
            every = whole
            if slots:
                outcomes = below_16(bounds + 8 * place, step, m + _ROWS, m + _SIDES, columns)
                every |= outcomes >> SLOTS & slots
                some = outcomes & slots & ~every
            if some | every:
                child = load64(block + B_ITEMS + 8 * place)
                blocks.prefetch_block(m, child)
                store64(stack + 16 * depth, child | (level - 1))
                store64(stack + 16 * depth + 8, some | every << SLOTS)
                depth += 1
    store64(m + S_LOOKED, load64(m + S_LOOKED) + looked)


@compiled
def _search_leaf(m: int, leaf: int, words: int, columns: int, slots: int, whole: int, payload: int) -> None:
    """Match the entries of an R-tree leaf against up to 16 publications, and record the matches.

    `slots` is a bitmask of the publications to test. `whole` is a bitmask of those known to match every entry.
    """
    rest = slots | whole
    if rest & (rest - 1) == 0 or load32(leaf + B_CAPACITY) != FAN:  # one publication, or a leaf without codes
        while rest:
            slot = lowest_bit(rest)
            rest &= rest - 1
            take_values(m, slot, columns)
            is_whole = (whole >> slot) & 1 != 0
            count_hits(m, slot, blocks.search_leaf(m, slot, leaf, words, columns, is_whole, payload))
        return
    count = load32(leaf + B_COUNT)
    full = -1 if count == FAN else (1 << count) - 1
    if slots:
        _compare(m, leaf, columns, full, slots)
        _decide(m, leaf, columns, slots & nonzero_16(m + _EQUAL))
        rest = whole | (slots & nonzero_16(m + _MASKS))
    matching = 0  # bitmask of the entries that match any publication
    hits = 0
    unmatched = _ALL_SLOTS & ~rest
    while unmatched:
        store64(m + _MASKS + 8 * lowest_bit(unmatched), 0)
        unmatched &= unmatched - 1
    while rest:
        slot = lowest_bit(rest)
        rest &= rest - 1
        if (whole >> slot) & 1:
            store64(m + _MASKS + 8 * slot, full)
        mask = load64(m + _MASKS + 8 * slot)
        hits += count_bits(mask)
        count_hits(m, slot, count_bits(mask))
        matching |= mask
    if matching == 0:
        return
    turn_16(m + _MASKS, m + _FOUND)
    items = leaf + B_ITEMS
    if load64(m + _MARKED) or hits * _DENSE > load64(m + H_LEAVES):
        store64(m + _MARKED, 1)
        _mark_looked_up(m)
        _look_up(m)
        store64(m + _FOUND_COUNT, count_bits(matching))
        at = m + _FOUND_ENTRIES
        while matching:
            place = lowest_bit(matching)
            matching &= matching - 1
            conjunction = load32(items + 4 * place)
            prefetch(m + C_POSITION + 4 * conjunction)
            store64(at, conjunction << SLOTS | load16(m + _FOUND + 2 * place))
            at += 8
    else:
        while matching:
            place = lowest_bit(matching)
            matching &= matching - 1
            conjunction = load32(items + 4 * place)
            rest = load16(m + _FOUND + 2 * place)
            while rest:
                blocks.hit(m, lowest_bit(rest), conjunction)
                rest &= rest - 1


@compiled
def _look_up(m: int) -> None:
    """Look up the subscriptions of the matches found in the last R-tree leaf.

    Also prefetches the memory in which `_mark_looked_up` will record them.
    """
    count = load64(m + _FOUND_COUNT)
    for index in range(count):
        word = load64(m + _FOUND_ENTRIES + 8 * index)
        position = load32(m + C_POSITION + 4 * (word >> SLOTS))
        prefetch(m + O_MARKS + 2 * position)
        store64(m + _FOUND_POSITIONS + 8 * index, position << SLOTS | word & _ALL_SLOTS)
    store64(m + _FOUND_COUNT, 0)
    store64(m + _POSITIONS_COUNT, count)


@compiled
def _mark_looked_up(m: int) -> None:
    """Record the pending matches, as one bitmask of publications per subscription.

    `_look_up` has found the subscriptions. The bitmasks are in O_MARKS.
    """
    for index in range(load64(m + _POSITIONS_COUNT)):
        word = load64(m + _FOUND_POSITIONS + 8 * index)
        at = m + O_MARKS + 2 * (word >> SLOTS)
        store16(at, load16(at) | word & _ALL_SLOTS)
    store64(m + _POSITIONS_COUNT, 0)


@compiled
def _compare(m: int, leaf: int, columns: int, full: int, slots: int) -> None:
    """Compare an R-tree leaf's quantised bounds with each publication, and write the candidate entries to _MASKS."""
    ranges = tiles.codes_at(leaf)
    for column in range(columns):
        start = load_double(ranges + 16 * column)
        scale = load_double(ranges + 16 * column + 8)
        codes_16(load64(m + _ROWS + 8 * column), start, scale, m + _CODES + _CODE_BYTES * column)
    codes = ranges + 16 * columns
    compare_16(codes, m + _CODES, _CODE_BYTES, m + _SIDES, columns, full, slots, m + _MASKS)


@compiled
def _decide(m: int, leaf: int, columns: int, slots: int) -> None:
    """Remove the false matches that comparing quantised values has left in an R-tree leaf.

    Only the entries whose quantised bound equals the publication's quantised value are rechecked.

    Fine codes are compared first. The remaining exact bounds are rarely cached, so they are prefetched in a separate
    pass.
    """
    unsure = m + _UNSURE
    codes = tiles.codes_at(leaf) + 16 * columns
    bounds = tiles.bounds_at(leaf, columns)
    while slots:
        slot = lowest_bit(slots)
        slots &= slots - 1
        mask = load64(m + _MASKS + 8 * slot)
        unsure_here = load64(m + _EQUAL + 8 * slot)
        for column in range(columns):
            value_codes = m + _CODES + _CODE_BYTES * column + 4 * slot
            at = codes + FAN * column
            equal = mask & unsure_here & bytes_equal(at, load8(value_codes))
            if equal == 0:
                continue
            at += FAN * columns  # the fine codes
            fine_code = load8(value_codes + 4 * SLOTS)
            same = bytes_equal(at, fine_code)
            # Keep an entry unless its fine code rules it out. The XOR inverts the comparison for an UPPER column.
            mask &= ~equal | same | (bytes_below(at, fine_code) ^ -load64(m + _SIDES + 8 * column))
            equal &= same
            while equal:
                place = lowest_bit(equal)
                equal &= equal - 1
                prefetch(bounds + 8 * (FAN * column + place))
                store64(unsure, place | slot << 8 | column << 16)
                unsure += 8
        store64(m + _MASKS + 8 * slot, mask)
    at = m + _UNSURE
    while at < unsure:
        word = load64(at)
        place = word & 0xFF
        slot = (word >> 8) & 0xFF
        column = word >> 16
        value = load_double(load64(m + _ROWS + 8 * column) + 8 * slot)
        bound = load_double(bounds + 8 * (FAN * column + place))
        holds = value <= bound if load64(m + _SIDES + 8 * column) == UPPER else bound <= value
        fails = 0 if holds else 1
        mask = m + _MASKS + 8 * slot
        store64(mask, load64(mask) & ~(fails << place))
        at += 8


@compiled
def read_marks(m: int, size: int) -> None:
    """Convert the matches from one bitmask per subscription (O_MARKS) to one bitmap per publication."""
    if load64(m + _MARKED) == 0:
        return
    store64(m + _MARKED, 0)
    _mark_looked_up(m)  # drain both stages of the pipeline
    _look_up(m)
    _mark_looked_up(m)
    for word in range(load64(m + H_LEAVES) * (256 // 64)):
        at = m + O_MARKS + 128 * word  # the 16-bit marks of the 64 positions in this word of a bitmap
        if marked_lanes(at, _ALL_SLOTS) == 0:
            continue
        for slot in range(size):
            target = m + O_BITS + BITS_STEP * slot + 8 * word
            store64(target, load64(target) | marked_lanes(at, 1 << slot))
        clear_lanes(at)
    for slot in range(size):
        if load64(m + S_HITS + 8 * slot):
            store64(m + S_READ_ALL + 8 * slot, 1)
