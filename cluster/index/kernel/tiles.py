"""The index's R-trees, with a fan-out of 64. Each holds a *cluster*: the filter conjunctions indexed under one key.

A cluster's key consists of:

    access   the predicate or attribute that leads a publication to the cluster, or nothing (always visited)
    others   further predicates that must be true
    columns  (attribute, side) pairs. Each entry has a bound per column: LOWER means value >= bound, UPPER value <=
        bound

A leaf holds 4, 16 or 64 entries. An entry has a conjunction, its bounds, and a flag for a residue: constraints beyond
the key, which are verified from the record after a cheap guard test. Range-only entries get separate clusters, which
`groups.py` searches. A node holds 8 or 64 children with each column's minimum and maximum bound. One vector comparison
per column finds the matching entries, or the children that match partly or entirely.

Searching is memory-bound, so a 64-entry leaf also stores each bound quantised to a one-byte code and a second, finer
byte. Quantisation is monotonic, so the exact doubles are read only when the codes are equal.

A *block* is a leaf or a node. From B_ITEMS on, a leaf has arrays of conjunctions (u32), guards (u32), codes if any, and
bounds. A node has its children's refs, then the bounds. Freeing a block moves another into its place (`pool.py`).

An entry is inserted where the bounds widen least. A full block splits at the median of the column with the largest
spread relative to its interval widths, and an underfull leaf's entries are reinserted. Each change touches only a few
blocks.

Sources: sort-tile-recursive packing (Leutenegger et al., ICDE 1997); Guttman's R-trees.
"""

from cluster.index.kernel import numbers, predicates, strings, table
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.layout import (
    A_CLUSTERS,
    C_LEAF,
    H_ALWAYS,
    H_CLUSTER_BUCKETS,
    H_CLUSTERS,
    H_CLUSTERS_FREE,
    H_CLUSTERS_LIVE,
    H_WORK,
    K_AFTER,
    K_BEFORE,
    K_COUNT,
    K_HASH,
    K_HEADS,
    K_HEIGHT,
    K_KEY,
    K_NEXT,
    K_ROOT,
    P_CLUSTERS,
    S_KEY,
    S_MOVED,
    S_SORT,
    S_VALUES,
)
from cluster.index.kernel.machine import (
    load8,
    load32,
    load64,
    load_double,
    store8,
    store32,
    store64,
    store_double,
)
from cluster.index.kernel.pool import acquire, own, release
from cluster.index.kernel.structures import (
    B_CAPACITY,
    B_CLUSTER,
    B_COUNT,
    B_ITEMS,
    B_PARENT,
    B_RESIDUE,
    BY_ATTRIBUTE,
    BY_ATTRIBUTE_RESIDUE,
    BY_PREDICATE,
    CODES_BYTES,
    FAN,
    KEY_ACCESS,
    KEY_COUNTS,
    KEY_OTHERS,
    KEY_WORDS,
    KIND_MASK,
    LEAF,
    LOWER,
    NODE,
    PLAIN,
    UPPER,
)
from cluster.index.kernel.walk import hash_bytes

THIN = 12  # a leaf with at most this many entries is dissolved, and its entries reinserted
_NARROW = 8  # capacity of a small node
_MOVED_GUARD, _MOVED_RESIDUE, _MOVED_BOUNDS = 8, 16, 24  # field offsets of an entry in S_MOVED, after its conjunction
_LEAST = -1.7976931348623157e308
_GREATEST = 1.7976931348623157e308


# ---- clusters ----


@compiled
def key_columns(m: int, key: int) -> int:
    return load32(m + key + KEY_COUNTS)


@compiled
def key_others(m: int, key: int) -> int:
    """Return the number of additional predicates in an R-tree's key.

    All conjunctions in the tree share them. The predicate by which the tree is looked up is not counted.
    """
    return load32(m + key + KEY_OTHERS)


@compiled
def columns_at(m: int, key: int) -> int:
    return m + key + KEY_WORDS + 8 * key_others(m, key)


@compiled
def _list_head(m: int, access: int) -> int:
    """Return the address of the head of the list of R-trees that are indexed under a predicate or attribute."""
    type_ = access & 0xFF
    if type_ in (BY_ATTRIBUTE, BY_ATTRIBUTE_RESIDUE):
        return m + A_CLUSTERS + 4 * (access >> 8)
    if type_ == BY_PREDICATE:
        return m + P_CLUSTERS + 4 * (access >> 8)
    return m + H_ALWAYS


@compiled
def find_cluster(m: int, make: bool) -> int:
    """Look up an R-tree by its key, and return its id.

    The key is in the buffer S_KEY. If there is no such tree, it is created if `make` is true; otherwise the result is
    0.
    """
    size = 16 + 8 * (key_columns(m, S_KEY) + key_others(m, S_KEY))  # from KEY_COUNTS on
    start = m + S_KEY + KEY_COUNTS
    hash32 = hash_bytes(start, size, start + size) & 0xFFFFFFFF
    cluster = table.first(m, H_CLUSTER_BUCKETS, K_HEADS, hash32)
    while cluster:
        if load32(m + K_HASH + 4 * cluster) == hash32:
            key = load64(m + K_KEY + 8 * cluster)
            # The counts come first, so that keys of different sizes differ in their first word.
            if load64(m + key + KEY_COUNTS) == load64(start) and strings.equal(m + key + KEY_COUNTS, start, size):
                return cluster
        cluster = load32(m + K_NEXT + 4 * cluster)
    if not make:
        return 0
    cluster = numbers.take(m, H_CLUSTERS, H_CLUSTERS_FREE, K_NEXT, K_BEFORE)
    key = acquire(m, KEY_COUNTS + size, K_KEY + 8 * cluster, PLAIN)
    strings.copy(start, m + key + KEY_COUNTS, size)
    store64(m + K_ROOT + 8 * cluster, 0)
    store32(m + K_COUNT + 4 * cluster, 0)
    store32(m + K_HEIGHT + 4 * cluster, 0)
    access = load64(m + key + KEY_ACCESS)
    head = _list_head(m, access)
    following = load32(head)
    if following:
        store32(m + K_BEFORE + 4 * following, cluster)
    elif access & 0xFF == BY_PREDICATE:
        predicates.begin_filing(m, access >> 8)
    store32(m + K_AFTER + 4 * cluster, following)
    store32(m + K_BEFORE + 4 * cluster, 0)
    store32(head, cluster)
    live = load64(m + H_CLUSTERS_LIVE) + 1
    store64(m + H_CLUSTERS_LIVE, live)
    table.insert(m, H_CLUSTER_BUCKETS, K_HEADS, K_NEXT, K_HASH, cluster, hash32, live)
    return cluster


@compiled
def _free_cluster(m: int, cluster: int) -> None:
    key = load64(m + K_KEY + 8 * cluster)
    access = load64(m + key + KEY_ACCESS)
    head = _list_head(m, access)
    before = load32(m + K_BEFORE + 4 * cluster)
    after = load32(m + K_AFTER + 4 * cluster)
    if after:
        store32(m + K_BEFORE + 4 * after, before)
    if before:
        store32(m + K_AFTER + 4 * before, after)
    else:
        store32(head, after)
        if after == 0 and access & 0xFF == BY_PREDICATE:
            predicates.end_filing(m, access >> 8)
    live = load64(m + H_CLUSTERS_LIVE) - 1
    store64(m + H_CLUSTERS_LIVE, live)
    table.remove(m, H_CLUSTER_BUCKETS, K_HEADS, K_NEXT, K_HASH, cluster, live)
    release(m, key)
    store64(m + K_KEY + 8 * cluster, 0)
    numbers.give_back(m, H_CLUSTERS, H_CLUSTERS_FREE, K_NEXT, K_BEFORE, cluster)


# ---- blocks ----


@compiled
def _column(leaf: int, capacity: int, columns: int, column: int) -> int:
    """Return the offset in an R-tree leaf of one column: the entries' lower or upper bounds for one attribute."""
    start = leaf + B_ITEMS + 8 * capacity + 8 * capacity * column
    return start + CODES_BYTES * columns if capacity == FAN else start


@compiled
def _bounds(node: int, capacity: int, column: int) -> int:
    """Return the offset of one column's minimum bounds in an R-tree node. The maxima are 8 * capacity bytes later."""
    return node + B_ITEMS + 8 * capacity + 16 * capacity * column


@compiled
def codes_at(leaf: int) -> int:
    """Return the offset of the quantised bounds (codes) in a 64-entry R-tree leaf. They follow its entries.

    The layout is (start, scale) per column, then 64 code bytes per column, then 64 fine code bytes per column.
    """
    return leaf + B_ITEMS + 8 * FAN


@compiled
def bounds_at(leaf: int, columns: int) -> int:
    """Return the offset of the exact bounds in a 64-entry R-tree leaf, 64 doubles per column."""
    return leaf + B_ITEMS + 8 * FAN + CODES_BYTES * columns


@compiled
def fine_code_of(value: float, start: float, scale: float) -> int:
    """Quantise a number to two bytes, `coarse code << 8 | fine code`, preserving order.

    Apart from rounding, the code is 1 to 254 within the leaf's range, 0 below it and 255 above it.
    """
    return int(min(max((value - start) * scale + 1.0, 0.0), 255.0) * 256.0)


@compiled
def code_of(value: float, start: float, scale: float) -> int:
    return fine_code_of(value, start, scale) >> 8


@compiled
def _set_codes(m: int, leaf: int, columns: int, column: int) -> None:
    """Recompute the quantised bounds of one column of a 64-entry R-tree leaf, scaled to their current range."""
    count = load32(m + leaf + B_COUNT)
    at = m + _column(leaf, FAN, columns, column)
    least = _GREATEST
    greatest = _LEAST
    for place in range(count):
        least = min(least, load_double(at + 8 * place))
        greatest = max(greatest, load_double(at + 8 * place))
    extent = greatest - least
    scale = min(253.9 / extent, 1e300) if extent <= _GREATEST else 1e-307  # spreads the bounds over codes 1 to 254
    ranges = m + codes_at(leaf)
    store_double(ranges + 16 * column, least)
    store_double(ranges + 16 * column + 8, scale)
    codes = ranges + 16 * columns + FAN * column
    for place in range(count):
        code = fine_code_of(load_double(at + 8 * place), least, scale)
        store8(codes + place, code >> 8)
        store8(codes + FAN * columns + place, code)
    store64(m + H_WORK, load64(m + H_WORK) + count)


@compiled
def _add_codes(m: int, leaf: int, columns: int, place: int) -> None:
    """Quantise the bounds of the entry just appended to a 64-entry leaf."""
    ranges = m + codes_at(leaf)
    for column in range(columns):
        value = load_double(m + _column(leaf, FAN, columns, column) + 8 * place)
        code = fine_code_of(value, load_double(ranges + 16 * column), load_double(ranges + 16 * column + 8))
        store8(ranges + 16 * columns + FAN * column + place, code >> 8)
        store8(ranges + 16 * columns + FAN * (columns + column) + place, code)
        if code >> 8 == 0 or code >> 8 == 255:
            _set_codes(m, leaf, columns, column)  # the bound is outside the quantised range


@compiled
def _make_leaf(m: int, cluster: int, columns: int, capacity: int, cell: int, parent: int) -> int:
    size = B_ITEMS + 8 * capacity * (1 + columns)
    if capacity == FAN:
        size += CODES_BYTES * columns
    leaf = acquire(m, size, cell, LEAF)
    store32(m + leaf + B_COUNT, 0)
    store32(m + leaf + B_CAPACITY, capacity)
    store64(m + leaf + B_PARENT, parent)
    store64(m + leaf + B_CLUSTER, cluster)
    store64(m + leaf + B_RESIDUE, 0)
    return leaf


@compiled
def _make_node(m: int, cluster: int, columns: int, capacity: int, cell: int, parent: int) -> int:
    node = acquire(m, B_ITEMS + 8 * capacity + 16 * capacity * columns, cell, NODE)
    store32(m + node + B_COUNT, 0)
    store32(m + node + B_CAPACITY, capacity)
    store64(m + node + B_PARENT, parent)
    store64(m + node + B_CLUSTER, cluster)
    store64(m + node + B_RESIDUE, 0)
    return node


@compiled
def _place_in_parent(m: int, block: int) -> int:
    cell = load64(m + block) & ~KIND_MASK
    return (cell - load64(m + block + B_PARENT) - B_ITEMS) // 8


@compiled
def _copy_entry(m: int, source: int, place: int, target: int, new: int, columns: int) -> None:
    """Copy an R-tree entry to index `new` of the leaf `target`.

    Its quantised bounds are copied too, but only if it stays in the same leaf.
    """
    conjunction = load32(m + source + B_ITEMS + 4 * place)
    from_capacity = load32(m + source + B_CAPACITY)
    capacity = load32(m + target + B_CAPACITY)
    store32(m + target + B_ITEMS + 4 * new, conjunction)
    guard = load32(m + source + B_ITEMS + 4 * from_capacity + 4 * place)
    store32(m + target + B_ITEMS + 4 * capacity + 4 * new, guard)
    for column in range(columns):
        bound = load_double(m + _column(source, from_capacity, columns, column) + 8 * place)
        store_double(m + _column(target, capacity, columns, column) + 8 * new, bound)
    if source == target and capacity == FAN:
        codes = m + codes_at(target) + 16 * columns
        for column in range(2 * columns):
            store8(codes + FAN * column + new, load8(codes + FAN * column + place))
    residue = (load64(m + source + B_RESIDUE) >> place) & 1
    bit = 1 << new
    store64(m + target + B_RESIDUE, (load64(m + target + B_RESIDUE) & ~bit) | (bit if residue else 0))
    store64(m + C_LEAF + 8 * conjunction, target << 6 | new)


@compiled
def _resize(m: int, leaf: int, columns: int, capacity: int) -> int:
    """Reallocate an R-tree leaf with another capacity, and return its new offset."""
    cell = load64(m + leaf) & ~KIND_MASK
    cluster = load64(m + leaf + B_CLUSTER)
    new = _make_leaf(m, cluster, columns, capacity, cell, load64(m + leaf + B_PARENT))
    count = load32(m + leaf + B_COUNT)
    for place in range(count):
        _copy_entry(m, leaf, place, new, place, columns)
    store32(m + new + B_COUNT, count)
    if capacity == FAN:
        for column in range(columns):
            _set_codes(m, new, columns, column)
    store64(m + H_WORK, load64(m + H_WORK) + count * (columns + 1))
    # The new leaf is in another size class, so this release cannot move it.
    release(m, leaf)
    return new


@compiled
def _resize_node(m: int, node: int, columns: int, capacity: int) -> int:
    """Reallocate an R-tree node with another capacity.

    The allocator may move another block into the freed space. Returns that block's old offset, or 0 if none has moved.
    """
    cell = load64(m + node) & ~KIND_MASK
    cluster = load64(m + node + B_CLUSTER)
    new = _make_node(m, cluster, columns, capacity, cell, load64(m + node + B_PARENT))
    count = load32(m + node + B_COUNT)
    old_capacity = load32(m + node + B_CAPACITY)
    store32(m + new + B_COUNT, count)
    for place in range(count):
        child = load64(m + node + B_ITEMS + 8 * place)
        own(m, child, new + B_ITEMS + 8 * place)
        store64(m + child + B_PARENT, new)
    for column in range(columns):
        source = m + _bounds(node, old_capacity, column)
        target = m + _bounds(new, capacity, column)
        for place in range(count):
            store_double(target + 8 * place, load_double(source + 8 * place))
            greatest = load_double(source + 8 * old_capacity + 8 * place)
            store_double(target + 8 * capacity + 8 * place, greatest)
    store64(m + H_WORK, load64(m + H_WORK) + count * (columns + 1))
    return release(m, node)


@compiled
def _set_bounds(m: int, node: int, place: int, child: int, columns: int) -> bool:
    """Recompute a child's bounds in its parent node, and return whether they changed."""
    count = load32(m + child + B_COUNT)
    is_leaf = load64(m + child) & KIND_MASK == LEAF
    capacity = load32(m + child + B_CAPACITY)
    node_capacity = load32(m + node + B_CAPACITY)
    changed = False
    for column in range(columns):
        least = _GREATEST
        greatest = _LEAST
        low = m + (_column(child, capacity, columns, column) if is_leaf else _bounds(child, capacity, column))
        high = low if is_leaf else low + 8 * capacity
        for index in range(count):
            least = min(least, load_double(low + 8 * index))
            greatest = max(greatest, load_double(high + 8 * index))
        at = m + _bounds(node, node_capacity, column) + 8 * place
        if load_double(at) != least or load_double(at + 8 * node_capacity) != greatest:
            changed = True
            store_double(at, least)
            store_double(at + 8 * node_capacity, greatest)
    store64(m + H_WORK, load64(m + H_WORK) + count * columns)
    return changed


@compiled
def _adopt(m: int, node: int, child: int, columns: int) -> None:
    """Append a child and its bounds to a node that is not full."""
    place = load32(m + node + B_COUNT)
    store32(m + node + B_COUNT, place + 1)
    own(m, child, node + B_ITEMS + 8 * place)
    store64(m + child + B_PARENT, node)
    _set_bounds(m, node, place, child, columns)


@compiled
def _set_bounds_upwards(m: int, block: int, columns: int) -> None:
    while load64(m + block + B_PARENT):
        parent = load64(m + block + B_PARENT)
        if not _set_bounds(m, parent, _place_in_parent(m, block), block, columns):
            return
        block = parent


@compiled
def _sort(m: int, count: int) -> None:
    """Insertion-sort the (double, index) pairs in S_SORT, of which there are at most 64."""
    start = m + S_SORT
    for index in range(1, count):
        value = load_double(start + 16 * index)
        place = load64(start + 16 * index + 8)
        other = index
        while other and load_double(start + 16 * other - 16) > value:
            store_double(start + 16 * other, load_double(start + 16 * other - 16))
            store64(start + 16 * other + 8, load64(start + 16 * other - 8))
            other -= 1
        store_double(start + 16 * other, value)
        store64(start + 16 * other + 8, place)


@compiled
def _column_to_split(m: int, block: int, key: int, columns: int) -> int:
    """Choose the dimension (column) along which to split an R-tree node.

    It is the one whose bounds vary most, relative to the widths of the ranges.
    """
    count = load32(m + block + B_COUNT)
    is_leaf = load64(m + block) & KIND_MASK == LEAF
    capacity = load32(m + block + B_CAPACITY)
    words = columns_at(m, key)
    root = load64(m + K_ROOT + 8 * load64(m + block + B_CLUSTER))
    best = 0
    best_ratio = -1.0
    for column in range(columns):
        low = m + (_column(block, capacity, columns, column) if is_leaf else _bounds(block, capacity, column))
        high = low if is_leaf else low + 8 * capacity
        least = _GREATEST
        greatest = _LEAST
        own_width = 0.0
        for index in range(count):
            middle = 0.5 * load_double(low + 8 * index) + 0.5 * load_double(high + 8 * index)
            least = min(least, middle)
            greatest = max(greatest, middle)
            own_width += (0.5 * load_double(high + 8 * index) - 0.5 * load_double(low + 8 * index)) / count
        spread = 0.5 * greatest - 0.5 * least
        word = load64(words + 8 * column)
        # An attribute's LOWER column is followed by its UPPER column if it has both.
        partner = -1  # the attribute's other column, if any
        if word & 1 == LOWER and column + 1 < columns and load64(words + 8 * column + 8) == word | UPPER:
            partner = column + 1
        elif word & 1 == UPPER and column and load64(words + 8 * column - 8) == word ^ UPPER:
            partner = column - 1
        width = 0.0
        if partner >= 0:
            other = m + (_column(block, capacity, columns, partner) if is_leaf else _bounds(block, capacity, partner))
            for index in range(count):
                difference = 0.5 * load_double(other + 8 * index) - 0.5 * load_double(low + 8 * index)
                width += abs(difference) / count
        elif root != block:
            # A one-sided interval has no width, so estimate it from the cluster's extent.
            width = 0.5 * _extent(m, root, column)
        else:
            width = 0.5 * spread
        ratio = spread / (width + own_width + 1e-9 * spread) if spread > 0.0 else 0.0
        if ratio > best_ratio:
            best_ratio = ratio
            best = column
    store64(m + H_WORK, load64(m + H_WORK) + 3 * count * columns)
    return best


@compiled
def _upper_half(m: int, block: int, key: int, columns: int) -> int:
    """Return a bitmask of the 32 items that move to the new node when a full R-tree node or leaf is split."""
    column = _column_to_split(m, block, key, columns)
    is_leaf = load64(m + block) & KIND_MASK == LEAF
    low = m + (_column(block, FAN, columns, column) if is_leaf else _bounds(block, FAN, column))
    high = low if is_leaf else low + 8 * FAN
    for place in range(FAN):
        middle = 0.5 * load_double(low + 8 * place) + 0.5 * load_double(high + 8 * place)
        store_double(m + S_SORT + 16 * place, middle)
        store64(m + S_SORT + 16 * place + 8, place)
    _sort(m, FAN)
    mask = 0
    for index in range(FAN // 2, FAN):
        mask |= 1 << load64(m + S_SORT + 16 * index + 8)
    return mask


@compiled
def _split_node(m: int, node: int, key: int, columns: int) -> None:
    """Split a full node in two. Its parent must not be full."""
    mask = _upper_half(m, node, key, columns) if columns else -1 << (FAN // 2)
    parent = load64(m + node + B_PARENT)
    place = load32(m + parent + B_COUNT)
    cluster = load64(m + node + B_CLUSTER)
    new = _make_node(m, cluster, columns, FAN, parent + B_ITEMS + 8 * place, parent)
    kept = 0
    for index in range(FAN):
        child = load64(m + node + B_ITEMS + 8 * index)
        if (mask >> index) & 1:
            _adopt(m, new, child, columns)
            continue
        if kept != index:
            own(m, child, node + B_ITEMS + 8 * kept)
            for column in range(columns):
                at = m + _bounds(node, FAN, column)
                store_double(at + 8 * kept, load_double(at + 8 * index))
                store_double(at + 8 * FAN + 8 * kept, load_double(at + 8 * FAN + 8 * index))
        kept += 1
    store32(m + node + B_COUNT, kept)
    store32(m + parent + B_COUNT, place + 1)
    _set_bounds(m, parent, place, new, columns)
    _set_bounds(m, parent, _place_in_parent(m, node), node, columns)


@compiled
def _make_room(m: int, block: int, key: int, columns: int) -> int:
    """Ensure that an R-tree node or leaf has a parent with space for another child, splitting ancestors as needed.

    Returns the block's ref, which may have changed.
    """
    cluster = load64(m + block + B_CLUSTER)
    while True:
        lower = block  # climbs to the first block whose parent has space, so that splits go from the top down
        while True:
            parent = load64(m + lower + B_PARENT)
            if parent == 0:
                parent = _make_node(m, cluster, columns, _NARROW, K_ROOT + 8 * cluster, 0)
                _adopt(m, parent, lower, columns)
                store32(m + K_HEIGHT + 4 * cluster, load32(m + K_HEIGHT + 4 * cluster) + 1)
                break
            capacity = load32(m + parent + B_CAPACITY)
            if load32(m + parent + B_COUNT) < capacity:
                break
            if capacity < FAN:
                moved = _resize_node(m, parent, columns, FAN)
                if moved == block:  # the pool has moved it to the parent's former place
                    block = parent
                if moved == lower:
                    lower = parent
                break
            lower = parent
        if lower == block:
            return block
        _split_node(m, lower, key, columns)


@compiled
def _split_leaf(m: int, leaf: int, key: int, columns: int) -> int:
    """Split a full R-tree leaf, and return the half that best fits the entry being inserted."""
    leaf = _make_room(m, leaf, key, columns)
    parent = load64(m + leaf + B_PARENT)
    place = load32(m + parent + B_COUNT)
    cell = parent + B_ITEMS + 8 * place
    cluster = load64(m + leaf + B_CLUSTER)
    if columns == 0:
        # Without columns there is nothing to split by, so start a new leaf.
        store32(m + parent + B_COUNT, place + 1)
        return _make_leaf(m, cluster, columns, FAN, cell, parent)
    mask = _upper_half(m, leaf, key, columns)
    new = _make_leaf(m, cluster, columns, FAN, cell, parent)
    store32(m + parent + B_COUNT, place + 1)
    kept = 0
    moved = 0
    for index in range(FAN):
        if (mask >> index) & 1:
            _copy_entry(m, leaf, index, new, moved, columns)
            moved += 1
        else:
            if kept != index:
                _copy_entry(m, leaf, index, leaf, kept, columns)
            kept += 1
    store32(m + leaf + B_COUNT, kept)
    store32(m + new + B_COUNT, moved)
    for column in range(columns):
        _set_codes(m, leaf, columns, column)
        _set_codes(m, new, columns, column)
    store64(m + H_WORK, load64(m + H_WORK) + FAN * (columns + 8))
    _set_bounds(m, parent, place, new, columns)
    _set_bounds(m, parent, _place_in_parent(m, leaf), leaf, columns)
    return new if _prefers(m, parent, place, _place_in_parent(m, leaf), columns) else leaf


@compiled
def _widening(m: int, node: int, place: int, column: int, value: float) -> float:
    """Return how much a child's bounds must widen to include a value, halved to avoid overflow."""
    capacity = load32(m + node + B_CAPACITY)
    at = m + _bounds(node, capacity, column) + 8 * place
    low = 0.5 * load_double(at) - 0.5 * value
    high = 0.5 * value - 0.5 * load_double(at + 8 * capacity)
    return max(low, high, 0.0)


@compiled
def _extent(m: int, node: int, column: int) -> float:
    """Return the range of a node's bounds in one column, halved to avoid overflow."""
    capacity = load32(m + node + B_CAPACITY)
    start = m + _bounds(node, capacity, column)
    least = _GREATEST
    greatest = _LEAST
    for index in range(load32(m + node + B_COUNT)):
        least = min(least, load_double(start + 8 * index))
        greatest = max(greatest, load_double(start + 8 * capacity + 8 * index))
    return 0.5 * greatest - 0.5 * least


@compiled
def _prefers(m: int, node: int, place: int, other: int, columns: int) -> bool:
    """Return whether the R-tree child `place` fits a new entry better than the child `other`.

    The better child is the one whose bounds have to widen less.
    """
    cost = 0.0
    other_cost = 0.0
    for column in range(columns):
        value = load_double(m + S_VALUES + 8 * column)
        extent = _extent(m, node, column) + 1e-300
        cost += _widening(m, node, place, column, value) / extent
        other_cost += _widening(m, node, other, column, value) / extent
    return cost < other_cost


@compiled
def _child_for(m: int, node: int, columns: int) -> int:
    """Return the index of the R-tree child whose bounds must widen least to hold the entry being inserted."""
    count = load32(m + node + B_COUNT)
    if columns == 0:
        return count - 1
    costs = m + S_SORT
    for place in range(count):
        store_double(costs + 8 * place, 0.0)
    for column in range(columns):
        value = load_double(m + S_VALUES + 8 * column)
        scale = 1.0 / (_extent(m, node, column) + 1e-300)
        for place in range(count):
            cost = _widening(m, node, place, column, value) * scale
            store_double(costs + 8 * place, load_double(costs + 8 * place) + cost)
    best = 0
    least = load_double(costs)
    for place in range(1, count):
        cost = load_double(costs + 8 * place)
        if cost < least:
            least = cost
            best = place
    store64(m + H_WORK, load64(m + H_WORK) + count * columns)
    return best


@compiled
def _widen(m: int, node: int, place: int, columns: int) -> None:
    """Widen an R-tree child's bounds, which its parent stores, to hold the entry being inserted."""
    capacity = load32(m + node + B_CAPACITY)
    for column in range(columns):
        value = load_double(m + S_VALUES + 8 * column)
        at = m + _bounds(node, capacity, column) + 8 * place
        store_double(at, min(load_double(at), value))
        store_double(at + 8 * capacity, max(load_double(at + 8 * capacity), value))


@compiled
def _insert(m: int, cluster: int, conjunction: int, guard: int, residue: bool) -> None:
    """Insert an entry, whose bounds are in the buffer S_VALUES, into an R-tree without updating its entry count."""
    key = load64(m + K_KEY + 8 * cluster)
    columns = key_columns(m, key)
    block = load64(m + K_ROOT + 8 * cluster)
    if block == 0:
        block = _make_leaf(m, cluster, columns, 4, K_ROOT + 8 * cluster, 0)
    for _ in range(load32(m + K_HEIGHT + 4 * cluster)):
        place = _child_for(m, block, columns)
        _widen(m, block, place, columns)
        block = load64(m + block + B_ITEMS + 8 * place)
    count = load32(m + block + B_COUNT)
    capacity = load32(m + block + B_CAPACITY)
    if count == capacity:
        if capacity < FAN:
            capacity *= 4
            block = _resize(m, block, columns, capacity)
        else:
            block = _split_leaf(m, block, key, columns)
            count = load32(m + block + B_COUNT)
    store32(m + block + B_ITEMS + 4 * count, conjunction)
    store32(m + block + B_ITEMS + 4 * capacity + 4 * count, guard)
    for column in range(columns):
        bound = load_double(m + S_VALUES + 8 * column)
        store_double(m + _column(block, capacity, columns, column) + 8 * count, bound)
    bit = 1 << count
    store64(m + block + B_RESIDUE, (load64(m + block + B_RESIDUE) & ~bit) | (bit if residue else 0))
    store32(m + block + B_COUNT, count + 1)
    store64(m + C_LEAF + 8 * conjunction, block << 6 | count)
    if capacity == FAN:
        _add_codes(m, block, columns, count)
    parent = load64(m + block + B_PARENT)
    if parent and columns:
        # A split recomputes the parent's bounds without the new entry, so widen them again.
        _widen(m, parent, _place_in_parent(m, block), columns)


@compiled
def insert(m: int, cluster: int, conjunction: int, guard: int, residue: bool) -> None:
    """Insert a conjunction, whose bounds are in the buffer S_VALUES, into an R-tree."""
    store32(m + K_COUNT + 4 * cluster, load32(m + K_COUNT + 4 * cluster) + 1)
    _insert(m, cluster, conjunction, guard, residue)


@compiled
def _remove_block(m: int, cluster: int, block: int, columns: int) -> None:
    """Remove an empty R-tree node or leaf and any ancestors that become empty, and collapse a root with one child."""
    while True:
        parent = load64(m + block + B_PARENT)
        if parent == 0:
            store64(m + K_ROOT + 8 * cluster, 0)
            store32(m + K_HEIGHT + 4 * cluster, 0)
            release(m, block)
            return
        place = _place_in_parent(m, block)
        capacity = load32(m + parent + B_CAPACITY)
        last = load32(m + parent + B_COUNT) - 1
        store32(m + parent + B_COUNT, last)
        if place != last:
            own(m, load64(m + parent + B_ITEMS + 8 * last), parent + B_ITEMS + 8 * place)
            for column in range(columns):
                at = m + _bounds(parent, capacity, column)
                store_double(at + 8 * place, load_double(at + 8 * last))
                store_double(at + 8 * capacity + 8 * place, load_double(at + 8 * capacity + 8 * last))
        if release(m, block) == parent:  # the pool has moved the parent into the freed space
            parent = block
        if last:
            break
        block = parent
    if load32(m + parent + B_CAPACITY) == FAN and load32(m + parent + B_COUNT) <= _NARROW // 2:
        cell = load64(m + parent) & ~KIND_MASK
        grandparent = load64(m + parent + B_PARENT)
        moved = _resize_node(m, parent, columns, _NARROW)
        if moved and moved == grandparent:
            cell += parent - moved  # the cell is in the grandparent, which has moved
        parent = load64(m + cell)
    _set_bounds_upwards(m, parent, columns)
    root = load64(m + K_ROOT + 8 * cluster)
    while load64(m + root) & KIND_MASK == NODE and load32(m + root + B_COUNT) == 1:
        child = load64(m + root + B_ITEMS)
        own(m, child, K_ROOT + 8 * cluster)
        store64(m + child + B_PARENT, 0)
        store32(m + K_HEIGHT + 4 * cluster, load32(m + K_HEIGHT + 4 * cluster) - 1)
        if release(m, root) == child:
            child = root
        root = child


@compiled
def remove(m: int, conjunction: int) -> None:
    """Remove a conjunction from its R-tree, and free the tree if it becomes empty."""
    word = load64(m + C_LEAF + 8 * conjunction)
    leaf = word >> 6
    place = word & 63
    cluster = load64(m + leaf + B_CLUSTER)
    key = load64(m + K_KEY + 8 * cluster)
    columns = key_columns(m, key)
    left = load32(m + K_COUNT + 4 * cluster) - 1
    store32(m + K_COUNT + 4 * cluster, left)
    count = load32(m + leaf + B_COUNT) - 1
    if place != count:
        _copy_entry(m, leaf, count, leaf, place, columns)
    store32(m + leaf + B_COUNT, count)
    if count == 0:
        _remove_block(m, cluster, leaf, columns)
        if left == 0:
            _free_cluster(m, cluster)
        return
    capacity = load32(m + leaf + B_CAPACITY)
    if load64(m + leaf + B_PARENT) == 0:
        if (capacity == FAN and count <= THIN) or (capacity == 16 and count <= 3):
            _resize(m, leaf, columns, capacity // 4)
    elif count <= THIN:
        _dissolve(m, cluster, leaf, count, columns)
    elif columns:
        _set_bounds_upwards(m, leaf, columns)


@compiled
def _dissolve(m: int, cluster: int, leaf: int, count: int, columns: int) -> None:
    """Remove an underfull R-tree leaf, and reinsert its entries into the tree."""
    width = _MOVED_BOUNDS + 8 * columns
    capacity = load32(m + leaf + B_CAPACITY)
    residues = load64(m + leaf + B_RESIDUE)
    for place in range(count):
        at = m + S_MOVED + width * place
        store64(at, load32(m + leaf + B_ITEMS + 4 * place))
        store64(at + _MOVED_GUARD, load32(m + leaf + B_ITEMS + 4 * capacity + 4 * place))
        store64(at + _MOVED_RESIDUE, (residues >> place) & 1)
        for column in range(columns):
            store64(at + _MOVED_BOUNDS + 8 * column, load64(m + _column(leaf, capacity, columns, column) + 8 * place))
    store32(m + leaf + B_COUNT, 0)
    _remove_block(m, cluster, leaf, columns)
    for place in range(count):
        at = m + S_MOVED + width * place
        for column in range(columns):
            store64(m + S_VALUES + 8 * column, load64(at + _MOVED_BOUNDS + 8 * column))
        _insert(m, cluster, load64(at), load64(at + _MOVED_GUARD), load64(at + _MOVED_RESIDUE) != 0)
