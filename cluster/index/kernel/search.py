"""The main matching loop, which finds the subscriptions that each publication matches.

It has three phases:

    set     look up the attributes, and mark the true predicates (`setting.py`)
    search  search the clusters filed under those predicates and attributes, and the unkeyed clusters (`blocks.py`)
    read    scan the hit bitmap, which yields the subscriptions in output order

Clusters with only numeric ranges are searched for 16 publications at once when that is faster (`groups.py`). `slot`
numbers a publication within that group. In the read phase, a `leaf` is a section of 256 subscriptions (`order.py`),
and a `row` is an index into the output's subscription ids.
"""

from cluster.index.kernel import blocks, costs, filing, groups, predicates, setting
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.entries import ACCEPTED, ENTRY_BYTES
from cluster.index.kernel.layout import (
    A_CLUSTERS,
    A_GROUP,
    A_NUMBER,
    BITS_STEP,
    H_ALWAYS,
    H_GROUP,
    H_GROUPING,
    H_LEAVES,
    H_MATCH_NS,
    H_ROWS,
    H_STAMP,
    H_WEIGHT,
    K_AFTER,
    K_HEIGHT,
    K_KEY,
    K_ROOT,
    LIVE,
    O_BITS,
    O_CLIENT,
    O_COUNT,
    O_LEAVES,
    O_SUBSCRIPTION,
    O_TOUCHED,
    P_CLUSTERS,
    S_ACTIVE,
    S_END_ROW,
    S_HITS,
    S_LOOKED,
    S_NEXT_ROW,
    S_PRESENT,
    S_READ_ALL,
    S_ROWS,
    S_VALUES,
    SLOTS,
    TOUCHED_STEP,
)
from cluster.index.kernel.machine import (
    count_bits,
    load32,
    load64,
    load_double,
    lowest_bit,
    prefetch,
    prefetch_to_write,
    shift_right,
    store8,
    store64,
    store_double,
)
from cluster.index.kernel.structures import BY_ATTRIBUTE, KEY_ACCESS, KEY_COUNTS, KEY_OTHERS, KEY_WORDS
from cluster.index.kernel.walk import W_COUNT, places_in

_LEAF = 256  # must equal order.LEAF
_WORD_SPAN = 8 * 64  # bytes of O_SUBSCRIPTION or O_CLIENT that one word of the hit bitmap covers
_WEIGHT_MAX = 1e200  # the statistics are scaled down above this, before they overflow
_GROUPED_FROM = 16  # group search starts above this many leaves searched per publication
_AHEAD = 256  # prefetch distance for writing hits, in bytes
_SLACK = 8  # rows that `_read_leaf` may write past the last hit
RUN_CLIENT, RUN_FIRST_HIT, RUN_BYTES = 8, 16, 24  # a run (see `_add_run`) starts with the index of its publication
# Field offsets in the result header.
F_HITS, F_RUNS, F_HITS_AT, F_RUNS_AT, F_STOPPED, F_NEEDED, HITS_BYTES = 0, 8, 16, 24, 32, 40, 48
_ALL_TOUCHED = 0x0101010101010101  # the flags of eight leaves in O_TOUCHED


@compiled
def _is_for_groups(key: int) -> bool:
    """Return whether an R-tree's entries have only numeric ranges, so it is searched for 16 publications at once."""
    return load64(key + KEY_ACCESS) & 0xFF == BY_ATTRIBUTE and load32(key + KEY_COUNTS) > 0


@compiled
def _visit(m: int, slot: int, first: int, payload: int) -> int:
    """Search a linked list of R-trees for one publication's matches.

    Trees with only numeric ranges are skipped, because `_search_group` searches them. Returns the number of hits,
    including duplicates.
    """
    stamp = load64(m + H_STAMP)
    hits = 0
    clusters = 0
    leaves = 0  # of single-leaf trees, which S_LOOKED does not count
    cluster = first
    while cluster:
        clusters += 1
        key = m + load64(m + K_KEY + 8 * cluster)
        root = load64(m + K_ROOT + 8 * cluster)
        height = load32(m + K_HEIGHT + 4 * cluster)
        cluster = load32(m + K_AFTER + 4 * cluster)
        if _is_for_groups(key):
            continue
        columns = load32(key + KEY_COUNTS)
        others = load32(key + KEY_OTHERS)
        words = key + KEY_WORDS
        possible = True
        for _ in range(others):
            if not predicates.is_true(m, load64(words), payload):
                possible = False
                break
            words += 8
        if not possible:
            continue
        for column in range(columns):
            attribute = load64(words + 8 * column) >> 1
            value = load_double(m + A_NUMBER + 8 * attribute)
            if load64(m + LIVE + 16 * attribute) != stamp or value != value:  # absent, or not a number
                possible = False
                break
            store_double(m + S_VALUES + 8 * column, value)
        if not possible:
            continue
        if height == 0:
            hits += blocks.search_leaf(m, slot, m + root, words, columns, columns == 0, payload)
            leaves += 1
        else:
            hits += blocks.search_tree(m, slot, root, height, words, columns, payload)
    costs.charge(m, costs.CLUSTER_NS * clusters + costs.LEAF_NS * leaves)
    return hits


@compiled
def _search_group(m: int, payload: int) -> int:
    """Search the R-trees that hold only numeric ranges, for up to 16 publications at once.

    Adds the hit counts to S_HITS, and returns the number of leaves searched, summed over the publications.
    """
    group = load64(m + H_GROUP)
    store64(m + S_LOOKED, 0)
    alone = 0  # searches of single-leaf trees, which S_LOOKED does not count
    for index in range(load64(m + H_ROWS)):
        cluster = load32(m + A_CLUSTERS + 4 * load32(m + S_ROWS + 4 * index))
        while cluster:
            key = m + load64(m + K_KEY + 8 * cluster)
            root = load64(m + K_ROOT + 8 * cluster)
            height = load32(m + K_HEIGHT + 4 * cluster)
            cluster = load32(m + K_AFTER + 4 * cluster)
            if not _is_for_groups(key):
                continue
            columns = load32(key + KEY_COUNTS)
            words = key + KEY_WORDS
            possible = True
            for column in range(columns):
                attribute = load64(words + 8 * column) >> 1
                possible = possible and load64(m + A_GROUP + 8 * attribute) == group
            if not possible:
                continue
            slots = groups.take_columns(m, words, columns)
            if slots & (slots - 1):  # more than one publication
                groups.search(m, root, height, words, columns, slots, payload)
            elif slots:
                slot = lowest_bit(slots)
                groups.take_values(m, slot, columns)
                if height == 0:
                    hits = blocks.search_leaf(m, slot, m + root, words, columns, False, payload)
                    alone += 1
                else:
                    hits = blocks.search_tree(m, slot, root, height, words, columns, payload)
                groups.count_hits(m, slot, hits)
    return load64(m + S_LOOKED) + alone


@compiled
def _clear(m: int, slot: int) -> None:
    leaves = load64(m + H_LEAVES)
    for rank in range(leaves):
        store8(m + O_TOUCHED + TOUCHED_STEP * slot + rank, 0)
    for word in range(leaves * (_LEAF // 64)):
        store64(m + O_BITS + BITS_STEP * slot + 8 * word, 0)
    store64(m + S_READ_ALL + 8 * slot, 0)


@compiled
def _read_leaf(m: int, slot: int, leaf: int, subscriptions: int, row: int) -> int:
    """Output the subscription ids marked in one section of the match bitmap, clear it, and return the next row.

    Writes eight ids at a time to avoid branch mispredictions, so it may write past the last hit.
    """
    base = m + O_SUBSCRIPTION + 8 * _LEAF * leaf
    for index in range(_LEAF // 64):
        word = m + O_BITS + BITS_STEP * slot + 8 * (4 * leaf + index)
        bits = load64(word)
        if bits == 0:
            continue
        store64(word, 0)
        count = count_bits(bits)
        for done in range(0, count, 8):
            at = subscriptions + 8 * (row + done)
            for step in range(8):
                store64(at + 8 * step, load64(base + _WORD_SPAN * index + 8 * lowest_bit(bits)))
                bits &= bits - 1
        row += count
    return row


@compiled
def _count_leaf(m: int, slot: int, leaf: int) -> int:
    count = 0
    for index in range(_LEAF // 64):
        count += count_bits(load64(m + O_BITS + BITS_STEP * slot + 8 * (4 * leaf + index)))
    return count


@compiled
def _read_last(m: int, slot: int, leaf: int, subscriptions: int, row: int) -> int:
    """Output the subscription ids that are marked in one section of the match bitmap, and clear the section.

    The ids are copied one by one, so nothing is written beyond them. Returns the next output row.
    """
    base = m + O_SUBSCRIPTION + 8 * _LEAF * leaf
    for index in range(_LEAF // 64):
        word = m + O_BITS + BITS_STEP * slot + 8 * (4 * leaf + index)
        bits = load64(word)
        store64(word, 0)
        while bits:
            store64(subscriptions + 8 * row, load64(base + _WORD_SPAN * index + 8 * lowest_bit(bits)))
            bits &= bits - 1
            row += 1
    return row


@compiled
def _read_together(m: int, slots: int, subscriptions: int) -> None:
    """Write the matching subscription ids of several publications to their output rows, and clear their bitmaps.

    Proceeds leaf by leaf, so that each leaf's ids are loaded from memory only once.
    """
    leaves = load64(m + H_LEAVES)
    leaf = load32(m + O_LEAVES)
    for rank in range(1, leaves + 1):
        following = load32(m + O_LEAVES + 4 * min(rank, leaves - 1))
        rest = slots
        while rest:
            slot = lowest_bit(rest)
            rest &= rest - 1
            prefetch(m + O_BITS + BITS_STEP * slot + (_LEAF // 8) * following)
            ids = m + O_SUBSCRIPTION + 8 * _LEAF * following + (8 * _LEAF // SLOTS) * slot
            prefetch(ids)
            prefetch(ids + 64)
            row = load64(m + S_NEXT_ROW + 8 * slot)
            ahead = subscriptions + 8 * row + _AHEAD
            for line in range(0, _AHEAD, 64):
                prefetch_to_write(ahead + line)
            # The fast reader may overrun, so use it only well before the next slot's rows.
            if row + _LEAF + _SLACK <= load64(m + S_END_ROW + 8 * slot):
                row = _read_leaf(m, slot, leaf, subscriptions, row)
            else:
                row = _read_last(m, slot, leaf, subscriptions, row)
            store64(m + S_NEXT_ROW + 8 * slot, row)
        leaf = following


@compiled
def _add_run(runs: int, count: int, publication: int, client: int, row: int) -> int:
    """Record where one client's matches for a publication start in the output.

    Such a record is called a run. Returns the new number of runs.
    """
    at = runs + RUN_BYTES * count
    store64(at, publication)
    store64(at + RUN_CLIENT, client)
    store64(at + RUN_FIRST_HIT, row)
    return count + 1


@compiled
def _read_mixed(
    m: int, slot: int, leaf: int, publication: int, runs: int, count: int, client: int, row: int
) -> tuple[int, int]:
    """Group the matches in one section of the match bitmap by client, recording where each group starts.

    This is for a section that spans several clients.

    `client` is the previous hit's client, or -1. Returns the new number of runs and the last hit's client.
    """
    base = m + O_CLIENT + 8 * _LEAF * leaf
    for index in range(_LEAF // 64):
        bits = load64(m + O_BITS + BITS_STEP * slot + 8 * (4 * leaf + index))
        while bits:
            owner = load64(base + _WORD_SPAN * index + 8 * lowest_bit(bits))
            bits &= bits - 1
            if owner != client:
                count = _add_run(runs, count, publication, owner, row)
                client = owner
            row += 1
    return count, client


@compiled
def _take_leaf(m: int, slot: int, leaf: int, subscriptions: int, row: int, later: bool, few: bool) -> int:
    """Output the matching subscription ids of one section of the match bitmap, and return the next output row.

    With `later`, the ids are only counted. `few` selects the one-by-one reader, which is faster for one or two hits.
    """
    if later:
        return row + _count_leaf(m, slot, leaf)
    if few:
        return _read_last(m, slot, leaf, subscriptions, row)
    return _read_leaf(m, slot, leaf, subscriptions, row)


@compiled
def _has_hits(m: int, slot: int, leaf: int) -> bool:
    bits = m + O_BITS + BITS_STEP * slot + (_LEAF // 8) * leaf
    return load64(bits) | load64(bits + 8) | load64(bits + 16) | load64(bits + 24) != 0


@compiled
def _prefetch_touched(m: int, slot: int, leaves: int) -> None:
    """Prefetch the subscription ids and the first and last client of each bitmap section that has matches."""
    touches = m + O_TOUCHED + TOUCHED_STEP * slot
    for group in range((leaves + 7) >> 3):
        touched = load64(touches + 8 * group)
        while touched:
            leaf = load32(m + O_LEAVES + 4 * (8 * group + (lowest_bit(touched) >> 3)))
            touched &= touched - 1
            clients = m + O_CLIENT + 8 * _LEAF * leaf
            prefetch(clients)
            prefetch(clients + 8 * (load32(m + O_COUNT + 4 * leaf) - 1))
            for index in range(_LEAF // 64):
                bits = load64(m + O_BITS + BITS_STEP * slot + 8 * (4 * leaf + index))
                if bits:
                    prefetch(m + O_SUBSCRIPTION + 8 * (_LEAF * leaf + 64 * index + lowest_bit(bits)))


@compiled
def _read(
    m: int, slot: int, publication: int, hits: int, subscriptions: int, runs: int, row: int, run_count: int, later: bool
) -> tuple[int, int]:
    """Write one publication's matches to the output, grouped by client.

    Writing starts at `row`. Returns the next row and the number of groups (runs).

    Args:
        hits: The number of hits, including duplicates.
        later: Write only the runs, and leave the ids to `_read_together`.
    """
    leaves = load64(m + H_LEAVES)
    scan_all = load64(m + S_READ_ALL + 8 * slot) != 0
    store64(m + S_READ_ALL + 8 * slot, 0)
    touches = m + O_TOUCHED + TOUCHED_STEP * slot
    few = not scan_all and hits < leaves
    if few:
        _prefetch_touched(m, slot, leaves)
    client = -1  # the client of the previous hit; none yet
    for group in range((leaves + 7) >> 3):
        touched = load64(touches + 8 * group)
        if scan_all:
            touched = _ALL_TOUCHED if 8 * group + 8 <= leaves else shift_right(_ALL_TOUCHED, 64 - 8 * (leaves & 7))
        if touched == 0:
            continue
        store64(touches + 8 * group, 0)
        while touched:
            bit = lowest_bit(touched)
            touched &= touched - 1
            leaf = load32(m + O_LEAVES + 4 * (8 * group + (bit >> 3)))
            if scan_all and not _has_hits(m, slot, leaf):
                continue
            owners = m + O_CLIENT + 8 * _LEAF * leaf
            owner = load64(owners)
            # A leaf is sorted by client, so it has several clients only if its first and last differ.
            if owner != load64(owners + 8 * (load32(m + O_COUNT + 4 * leaf) - 1)):
                run_count, client = _read_mixed(m, slot, leaf, publication, runs, run_count, client, row)
                row = _take_leaf(m, slot, leaf, subscriptions, row, later, few)
                continue
            first = row
            row = _take_leaf(m, slot, leaf, subscriptions, row, later, few)
            if owner != client and row != first:
                run_count = _add_run(runs, run_count, publication, owner, first)
                client = owner
    return row, run_count


@compiled
def _search_one(m: int, slot: int, payload: int, entries: int, start: int) -> int:
    """Search the index for one publication, and return the number of matches.

    R-trees with only numeric ranges are skipped, because `_search_group` searches them for 16 publications at once.
    """
    begin = load64(start)
    attributes = load64(start + 8) - begin
    present, active = setting.set_values(m, slot, payload, entries + ENTRY_BYTES * begin, attributes)
    store64(m + S_LOOKED, 0)
    hits = _visit(m, slot, load32(m + H_ALWAYS), payload)
    for index in range(active):
        cluster = load32(m + P_CLUSTERS + 4 * load32(m + S_ACTIVE + 4 * index))
        if cluster:
            hits += _visit(m, slot, cluster, payload)
    for index in range(present):
        cluster = load32(m + A_CLUSTERS + 4 * load32(m + S_PRESENT + 4 * index))
        if cluster:
            hits += _visit(m, slot, cluster, payload)
    costs.charge(m, costs.PUBLICATION_NS + costs.ATTRIBUTE_NS * attributes + costs.LEAF_NS * load64(m + S_LOOKED))
    return hits


@compiled
def match(m: int, payload: int, words: int, first: int, result: int, capacity: int, limit_ns: int) -> None:
    """Match a batch's publications from index `first` on.

    Writes a header (the F_* fields) to `result`, then `capacity` words for subscription ids, then the runs. Stops
    before the first publication whose hits may not fit; the header has its index and an upper bound on its hits.
    Also stops after the group with which H_MATCH_NS reaches `limit_ns`, and then reports an upper bound of 0.
    `words` is the output of `walk`.
    """
    count = load64(words + W_COUNT)
    starts, reasons, entries = places_in(words)
    subscriptions = result + HITS_BYTES
    runs = subscriptions + 8 * capacity
    row = 0
    run_count = 0
    place = first  # the index of the group's first publication
    needed = 0  # the hits of the first publication that does not fit
    if load_double(m + H_WEIGHT) > _WEIGHT_MAX:
        setting.fade(m)
    while place < count and needed == 0:
        began_ns = load64(m + H_MATCH_NS)
        size = min(SLOTS, count - place) if load64(m + H_GROUPING) else 1
        store64(m + H_GROUP, load64(m + H_GROUP) + 1)
        store64(m + H_ROWS, 0)
        for slot in range(size):
            hits = 0
            if load64(reasons + 8 * (place + slot)) == ACCEPTED:
                hits = _search_one(m, slot, payload, entries, starts + 8 * (place + slot))
            store64(m + S_HITS + 8 * slot, hits)
        leaves = _search_group(m, payload)
        costs.charge(m, costs.LEAF_NS * leaves)
        # With few leaves per publication, separate hit bitmaps cost more than group search saves.
        store64(m + H_GROUPING, 1 if leaves > _GROUPED_FROM * size else 0)
        first_row = row
        groups.read_marks(m, size)
        together = 0  # bitmask of the slots whose ids `_read_together` writes
        for slot in range(size):
            hits = load64(m + S_HITS + 8 * slot)
            if hits == 0:
                continue
            if needed or row + hits + _SLACK > capacity:
                if needed == 0:
                    needed = hits
                    place += slot
                _clear(m, slot)
            else:
                later = size > 1 and load64(m + S_READ_ALL + 8 * slot) != 0
                if later:
                    together |= 1 << slot
                    store64(m + S_NEXT_ROW + 8 * slot, row)
                row, run_count = _read(m, slot, place + slot, hits, subscriptions, runs, row, run_count, later)
                store64(m + S_END_ROW + 8 * slot, row)
        if together:
            _read_together(m, together, subscriptions)
        if needed == 0:
            place += size
        # Sweeping here, and not after the batch, lets the rest of a large batch gain from it.
        filing.sweep_after_search(m, load64(m + H_MATCH_NS) - began_ns, size)
        costs.charge(m, costs.HIT_NS * (row - first_row))
        if load64(m + H_MATCH_NS) >= limit_ns:
            break
    store64(result + F_HITS, row)
    store64(result + F_RUNS, run_count)
    store64(result + F_HITS_AT, subscriptions)
    store64(result + F_RUNS_AT, runs)
    store64(result + F_STOPPED, place)
    store64(result + F_NEEDED, needed)
