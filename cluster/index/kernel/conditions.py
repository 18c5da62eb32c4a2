"""The binary encoding of string conditions: starts_with, ends_with, contains, like and ranges.

`packing.py` writes it and `strings.holds` evaluates it:

    byte 0       RANGE or PIECES
    RANGE        byte 1: flags; bytes 8..15: length of the low bound; then the low and the high bound
    PIECES       bytes 4..7: number of pieces. Each piece has 8 bytes (element count | has wildcard << 31), its 16-bit
                 elements (a byte, or ANY_ONE), and, if it has no wildcard, a 16-bit Knuth-Morris-Pratt failure table

Every pattern is treated as a LIKE pattern, split at `%` into pieces that are matched leftmost first. Matching UTF-8
bytes is equivalent to matching characters, because ANY_ONE consumes a whole character.
"""

RANGE, PIECES = 1, 2
HAS_LOW, LOW_OPEN, HAS_HIGH, HIGH_OPEN = 1, 2, 4, 8
RANGE_FLAGS, RANGE_LOW_LENGTH, RANGE_BOUNDS = 1, 8, 16  # field offsets
ANY_ONE = 256  # the wildcard `_`; no byte has this value
