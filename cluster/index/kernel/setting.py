"""Prepares the index to match a publication: loads its values, and marks the predicates that they make true.

This state is valid until the next publication is loaded. Only the numeric values in A_ROW last for the whole group of
publications that is searched together.

`m` is the address of the index's memory, and `layout.py` describes its regions. Each publication has a new *stamp*. To
*mark* predicate p is to store that stamp at `LIVE + 16 * p + 8`; attribute a is marked as present at `LIVE + 16 * a`.

String predicates are tested one by one, so a direct-mapped cache stores which of them a value satisfies. Byte offsets:

    slot (24 bytes)   0: hash of the value    8: A_VERSION << 24 | attribute    16: ref of the entry, or 0 if empty
    entry             0: used by the pool     8: length of the value (u32)      12: number of true predicates (u32)
                      16: the value, padded to a multiple of 8 bytes, and then the true predicates (u32 each)
"""

from cluster.index.kernel import calculating, costs, filing, predicates, strings
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.entries import BOOLEAN, ENTRY_BYTES, ENTRY_DERIVED, ENTRY_NAME, ENTRY_VALUE, NIL, TEXT
from cluster.index.kernel.inputs import PREFIX
from cluster.index.kernel.layout import (
    A_AFFIXES,
    A_BITS,
    A_GROUP,
    A_KIND,
    A_LISTED,
    A_NUMBER,
    A_ROW,
    A_SAMPLE,
    A_SEEN,
    A_TOKEN,
    A_VALUES,
    A_VERSION,
    A_WANTED,
    CACHE,
    H_ATTRIBUTES,
    H_CACHE_BYTES,
    H_CACHE_HAND,
    H_GROUP,
    H_PREDICATES,
    H_PROGRAM_COUNT,
    H_PUBLICATIONS,
    H_ROWS,
    H_STAMP,
    H_TOTAL,
    H_WEIGHT,
    LINKS,
    LIVE,
    P_BODY,
    P_CLUSTERS,
    P_LISTED,
    P_OWNERS,
    P_SEEN,
    S_ACTIVE,
    S_PRESENT,
    S_ROWS,
    S_TRUE,
    SLOTS,
)
from cluster.index.kernel.machine import (
    double_of,
    load32,
    load64,
    load_double,
    lowest_bit,
    store32,
    store64,
    store_double,
)
from cluster.index.kernel.pool import acquire, release
from cluster.index.kernel.structures import BODY_DATA, BODY_LENGTH, CACHE_SLOTS, LINK_NEXT, PLAIN

_NAN = float("nan")
_LOW_32 = 0xFFFFFFFF
_GROWTH = 1.0 + 1.0 / 8192.0  # weight growth per publication, which gives the statistics a half-life of 5,700

# Field offsets and limits of the cache that maps a string value to the filed string conditions it satisfies.
_SLOT_VERSION, _SLOT_ENTRY, _SLOT_BYTES = 8, 16, 24
_CACHED_LENGTH, _CACHED_COUNT, _CACHED_VALUE = 8, 12, 16
_CACHE_BYTES_MAX = 16 << 20
_CACHED_VALUE_MAX = 1024
_CACHED_TRUE_MAX = 4096


@compiled
def _mark_strings(m: int, attribute: int, key: int, text: int, length: int, active: int) -> int:
    """Mark the string predicates that an attribute's value satisfies.

    They are added to the list S_ACTIVE, whose new length is returned. Results are cached per distinct value.
    """
    stamp = load64(m + H_STAMP)
    version = load64(m + A_VERSION + 8 * attribute) << 24 | attribute
    slot = m + CACHE + _SLOT_BYTES * ((key ^ attribute) & (CACHE_SLOTS - 1))
    ref = load64(slot + _SLOT_ENTRY)
    if not (
        ref
        and load64(slot) == key
        and load64(slot + _SLOT_VERSION) == version
        and load32(m + ref + _CACHED_LENGTH) == length
        and strings.equal(m + ref + _CACHED_VALUE, text, length)
    ):
        # A cache miss: test each of the attribute's string predicates, and collect the true ones in S_TRUE.
        true_count = 0
        predicate = load32(m + A_LISTED + 4 * attribute)
        while predicate:
            body = load64(m + P_BODY + 8 * predicate)
            costs.charge(m, costs.STRING_TEST_NS + length)
            if strings.holds(m + body + BODY_DATA, load64(m + body + BODY_LENGTH), text, length):
                store32(m + S_TRUE + 4 * true_count, predicate)
                true_count += 1
            predicate = load32(m + P_LISTED + 4 * predicate)
        ref = 0
        if length <= _CACHED_VALUE_MAX and true_count <= _CACHED_TRUE_MAX:
            ref = _remember(m, slot, key, version, text, length, true_count)
        if ref == 0:  # too large to cache
            for index in range(true_count):
                predicate = load32(m + S_TRUE + 4 * index)
                store32(m + S_ACTIVE + 4 * active, predicate)
                store64(m + LIVE + 16 * predicate + 8, stamp)
                active += 1
            return active
    at = m + ref + _CACHED_VALUE + (length + 7) // 8 * 8
    for index in range(load32(m + ref + _CACHED_COUNT)):
        predicate = load32(at + 4 * index)
        store32(m + S_ACTIVE + 4 * active, predicate)
        store64(m + LIVE + 16 * predicate + 8, stamp)
        active += 1
    return active


@compiled
def forget(m: int, slot: int) -> None:
    """Empty a slot of the cache, and free its entry."""
    ref = load64(slot + _SLOT_ENTRY)
    if ref:
        size = _CACHED_VALUE + (load32(m + ref + _CACHED_LENGTH) + 7) // 8 * 8 + 4 * load32(m + ref + _CACHED_COUNT)
        store64(m + H_CACHE_BYTES, load64(m + H_CACHE_BYTES) - size)
        store64(slot + _SLOT_ENTRY, 0)
        release(m, ref)


@compiled
def _remember(m: int, slot: int, key: int, version: int, text: int, length: int, true_count: int) -> int:
    """Cache which string predicates a value satisfies, evicting entries as needed. Return the new entry's offset."""
    forget(m, slot)
    size = _CACHED_VALUE + (length + 7) // 8 * 8 + 4 * true_count
    while load64(m + H_CACHE_BYTES) + size > _CACHE_BYTES_MAX:
        hand = load64(m + H_CACHE_HAND)
        store64(m + H_CACHE_HAND, (hand + 1) & (CACHE_SLOTS - 1))
        forget(m, m + CACHE + _SLOT_BYTES * hand)
    store64(m + H_CACHE_BYTES, load64(m + H_CACHE_BYTES) + size)
    ref = acquire(m, size, slot + _SLOT_ENTRY - m, PLAIN)
    store64(slot, key)
    store64(slot + _SLOT_VERSION, version)
    store32(m + ref + _CACHED_LENGTH, length)
    store32(m + ref + _CACHED_COUNT, true_count)
    strings.copy(text, m + ref + _CACHED_VALUE, length)
    at = m + ref + _CACHED_VALUE + (length + 7) // 8 * 8
    for index in range(true_count):
        store32(at + 4 * index, load32(m + S_TRUE + 4 * index))
    return ref


@compiled
def _mark_affixes(m: int, attribute: int, text: int, length: int, active: int) -> int:
    """Mark the prefix and suffix predicates that a string satisfies.

    Those under which R-trees are indexed are added to the list S_ACTIVE, whose new length is returned.
    """
    stamp = load64(m + H_STAMP)
    weight = load_double(m + H_WEIGHT)
    ref = m + load64(m + A_AFFIXES + 8 * attribute)
    for side in range(2):  # 0 for prefixes, 1 for suffixes
        lengths = load64(ref + predicates.AFFIX_LENGTHS + 8 * side)  # bit n is set if some affix has n bytes
        while lengths:
            affix = lowest_bit(lengths)
            lengths &= lengths - 1
            if affix > length:
                break
            at = text + (length - affix) * side
            predicate = predicates.find_affix(m, attribute, PREFIX + side, at, affix)
            if predicate:
                store64(m + LIVE + 16 * predicate + 8, stamp)
                seen = m + P_SEEN + 8 * predicate
                store_double(seen, load_double(seen) + weight)
                if load32(m + P_CLUSTERS + 4 * predicate):
                    store32(m + S_ACTIVE + 4 * active, predicate)
                    active += 1
    return active


@compiled
def _put_in_row(m: int, attribute: int, slot: int, number: float) -> None:
    """Store one publication's value of a numeric attribute, for the search of 16 publications at once."""
    row = m + A_ROW + 8 * SLOTS * attribute
    group = load64(m + H_GROUP)
    if load64(m + A_GROUP + 8 * attribute) != group:
        store64(m + A_GROUP + 8 * attribute, group)
        for other in range(SLOTS):
            store_double(row + 8 * other, _NAN)
        known = load64(m + H_ROWS)
        store32(m + S_ROWS + 4 * known, attribute)
        store64(m + H_ROWS, known + 1)
    store_double(row + 8 * slot, number)


@compiled
def set_values(m: int, slot: int, payload: int, entry: int, attributes: int) -> tuple[int, int]:
    """Load one publication's attribute values into the index, and mark the predicates that they make true.

    Returns the number of attributes in S_PRESENT and the number of predicates in S_ACTIVE.
    """
    # A new stamp invalidates all marks of the previous publication, so nothing has to be cleared. Entry 0 of LIVE is
    # the guard that is always true.
    stamp = load64(m + H_STAMP) + 1
    store64(m + H_STAMP, stamp)
    store64(m + LIVE, stamp)
    publications = load64(m + H_PUBLICATIONS) + 1
    store64(m + H_PUBLICATIONS, publications)
    # Each publication weighs a little more than the last. That ages the statistics without touching the old counts.
    weight = load_double(m + H_WEIGHT)
    store_double(m + H_TOTAL, load_double(m + H_TOTAL) + weight)
    store_double(m + H_WEIGHT, weight * _GROWTH)
    present = 0
    for index in range(attributes):
        # The parser (`walk.py`) gives each attribute four words: the hash of its name; `place`, which is the name's
        # offset | length << 32 | kind << 48; the value; and `derived`, a string's hash or a number as a double.
        at = entry + ENTRY_BYTES * index
        place = load64(at + ENTRY_NAME)
        attribute = predicates.find_attribute(m, load64(at), payload + (place & _LOW_32), (place >> 32) & 0xFFFF)
        # No filter uses this name.
        if attribute == 0:
            continue
        if load64(m + LIVE + 16 * attribute) != stamp:
            store64(m + LIVE + 16 * attribute, stamp)
            store32(m + S_PRESENT + 4 * present, attribute)
            present += 1
        # For a repeated name the last value wins, because predicates are looked up only in the second pass.
        kind = place >> 48
        store64(m + A_KIND + 8 * attribute, kind)
        store64(m + A_BITS + 8 * attribute, load64(at + ENTRY_VALUE))
        derived = load64(at + ENTRY_DERIVED)
        if kind == TEXT:
            store64(m + A_NUMBER + 8 * attribute, derived)  # temporarily holds the string's hash for the second pass
        else:
            number = double_of(derived) if kind > BOOLEAN else _NAN
            store_double(m + A_NUMBER + 8 * attribute, number)
    if load64(m + H_PROGRAM_COUNT):
        present = calculating.calculate(m, stamp, present)
    active = 0
    # A new sample takes every value of its attribute, and later those of one publication in 32.
    sampled = publications & 31 == 0
    for index in range(present):
        attribute = load32(m + S_PRESENT + 4 * index)
        seen = m + A_SEEN + 8 * attribute
        store_double(seen, load_double(seen) + weight)
        kind = load64(m + A_KIND + 8 * attribute)
        bits = load64(m + A_BITS + 8 * attribute)
        text_hash = 0
        if kind == TEXT:
            text_hash = load64(m + A_NUMBER + 8 * attribute)
            store_double(m + A_NUMBER + 8 * attribute, _NAN)
        elif kind > BOOLEAN:
            number = load_double(m + A_NUMBER + 8 * attribute)
            _put_in_row(m, attribute, slot, number)
            if load32(m + A_WANTED + 4 * attribute):
                filing.add_to_new_sample(m, attribute, number)
            elif sampled and load64(m + A_SAMPLE + 8 * attribute):
                filing.add_to_sample(m, attribute, number)
        token = 0  # the equality predicate that this value makes true, if any
        if kind != NIL and load32(m + A_VALUES + 4 * attribute):
            token = predicates.find_equal(m, attribute, kind, bits, text_hash, payload + (bits & _LOW_32))
            if token:
                store64(m + LIVE + 16 * token + 8, stamp)
                seen = m + P_SEEN + 8 * token
                store_double(seen, load_double(seen) + weight)
                if load32(m + P_CLUSTERS + 4 * token):
                    store32(m + S_ACTIVE + 4 * active, token)
                    active += 1
                # The equality also makes true every set that contains it. Only the sets that have a cluster are linked
                # here; `is_true` evaluates the others on demand.
                link = load32(m + P_OWNERS + 4 * token)
                while link:
                    owner = load32(m + LINKS + 8 * link)
                    store64(m + LIVE + 16 * owner + 8, stamp)
                    store32(m + S_ACTIVE + 4 * active, owner)
                    active += 1
                    link = load32(m + LINKS + 8 * link + LINK_NEXT)
        store32(m + A_TOKEN + 4 * attribute, token)
        if kind == TEXT and load64(m + A_AFFIXES + 8 * attribute):
            active = _mark_affixes(m, attribute, payload + (bits & _LOW_32), bits >> 32, active)
        if kind == TEXT and load32(m + A_LISTED + 4 * attribute):
            active = _mark_strings(m, attribute, text_hash, payload + (bits & _LOW_32), bits >> 32, active)
    return present, active


@compiled
def fade(m: int) -> None:
    """Scale down the counters that estimate selectivity, to prevent overflow. Needed every few million publications."""
    scale = 1.0 / load_double(m + H_WEIGHT)
    store_double(m + H_WEIGHT, 1.0)
    store_double(m + H_TOTAL, load_double(m + H_TOTAL) * scale)
    for attribute in range(1, load64(m + H_ATTRIBUTES) + 1):
        at = m + A_SEEN + 8 * attribute
        store_double(at, load_double(at) * scale)
    for predicate in range(1, load64(m + H_PREDICATES) + 1):
        at = m + P_SEEN + 8 * predicate
        store_double(at, load_double(at) * scale)
