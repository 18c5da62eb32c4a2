"""Field offsets and type codes of the index's data structures, shared by the compiled code and the tests."""

from cluster.index.kernel.layout import POOL_SIZES

# Kinds of blocks, see pool.py.
PLAIN, LEAF, NODE = 0, 1, 2
KIND_MASK = 7  # the bits of a block's first word that hold its kind

# Leaves and nodes, see tiles.py.
FAN = 64  # maximum entries of a leaf, and children of a node
COLUMNS_MAX = 16
B_COUNT, B_CAPACITY, B_PARENT, B_CLUSTER, B_RESIDUE, B_ITEMS = 8, 12, 16, 24, 32, 40  # B_RESIDUE has a bit per entry
CODES_BYTES = 16 + 2 * FAN  # bytes of codes per column in a 64-entry leaf; see `tiles.codes_at`
LOWER, UPPER = 0, 1  # whether a column holds lower or upper bounds

# A cluster key's words: `column count | predicate count << 32`, `access type | id << 8`, the extra predicates, and the
# columns as `attribute << 1 | side`.
KEY_COUNTS, KEY_OTHERS, KEY_ACCESS, KEY_WORDS = 8, 12, 16, 24  # KEY_OTHERS is the predicate count alone
BY_NOTHING, BY_ATTRIBUTE, BY_PREDICATE, BY_ATTRIBUTE_RESIDUE = 0, 1, 2, 3  # access types

# Field offsets of a record block (word 0 belongs to the pool), and the record operations. See records.py.
RECORD_COUNT, RECORD_WORDS = 8, 16
TRUE, RANGE, KINDS, EXACT, NOT_IN, NOT_STRING, NEAR = range(1, 8)

# An attribute's sample of values: a count, followed by up to SAMPLE sorted doubles. See filing.py.
SAMPLE = 64
SAMPLE_COUNT, SAMPLE_VALUES = 8, 16

LINK_NEXT = 4  # offset of the next node's id in a node of LINKS
BODY_LENGTH, BODY_DATA = 8, 16  # field offsets of a body: a block of length-prefixed bytes
BODY_BYTES_MAX = POOL_SIZES[-1] - BODY_DATA
"""Maximum size of an attribute name, a string, an encoded condition, or a conjunction's record."""
OPERATIONS_MAX = BODY_BYTES_MAX // 32  # per conjunction; the largest operation, NEAR, takes 32 bytes

CACHE_SLOTS = 4096
"""Number of entries in the cache of which string predicates a value satisfies; see setting.py."""
