"""Estimates the time that a match has taken so far from counts, so that it can stop early without reading a clock.

The constants are nanoseconds, and only need to be right within a factor of three.
"""

from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.layout import H_MATCH_NS
from cluster.index.kernel.machine import load64, store64

PUBLICATION_NS = 100
ATTRIBUTE_NS = 15  # to load one attribute of a publication
PROGRAM_STEP_NS = 5
STRING_TEST_NS = 15  # plus one for each byte of the string
CLUSTER_NS = 15  # to decide whether a cluster must be searched
LEAF_NS = 25  # to search a leaf for one publication
VERIFY_NS = 50
HIT_NS = 50  # mostly what the hit costs after the match
SWEEP_STEP_NS = 800


@compiled
def charge(m: int, nanoseconds: int) -> None:
    store64(m + H_MATCH_NS, load64(m + H_MATCH_NS) + nanoseconds)
