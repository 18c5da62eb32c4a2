"""The memory layout of the index: one large anonymous mapping, divided into regions at fixed offsets.

Only touched pages use memory. Tables therefore grow without being copied, region offsets are compile-time constants,
and a kernel needs only the mapping's address `m`. Nothing checks bounds, so tests verify all invariants with
`tests/support/cluster/index_check.py`.

Ids of conjunctions, predicates, attributes and clusters start at 1; 0 means none. A `ref` is an offset into the
mapping. Each region is an array indexed by id, of 64-bit words unless marked u32 or double.
"""

import mmap

REGION_BITS = 33  # 8 GB of address space each
STAGGER = 4096 + 64
"""Extra offset per region, so that the first items of different tables do not compete for the same cache sets.

Must be a multiple of 16, because the low four bits of a ref are used as tags.
"""
REGION_STEP = (1 << REGION_BITS) + STAGGER

_names = iter(range(256))


def _region() -> int:
    return next(_names) * REGION_STEP


HEADER = _region()  # the H_* words below

# Conjunctions (the OR branches of filters). Ids stay dense: the last conjunction takes over a freed id.
C_POSITION = _region()  # u32: the subscription's position in the order
C_SIBLING = _region()  # u32: the next conjunction of the same subscription
C_LEAF = _region()  # ref of its cluster leaf << 6 | index in that leaf
C_RECORD = _region()  # ref of its packed constraints
C_HASH = _region()  # u32: hash of the subscription id (first conjunction only)
C_NEXT = _region()  # u32: next in the subscription id hash chain (first conjunction only)
C_HEADS = _region()  # u32: buckets of the subscription id hash table

# The order: subscriptions sorted by (client, id), in leaves of 256 positions. See order.py.
O_SUBSCRIPTION = _region()  # subscription id, by position
O_CLIENT = _region()  # client, by position
O_FIRST = _region()  # u32: the subscription's first conjunction, by position
O_COUNT = _region()  # u32: number of used positions, by leaf
O_RANK = _region()  # u32: the leaf's rank in the sorted order, by leaf
O_LEAVES = _region()  # u32: leaf, by rank
O_BITS = _region()  # per publication slot, a hit bitmap over positions; zero between calls
O_TOUCHED = _region()  # per publication slot, a byte per leaf rank that flags hits; zero between calls
O_MARKS = _region()  # per position, a 16-bit mask of the matching publication slots; zero between calls

# Predicates: equalities, sets and string conditions, shared by all conjunctions that use them.
P_META = _region()  # type | kind << 8 | attribute << 16
P_KEY = _region()  # the value's bits or the hash of its bytes
P_BODY = _region()  # ref of the bytes; 0 for numbers and bools
P_USES = _region()  # u32: reference count from records and sets
P_CLUSTERS = _region()  # u32: first cluster filed under the predicate
P_OWNERS = _region()  # u32: head of the list (in LINKS) of filed sets that contain this equality
P_LISTED = _region()  # u32: the attribute's next filed string condition
P_SEEN = _region()  # double: decayed count of publications that made the predicate true
P_HASH = _region()  # u32
P_NEXT = _region()  # u32: next in the hash chain or the free list
P_HEADS = _region()  # u32: hash buckets

# Attributes that at least one subscription refers to.
A_NAME = _region()  # ref of the name's bytes
A_KEY = _region()  # hash of the name
A_USES = _region()  # u32: reference count from atoms, predicates and programs
A_CLUSTERS = _region()  # u32: first cluster filed under the attribute's presence
A_VALUES = _region()  # u32: number of equality predicates on the attribute
A_LISTED = _region()  # u32: the attribute's first filed string condition
A_VERSION = _region()  # incremented when the A_LISTED list changes, to invalidate the cache
A_SAMPLE = _region()  # ref of the sample of values; 0 for rarely used attributes
A_WANTED = _region()  # u32: how many more published values the sample takes before it begins to skip most
A_AFFIXES = _region()  # ref of the counts of PREFIX and SUFFIX predicates by length, or 0
A_SEEN = _region()  # double: decayed count of publications that had the attribute
A_KIND = _region()  # the value's kind in the current publication
A_BITS = _region()  # the value in the current publication
A_NUMBER = _region()  # double: the current value, or NaN if it is not a number
A_TOKEN = _region()  # u32: the equality predicate that the current value makes true, or 0
A_GROUP = _region()  # the last publication group in which the attribute had a number
A_ROW = _region()  # 16 doubles: the attribute's values in that group by slot, NaN if missing
A_HASH = _region()  # u32
A_NEXT = _region()  # u32: next in the hash chain or the free list
A_HEADS = _region()  # u32: hash buckets

# A cluster: conjunctions filed under the same key, in a tree of blocks. See tiles.py.
K_KEY = _region()  # ref of the key
K_ROOT = _region()  # ref of the root block
K_COUNT = _region()  # u32: number of entries
K_HEIGHT = _region()  # u32: tree height, 0 if the root is a leaf
K_AFTER = _region()  # u32: next cluster filed under the same predicate or attribute
K_BEFORE = _region()  # u32: previous cluster in that list
K_HASH = _region()  # u32
K_NEXT = _region()  # u32: next in the hash chain or the free list
K_HEADS = _region()  # u32: hash buckets

LIVE = _region()  # stamp of the last publication that had attribute a (2a) or made predicate p true (2p + 1)
LINKS = _region()  # linked list nodes: u32 set predicate, u32 next node
COUNTERS = _region()  # u32: conjunction count per signature hash; collisions only affect cost estimates
CACHE = _region()  # (hash, attribute | version << 24, ref) of cached string values
SCRATCH = _region()  # temporary values of one call

POOL = _region()  # first of the pools of blocks, by size. See pool.py

# Offsets of the header words.
(
    H_CONJUNCTIONS,
    H_SUBSCRIPTIONS,
    H_ID_BUCKETS,
    H_LEAVES,  # number of leaves of the order
    H_PREDICATES,  # highest predicate id in use
    H_PREDICATES_FREE,  # head of the free list of predicate ids
    H_PREDICATES_LIVE,  # number of predicates
    H_PREDICATE_BUCKETS,
    H_ATTRIBUTES,
    H_ATTRIBUTES_FREE,
    H_ATTRIBUTES_LIVE,
    H_ATTRIBUTE_BUCKETS,
    H_CLUSTERS,
    H_CLUSTERS_FREE,
    H_CLUSTERS_LIVE,
    H_CLUSTER_BUCKETS,
    H_ALWAYS,  # first cluster to visit for every publication
    H_LINKS,  # highest node id in LINKS
    H_LINKS_FREE,
    H_STAMP,  # numbers the current publication; see LIVE
    H_WEIGHT,  # double: the weight of a new publication, which grows so that old ones decay
    H_TOTAL,  # double: weight of all publications
    H_PUBLICATIONS,
    H_RANDOM,  # state of the random generator for the samples
    H_WASTED,  # number of verified records that did not match
    H_SEARCH_NS,  # the estimated time of all searches so far, without their hits
    H_MATCH_NS,  # the estimated time of the current match call; see costs.py
    H_WORK,  # total maintenance work: words moved, conjunctions examined
    H_SWEEP,  # next conjunction for the refiling sweep, or 0 if no sweep is running
    H_SWEEP_CONJUNCTIONS,  # conjunction count at the start of the last sweep
    H_SWEEP_PUBLICATIONS,  # publication count at the start of the last sweep
    H_SWEEP_SEARCH_NS,  # H_SEARCH_NS when the last sweep ended
    H_SWEEP_CREDIT,  # double: how many more steps the savings of the running sweep have paid for
    H_SWEEP_OUTDATED,  # whether published values have replaced a sample's filter bounds since the last sweep began
    H_REFILED,  # conjunctions moved by sweeps
    H_FREED,  # number of attribute ids in S_FREED
    H_CACHE_BYTES,
    H_CACHE_HAND,  # next cache slot to evict
    H_GROUP,  # sequence number of the current publication group
    H_ROWS,  # number of attribute ids in S_ROWS
    H_GROUPING,  # whether publications are currently searched SLOTS at a time instead of singly
    H_PROGRAMS,  # address of an array with the addresses of the programs, which Python owns; see programs.py
    H_PROGRAM_COUNT,
    H_UNDECIDED,  # whether any program is marked as undecided
) = (HEADER + 8 * index for index in range(44))
H_POOL_USED = HEADER + 1024  # blocks used, by size class
H_POOL_BYTES = HEADER + 2048  # block size in bytes, by size class

SLOTS = 16  # publications per group search
BITS_STEP = (1 << 28) + STAGGER  # distance between the hit bitmaps of two slots
TOUCHED_STEP = (1 << 24) + STAGGER

# Areas within SCRATCH.
S_RECORD = SCRATCH + (1 << 25)  # the record being built
S_KEY = SCRATCH + (2 << 25)  # the cluster key being built
S_VALUES = SCRATCH + (3 << 25)  # doubles: bounds of the entry being filed, or the publication's values by column
S_STACK = SCRATCH + (4 << 25)  # nodes still to visit, or the operands of a program
S_ACTIVE = SCRATCH + (5 << 25)  # u32: true predicates that have clusters filed under them
S_PRESENT = SCRATCH + (6 << 25)  # u32: attributes present in the current publication
S_FREED = SCRATCH + (7 << 25)  # u32: attributes whose reference count may have dropped to zero
S_SORT = SCRATCH + (8 << 25)  # (double, index) pairs being sorted
S_MOVED = SCRATCH + (9 << 25)  # entries being reinserted from an underfull leaf
S_TRUE = SCRATCH + (10 << 25)  # u32: string conditions that a value makes true
S_SET = SCRATCH + (11 << 25)  # u32: members of a set being built
S_PLAN = SCRATCH + (12 << 25)  # choices for the conjunction being filed, see filing.py

S_ROWS = SCRATCH + (13 << 25)  # u32: attributes that have a number in the current publication group
S_HITS = SCRATCH + (14 << 25)  # hit count per slot, including duplicates
S_READ_ALL = S_HITS + 4096  # per slot: whether to scan the whole hit bitmap instead of the touched leaves
S_LOOKED = S_HITS + 8192  # leaves searched, summed over the group's publications
S_NEXT_ROW = S_HITS + 12288  # per slot: the output row of the next hit
S_END_ROW = S_HITS + 16384  # per slot: the end of its output rows
S_GROUP = SCRATCH + (15 << 25)  # for the search of a group, see groups.py
S_INPUT = SCRATCH + (16 << 25)  # a packed normal form
ENCODED_BYTES = 1 << 24  # maximum size of an encoded normal form, which grows up to 16 times when packed

# Pool block sizes: steps of 16 bytes, then of about 20 %, up to 80 kB.
_sizes = list(range(16, 272, 16))
while _sizes[-1] < 80_000:
    _sizes.append((_sizes[-1] * 6 // 5 + 15) // 16 * 16)
POOL_SIZES: tuple[int, ...] = tuple(_sizes)
MAPPING_BYTES = POOL + (len(POOL_SIZES) + 1 << REGION_BITS)


def pool_start(size_class: int) -> int:
    return POOL + size_class * REGION_STEP


def reserve() -> mmap.mmap:
    """Reserve a zero-filled mapping for an index. It takes about 1 TB of address space, but no memory yet.

    Raises:
        OSError: Address space is limited, by `ulimit -v` or vm.overcommit_memory=2.
    """
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_NORESERVE
    return mmap.mmap(-1, MAPPING_BYTES, flags=flags)
