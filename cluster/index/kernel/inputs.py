"""Opcodes and flags of the intermediate filter format that `packing.py` writes and `records.py` reads and documents."""

IN_EQUAL, IN_SET, IN_STRING, IN_RANGE, IN_EXACT, IN_KINDS, IN_NEAR = range(1, 8)

# Flags of an EXACT range, including each bound's value kind (DOUBLE, WHOLE or NEGATIVE).
HAS_LOW, LOW_OPEN, HAS_HIGH, HIGH_OPEN, LOW_KIND, HIGH_KIND = 1, 2, 4, 8, 4, 8  # *_KIND are bit shifts, not masks

# Predicate types. A prefix or suffix longer than AFFIX_MAX bytes is a STRING predicate.
EQUAL, SET, STRING, PREFIX, SUFFIX = 1, 2, 3, 4, 5
AFFIX_MAX = 63
