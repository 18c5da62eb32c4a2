"""Chooses the R-tree in which each AND clause (conjunction) of a filter is cheapest to match.

An R-tree and its key are called a cluster. The choices are:

    FULL    the cluster key has all the conjunction's predicates and range columns. A cluster visit has a fixed
            cost, so this pays off when many conjunctions (siblings) share the key
    ONE_*   the key is only the most selective predicate or range, and the rest is verified from the record
    REST    without predicates or ranges, the key is an attribute's presence, or the cluster is always visited

The cost constants are nanoseconds per publication, and only need to be right within a factor of two.

A predicate's *share* (selectivity) is the decayed fraction of publications that made it true. A range's comes from a
sample of its attribute's values, seeded with filter bounds until publications with that attribute arrive.

An incremental `sweep` re-evaluates all conjunctions when the publication or conjunction count has multiplied, or when
searching has cost many times as much as a sweep. It takes a small part of the search time while it finds nothing to
improve, and as long as the search itself while it finds waste. A badly filed index therefore corrects itself in a few
hundred publications, whatever its size and its batches, and a well filed one hardly notices the sweep.
"""

from cluster.index.kernel import costs, tiles
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.inputs import EQUAL, SET, STRING
from cluster.index.kernel.layout import (
    A_SAMPLE,
    A_SEEN,
    A_USES,
    A_VALUES,
    A_WANTED,
    C_LEAF,
    C_RECORD,
    COUNTERS,
    H_CONJUNCTIONS,
    H_PUBLICATIONS,
    H_RANDOM,
    H_REFILED,
    H_SEARCH_NS,
    H_SWEEP,
    H_SWEEP_CONJUNCTIONS,
    H_SWEEP_CREDIT,
    H_SWEEP_OUTDATED,
    H_SWEEP_PUBLICATIONS,
    H_SWEEP_SEARCH_NS,
    H_TOTAL,
    H_WORK,
    K_KEY,
    P_BODY,
    P_META,
    P_SEEN,
    S_KEY,
    S_PLAN,
    S_VALUES,
)
from cluster.index.kernel.machine import (
    fold_multiply,
    load32,
    load64,
    load_double,
    shift_right,
    store32,
    store64,
    store_double,
)
from cluster.index.kernel.pool import acquire
from cluster.index.kernel.records import ABSENT_BIT, arguments_of
from cluster.index.kernel.structures import (
    B_CLUSTER,
    BODY_DATA,
    BODY_LENGTH,
    BY_ATTRIBUTE,
    BY_ATTRIBUTE_RESIDUE,
    BY_NOTHING,
    BY_PREDICATE,
    KEY_ACCESS,
    KEY_COUNTS,
    KEY_OTHERS,
    KEY_WORDS,
    KINDS,
    LOWER,
    PLAIN,
    RANGE,
    RECORD_COUNT,
    RECORD_WORDS,
    SAMPLE,
    SAMPLE_COUNT,
    SAMPLE_VALUES,
    TRUE,
    UPPER,
)

_VISIT_NS = 40.0  # to visit a cluster
_COMPARE_NS = 0.15  # to compare one range of one entry
_VERIFY_NS = 40.0  # to evaluate a record
_SIBLINGS_MIN = 24  # the siblings that justify the memory of a FULL cluster
_SIBLINGS_MIN_UNSELECTIVE = 6  # the same, for a conjunction that has many keys and no selective one
_UNSELECTIVE_KEYS, _UNSELECTIVE_SHARE = 6, 0.2  # at least this many predicates and ranges, none with a lower share
_MOVE_BELOW = 0.6  # a sweep moves a conjunction if the new cost is below this fraction of the old
_PRIOR = 16.0  # weight of the initial selectivity estimates, in publications
_COUNTERS = 1 << 18
_PLANNED_MAX = 8  # maximum predicates, and maximum ranges, considered per conjunction
_INFINITY = float("inf")

_SAMPLE_FROM_USES = 16  # an attribute with fewer references has no sample
_WANTED = 512  # a new sample takes this many published values in a row
_WANTED_WHEN_LEARNT = _WANTED - 2 * SAMPLE  # by then, they have replaced seven in eight of its filter bounds

_PATIENT_STEP_NS = 32 * costs.SWEEP_STEP_NS
"""The search time per conjunction that makes a sweep due, and that earns a step while the sweep saves nothing."""
_PAYBACK = 8192.0
"""A sweep runs at full speed while its moves will save its own time within this many publications."""
_STEPS_MAX = 512  # conjunctions examined after one publication, which takes about a millisecond
_SWEEP_OVERHEAD = 1024  # a sweep counts as this many more steps, so that a tiny index does not sweep all the time

# Field offsets in S_PLAN, which describes the conjunction being filed.
_N_PREDICATES, _N_RANGES, _N_OTHERS, _OTHER_ATTRIBUTE, _SIGNATURE = 0, 8, 16, 24, 32
_BEST, _BEST_INDEX, _BEST_COST = 40, 48, 56
_PREDICATES = 64  # array of (predicate, selectivity)
_SHARE, _BYTES_PREDICATE = 8, 16
_RANGES = _PREDICATES + _BYTES_PREDICATE * _PLANNED_MAX  # array of (attribute, low, high, selectivity)
_LOW, _HIGH, _RANGE_SHARE, _BYTES_RANGE = 8, 16, 24, 32

FULL, ONE_PREDICATE, ONE_RANGE, REST = 0, 1, 2, 3


@compiled
def attribute_share(m: int, attribute: int) -> float:
    total = load_double(m + H_TOTAL)
    return (load_double(m + A_SEEN + 8 * attribute) + 0.5 * _PRIOR) / (total + _PRIOR)


@compiled
def predicate_share(m: int, predicate: int) -> float:
    meta = load64(m + P_META + 8 * predicate)
    total = load_double(m + H_TOTAL)
    if meta & 0xFF == EQUAL:
        prior = 1.0 / (load32(m + A_VALUES + 4 * (meta >> 16)) + 8)
        return (load_double(m + P_SEEN + 8 * predicate) + prior * _PRIOR) / (total + _PRIOR)
    if meta & 0xFF == SET:
        body = m + load64(m + P_BODY + 8 * predicate)
        members = load64(body + BODY_LENGTH) // 4
        looked = min(members, 16)  # extrapolate from the first members
        share = 0.0
        for index in range(looked):
            member = load32(body + BODY_DATA + 4 * index)
            prior = 1.0 / (load32(m + A_VALUES + 4 * (meta >> 16)) + 8)
            share += (load_double(m + P_SEEN + 8 * member) + prior * _PRIOR) / (total + _PRIOR)
        return min(1.0, share * members / looked)
    if meta & 0xFF == STRING:
        return 0.05  # a guess, because P_SEEN does not count these predicates
    return (load_double(m + P_SEEN + 8 * predicate) + 0.01 * _PRIOR) / (total + _PRIOR)


@compiled
def add_to_sample(m: int, attribute: int, value: float) -> None:
    """Insert a value into an attribute's sorted sample, replacing a random value if the sample is full."""
    sample = load64(m + A_SAMPLE + 8 * attribute)
    count = load64(m + sample + SAMPLE_COUNT)
    start = m + sample + SAMPLE_VALUES
    place = count
    if count == SAMPLE:
        seed = fold_multiply(load64(m + H_RANDOM) + 0x1E3779B97F4A7C15, 0x2D358DCCAA6C78A5)
        store64(m + H_RANDOM, seed)
        place = shift_right(seed, 58)  # six random bits select the value to replace
        while place < SAMPLE - 1 and load_double(start + 8 * place + 8) < value:
            store_double(start + 8 * place, load_double(start + 8 * place + 8))
            place += 1
    else:
        store64(m + sample + SAMPLE_COUNT, count + 1)
    while place and load_double(start + 8 * place - 8) > value:
        store_double(start + 8 * place, load_double(start + 8 * place - 8))
        place -= 1
    store_double(start + 8 * place, value)


@compiled
def add_to_new_sample(m: int, attribute: int, value: float) -> None:
    """Insert a published value into a sample that still takes every value (A_WANTED)."""
    add_to_sample(m, attribute, value)
    wanted = load32(m + A_WANTED + 4 * attribute) - 1
    store32(m + A_WANTED + 4 * attribute, wanted)
    if wanted == _WANTED_WHEN_LEARNT:
        store64(m + H_SWEEP_OUTDATED, 1)


@compiled
def create_sample(m: int, attribute: int) -> int:
    """Return the ref of an attribute's sample, after creating an empty one if it has none."""
    sample = load64(m + A_SAMPLE + 8 * attribute)
    if sample == 0:
        sample = acquire(m, SAMPLE_VALUES + 8 * SAMPLE, A_SAMPLE + 8 * attribute, PLAIN)
        store64(m + sample + SAMPLE_COUNT, 0)
        store32(m + A_WANTED + 4 * attribute, _WANTED)
    return sample


@compiled
def _rank(m: int, sample: int, value: float) -> float:
    """Return the interpolated fraction of a sample's values that are below `value`."""
    count = load64(m + sample + SAMPLE_COUNT)
    start = m + sample + SAMPLE_VALUES
    low = 0
    high = count
    while low < high:
        middle = (low + high) // 2
        if load_double(start + 8 * middle) < value:
            low = middle + 1
        else:
            high = middle
    if low == 0:
        return 0.0
    if low == count:
        return 1.0
    before = load_double(start + 8 * low - 8)
    after = load_double(start + 8 * low)
    inside = (0.5 * value - 0.5 * before) / (0.5 * after - 0.5 * before)  # halved to avoid overflow
    return (low - 0.5 + inside) / count


@compiled
def range_share(m: int, attribute: int, low: float, high: float) -> float:
    """Estimate the fraction of an attribute's published values that fall in a range."""
    sample = load64(m + A_SAMPLE + 8 * attribute)
    if sample == 0 or load64(m + sample + SAMPLE_COUNT) < 16:
        return 0.1 if low > -_INFINITY and high < _INFINITY else 0.5
    share = _rank(m, sample, high) - _rank(m, sample, low)
    return min(1.0, max(share, 1e-4))


@compiled
def _sample_bounds(m: int, attribute: int, low: float, high: float) -> None:
    """Add a filter's bounds to an attribute's value sample, as a stand-in until enough values have been published."""
    sample = load64(m + A_SAMPLE + 8 * attribute)
    if sample == 0:
        if load32(m + A_USES + 4 * attribute) < _SAMPLE_FROM_USES:
            return
        sample = create_sample(m, attribute)
    if load64(m + sample + SAMPLE_COUNT) == SAMPLE and load32(m + A_WANTED + 4 * attribute) < _WANTED - SAMPLE:
        return
    if low > -_INFINITY:
        add_to_sample(m, attribute, low)
    if high < _INFINITY:
        add_to_sample(m, attribute, high)


@compiled
def _plan(m: int, record: int) -> None:
    """Collect a conjunction's predicates and ranges, in preparation for choosing its R-tree.

    They are copied to the scratch area S_PLAN, along with a hash that ignores the values of the range bounds.
    """
    plan = m + S_PLAN
    predicates = 0
    ranges = 0
    others = 0  # constraints that cannot be part of a key
    other_attribute = 0  # an attribute that one of those requires, if any
    signature = 0
    at = m + record + RECORD_WORDS
    for _ in range(load64(m + record + RECORD_COUNT)):
        operation = load64(at)
        type_ = operation & 0xFF
        attribute = (operation >> 8) & 0xFFFFFF
        extra = (operation >> 32) & 0xFFFFFFFF
        if type_ == TRUE and predicates < _PLANNED_MAX:
            store64(plan + _PREDICATES + _BYTES_PREDICATE * predicates, extra)
            store_double(plan + _PREDICATES + _BYTES_PREDICATE * predicates + _SHARE, predicate_share(m, extra))
            predicates += 1
            signature = fold_multiply(signature ^ (extra * 4 + 3), 0x4BE98134A5976FD3)
        elif type_ == RANGE and ranges < _PLANNED_MAX:
            low = load_double(at + 8)
            high = load_double(at + 16)
            place = plan + _RANGES + _BYTES_RANGE * ranges
            store64(place, attribute)
            store_double(place + _LOW, low)
            store_double(place + _HIGH, high)
            store_double(place + _RANGE_SHARE, range_share(m, attribute, low, high))
            ranges += 1
            sides = (1 if low > -_INFINITY else 0) + (2 if high < _INFINITY else 0)
            signature = fold_multiply(signature ^ (attribute * 4 + sides) ^ (1 << 40), 0x4BE98134A5976FD3)
        else:
            others += 1
            if not (type_ == KINDS and extra & ABSENT_BIT):
                other_attribute = attribute
        at += 8 + 8 * arguments_of(type_)
    store64(plan + _N_PREDICATES, predicates)
    store64(plan + _N_RANGES, ranges)
    store64(plan + _N_OTHERS, others)
    store64(plan + _OTHER_ATTRIBUTE, other_attribute)
    store64(plan + _SIGNATURE, signature)


@compiled
def _counter(m: int) -> int:
    """Return the address of the counter of conjunctions that are similar to the one being indexed.

    Conjunctions are similar if they differ only in the values of their range bounds.
    """
    return m + COUNTERS + 4 * (load64(m + S_PLAN + _SIGNATURE) & (_COUNTERS - 1))


@compiled
def _best_predicate(m: int) -> int:
    """Return the position of the conjunction's most selective predicate, preferring earlier ones in a near tie."""
    best = 0
    for index in range(1, load64(m + S_PLAN + _N_PREDICATES)):
        share = load_double(m + S_PLAN + _PREDICATES + _BYTES_PREDICATE * index + _SHARE)
        if share < 0.8 * load_double(m + S_PLAN + _PREDICATES + _BYTES_PREDICATE * best + _SHARE):
            best = index
    return best


@compiled
def _full_cost(m: int) -> float:
    """Estimate a conjunction's matching cost if all its predicates and ranges form the index key.

    This is the choice FULL.
    """
    plan = m + S_PLAN
    predicates = load64(plan + _N_PREDICATES)
    ranges = load64(plan + _N_RANGES)
    siblings = max(1, load32(_counter(m)))
    visited = 1.0  # the fraction of publications that reach the cluster
    if predicates:
        visited = load_double(plan + _PREDICATES + _BYTES_PREDICATE * _best_predicate(m) + _SHARE)
    elif ranges:
        visited = attribute_share(m, load64(plan + _RANGES))
    two_sided = 0
    for index in range(ranges):
        place = plan + _RANGES + _BYTES_RANGE * index
        if load_double(place + _LOW) > -_INFINITY and load_double(place + _HIGH) < _INFINITY:
            two_sided += 1
    touched = 1.0  # the fraction of those that reach this conjunction's leaf
    leaf_width = 1.0  # the fraction of each dimension that a leaf of about 48 entries covers
    if two_sided and siblings > 64:
        leaf_width = (48.0 / siblings) ** (1.0 / two_sided)
    for index in range(ranges):
        place = plan + _RANGES + _BYTES_RANGE * index
        share = load_double(place + _RANGE_SHARE)
        if load_double(place + _LOW) > -_INFINITY and load_double(place + _HIGH) < _INFINITY:
            touched *= min(1.0, leaf_width + share)
    verified = 1.0  # the fraction of visits that evaluate the record
    if load64(plan + _N_OTHERS):
        for index in range(ranges):
            verified *= load_double(plan + _RANGES + _BYTES_RANGE * index + _RANGE_SHARE)
    else:
        verified = 0.0
    return visited * (_VISIT_NS / siblings + _COMPARE_NS * (ranges + 0.5) * touched + _VERIFY_NS * verified)


@compiled
def _one_predicate_cost(m: int, index: int) -> float:
    return _VERIFY_NS * load_double(m + S_PLAN + _PREDICATES + _BYTES_PREDICATE * index + _SHARE)


@compiled
def _one_range_cost(m: int, index: int) -> float:
    place = m + S_PLAN + _RANGES + _BYTES_RANGE * index
    attribute = load64(place)
    share = load_double(place + _RANGE_SHARE)
    touched = min(1.0, share + 64.0 / (load32(m + A_USES + 4 * attribute) + 1))
    return attribute_share(m, attribute) * (_VERIFY_NS * share + _COMPARE_NS * touched)


@compiled
def _has_enough_siblings(m: int, single_share: float) -> bool:
    """Return whether FULL may be chosen for a conjunction whose best single key has this share."""
    siblings = load32(_counter(m))
    if siblings >= _SIBLINGS_MIN:
        return True
    # With few keys, it is often chance that none is selective. The siblings would then not share the cluster's cost.
    keys = load64(m + S_PLAN + _N_PREDICATES) + load64(m + S_PLAN + _N_RANGES)
    if keys < _UNSELECTIVE_KEYS or single_share < _UNSELECTIVE_SHARE:
        return False
    # Unrelated conjunctions share counters, which in a large index would pass for a few siblings.
    unrelated = 4 * load64(m + H_CONJUNCTIONS) // _COUNTERS
    return siblings >= _SIBLINGS_MIN_UNSELECTIVE + unrelated


@compiled
def _choose(m: int) -> None:
    """Choose the index key with the lowest estimated matching cost for a conjunction.

    The conjunction is read from the scratch area S_PLAN, and the choice is stored there.
    """
    plan = m + S_PLAN
    predicates = load64(plan + _N_PREDICATES)
    ranges = load64(plan + _N_RANGES)
    best = REST
    best_index = 0
    best_cost = _INFINITY
    best_share = 1.0
    if predicates:
        best = ONE_PREDICATE
        best_index = _best_predicate(m)
        best_cost = _one_predicate_cost(m, best_index)
        best_share = load_double(plan + _PREDICATES + _BYTES_PREDICATE * best_index + _SHARE)
    for index in range(ranges):
        cost = _one_range_cost(m, index)
        if cost < best_cost:
            best = ONE_RANGE
            best_index = index
            best_cost = cost
            best_share = load_double(plan + _RANGES + _BYTES_RANGE * index + _RANGE_SHARE)
    if predicates + ranges:
        alone = predicates + ranges + load64(plan + _N_OTHERS) == 1
        if alone or _has_enough_siblings(m, best_share):
            cost = _full_cost(m)
            if alone or cost < best_cost:
                best = FULL
                best_cost = cost
    store64(plan + _BEST, best)
    store64(plan + _BEST_INDEX, best_index)
    store_double(plan + _BEST_COST, best_cost)


@compiled
def _put_range(m: int, index: int, columns: int) -> int:
    """Add a numeric range to the R-tree entry that is being built, and to the tree's key.

    Each finite bound takes one column. Returns the new number of columns.
    """
    key = m + S_KEY
    start = key + KEY_WORDS + 8 * load32(key + KEY_OTHERS)
    place = m + S_PLAN + _RANGES + _BYTES_RANGE * index
    attribute = load64(place)
    if load_double(place + _LOW) > -_INFINITY:
        store64(start + 8 * columns, attribute << 1 | LOWER)
        store_double(m + S_VALUES + 8 * columns, load_double(place + _LOW))
        columns += 1
    if load_double(place + _HIGH) < _INFINITY:
        store64(start + 8 * columns, attribute << 1 | UPPER)
        store_double(m + S_VALUES + 8 * columns, load_double(place + _HIGH))
        columns += 1
    return columns


@compiled
def _make_key(m: int) -> int:
    """Build the key that identifies the R-tree chosen for a conjunction.

    The key is written to S_KEY, and the conjunction's bounds to S_VALUES.

    Returns `guard << 1 | has_residue`. The guard is an index into LIVE that is tested before verifying the record: the
    next most selective equality, an attribute's presence, or 0 (always true).
    """
    plan = m + S_PLAN
    key = m + S_KEY
    predicates = load64(plan + _N_PREDICATES)
    ranges = load64(plan + _N_RANGES)
    others = load64(plan + _N_OTHERS)
    other_attribute = load64(plan + _OTHER_ATTRIBUTE)
    best = load64(plan + _BEST)
    chosen = load64(plan + _BEST_INDEX)
    columns = 0
    store64(key + KEY_COUNTS, 0)
    if best == FULL:
        # The cluster is reached through the most selective predicate, or else through the first range's attribute. The
        # other predicates and all ranges go into the key, so only the `others` remain to be verified.
        access_predicate = 0
        if predicates:
            access = _best_predicate(m)
            access_predicate = load64(plan + _PREDICATES + _BYTES_PREDICATE * access)
            store64(key + KEY_ACCESS, access_predicate << 8 | BY_PREDICATE)
            count = 0
            for index in range(predicates):
                if index != access:
                    store64(key + KEY_WORDS + 8 * count, load64(plan + _PREDICATES + _BYTES_PREDICATE * index))
                    count += 1
            store32(key + KEY_OTHERS, count)
        else:
            store64(key + KEY_ACCESS, load64(plan + _RANGES) << 8 | (BY_ATTRIBUTE_RESIDUE if others else BY_ATTRIBUTE))
        for index in range(ranges):
            columns = _put_range(m, index, columns)
        store32(key + KEY_COUNTS, columns)
        return (2 * other_attribute) << 1 | (1 if others else 0)
    # The key covers at most one constraint. The guard is chosen from the rest, from weakest to strongest: the presence
    # of an attribute, the presence of an attribute that another range tests, and a predicate.
    guard = 2 * other_attribute
    if ranges and not (best == ONE_RANGE and ranges == 1):
        other = 1 if best == ONE_RANGE and chosen == 0 else 0
        guard = 2 * load64(plan + _RANGES + _BYTES_RANGE * other)
    guard_share = 2.0  # above any real share
    for index in range(predicates):
        predicate = load64(plan + _PREDICATES + _BYTES_PREDICATE * index)
        share = load_double(plan + _PREDICATES + _BYTES_PREDICATE * index + _SHARE)
        # SET and STRING predicates cannot be guards, because LIVE marks them only if a cluster is filed under them.
        if (
            not (best == ONE_PREDICATE and index == chosen)
            and load64(m + P_META + 8 * predicate) & 0xFF not in (SET, STRING)
            and share < guard_share
        ):
            guard = 2 * predicate + 1
            guard_share = share
    if best == ONE_PREDICATE:
        store64(key + KEY_ACCESS, load64(plan + _PREDICATES + _BYTES_PREDICATE * chosen) << 8 | BY_PREDICATE)
    elif best == ONE_RANGE:
        attribute = load64(plan + _RANGES + _BYTES_RANGE * chosen)
        residue = others > 0 or predicates + ranges > 1
        store64(key + KEY_ACCESS, attribute << 8 | (BY_ATTRIBUTE_RESIDUE if residue else BY_ATTRIBUTE))
        columns = _put_range(m, chosen, 0)
        store32(key + KEY_COUNTS, columns)
    elif other_attribute:
        store64(key + KEY_ACCESS, other_attribute << 8 | BY_ATTRIBUTE)
    else:
        store64(key + KEY_ACCESS, BY_NOTHING)
    return guard << 1 | (1 if others or predicates + ranges > 1 else 0)


@compiled
def file(m: int, conjunction: int) -> None:
    """Insert a new conjunction into the R-tree that is cheapest for it. Call `records.build` for it first."""
    record = load64(m + C_RECORD + 8 * conjunction)
    _plan(m, record)
    for index in range(load64(m + S_PLAN + _N_RANGES)):
        place = m + S_PLAN + _RANGES + _BYTES_RANGE * index
        _sample_bounds(m, load64(place), load_double(place + _LOW), load_double(place + _HIGH))
    at = _counter(m)
    store32(at, load32(at) + 1)
    _choose(m)
    _enter(m, conjunction)


@compiled
def _enter(m: int, conjunction: int) -> None:
    word = _make_key(m)
    cluster = tiles.find_cluster(m, True)
    tiles.insert(m, cluster, conjunction, word >> 1, word & 1 != 0)


@compiled
def unfile(m: int, conjunction: int) -> None:
    """Remove a conjunction from its R-tree.

    Also decrements the count of the conjunctions that differ from it only in their range bounds.
    """
    _plan(m, load64(m + C_RECORD + 8 * conjunction))
    at = _counter(m)
    store32(at, load32(at) - 1)
    tiles.remove(m, conjunction)


@compiled
def _present_cost(m: int, cluster: int) -> float:
    """Estimate what a conjunction costs per publication in the R-tree that currently indexes it."""
    plan = m + S_PLAN
    key = load64(m + K_KEY + 8 * cluster)
    columns = tiles.key_columns(m, key)
    access = load64(m + key + KEY_ACCESS)
    predicates = load64(plan + _N_PREDICATES)
    ranges = load64(plan + _N_RANGES)
    # The earlier choice is not stored. A key that omits some of the predicates or ranges shows that it was not FULL.
    if access & 0xFF == BY_PREDICATE:
        if tiles.key_others(m, key) + 1 < predicates or (ranges and not columns):
            for index in range(predicates):
                if load64(plan + _PREDICATES + _BYTES_PREDICATE * index) == access >> 8:
                    return _one_predicate_cost(m, index)
        return _full_cost(m)
    if columns:
        if predicates == 0 and ranges == 1:
            return _full_cost(m)
        first = load64(tiles.columns_at(m, key)) >> 1
        last = load64(tiles.columns_at(m, key) + 8 * (columns - 1)) >> 1
        if first == last and predicates + ranges > 1:
            for index in range(ranges):
                if load64(plan + _RANGES + _BYTES_RANGE * index) == first:
                    return _one_range_cost(m, index)
        return _full_cost(m)
    return _INFINITY if predicates + ranges else 0.0


@compiled
def _refile(m: int, conjunction: int) -> float:
    """Move a conjunction to another R-tree, if matching it there is clearly cheaper. Return the cost saved."""
    _plan(m, load64(m + C_RECORD + 8 * conjunction))
    if load64(m + S_PLAN + _N_PREDICATES) + load64(m + S_PLAN + _N_RANGES) < 1:
        return 0.0
    _choose(m)
    leaf = load64(m + C_LEAF + 8 * conjunction) >> 6
    cluster = load64(m + leaf + B_CLUSTER)
    cost = load_double(m + S_PLAN + _BEST_COST)
    present_cost = _present_cost(m, cluster)
    if cost >= _MOVE_BELOW * present_cost:
        return 0.0
    _make_key(m)
    if tiles.find_cluster(m, False) == cluster:
        return 0.0
    tiles.remove(m, conjunction)
    _enter(m, conjunction)
    store64(m + H_REFILED, load64(m + H_REFILED) + 1)
    return min(present_cost - cost, _VERIFY_NS)  # the present cost may be infinite


@compiled
def _sweep_is_due(m: int) -> bool:
    publications = load64(m + H_PUBLICATIONS)
    conjunctions = load64(m + H_CONJUNCTIONS)
    if conjunctions == 0:
        return False
    if publications >= 4 * load64(m + H_SWEEP_PUBLICATIONS) + 64:
        return True
    if conjunctions >= 2 * load64(m + H_SWEEP_CONJUNCTIONS) + 512:
        return True
    # A sweep is likely to pay if the last one relied on filter bounds, so it then waits only as long as it will take.
    step_ns = costs.SWEEP_STEP_NS if load64(m + H_SWEEP_OUTDATED) else _PATIENT_STEP_NS
    return load64(m + H_SEARCH_NS) - load64(m + H_SWEEP_SEARCH_NS) >= step_ns * (conjunctions + _SWEEP_OVERHEAD)


@compiled
def sweep(m: int, steps: int) -> bool:
    """Do one step of the background pass that moves conjunctions to cheaper R-trees.

    It examines up to `steps` conjunctions, and does nothing unless a pass is due or in progress.

    Returns whether the sweep has more to do.
    """
    at = load64(m + H_SWEEP)
    if at == 0:
        if not _sweep_is_due(m):
            return False
        at = 1
        store64(m + H_SWEEP_CONJUNCTIONS, load64(m + H_CONJUNCTIONS))
        store64(m + H_SWEEP_PUBLICATIONS, load64(m + H_PUBLICATIONS))
        store64(m + H_SWEEP_OUTDATED, 0)
    last = load64(m + H_CONJUNCTIONS)
    credit = load_double(m + H_SWEEP_CREDIT)
    for _ in range(steps):
        if at > last:
            break
        costs.charge(m, costs.SWEEP_STEP_NS)
        credit = max(credit - 1.0, 0.0) + _refile(m, at) * (_PAYBACK / costs.SWEEP_STEP_NS)
        at += 1
    store64(m + H_WORK, load64(m + H_WORK) + steps)
    if at > last:
        store64(m + H_SWEEP, 0)
        store64(m + H_SWEEP_SEARCH_NS, load64(m + H_SEARCH_NS))
        store_double(m + H_SWEEP_CREDIT, 0.0)
        return False
    store64(m + H_SWEEP, at)
    store_double(m + H_SWEEP_CREDIT, credit)
    return True


@compiled
def sweep_after_search(m: int, search_ns: int, publications: int) -> None:
    """Advance a sweep that is due, for at most as long as the search of the latest publications has taken."""
    before_ns = load64(m + H_SEARCH_NS)
    after_ns = before_ns + search_ns
    store64(m + H_SEARCH_NS, after_ns)
    # Most searches are shorter than a step, so this counts the multiples of a step's time that the total has passed.
    if load_double(m + H_SWEEP_CREDIT) >= 1.0:
        steps = after_ns // costs.SWEEP_STEP_NS - before_ns // costs.SWEEP_STEP_NS
    else:
        steps = after_ns // _PATIENT_STEP_NS - before_ns // _PATIENT_STEP_NS
    if steps:
        sweep(m, min(steps, _STEPS_MAX * publications))
