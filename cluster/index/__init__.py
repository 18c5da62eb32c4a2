"""The matching index, which finds the subscriptions that a publication matches.

Python interface:
    index             the `Index` class
    batch             validates and decodes a batch of publications
    hits              the result of matching a batch
    computing         runs the computations that filters share, such as `temp - setpoint`
    verifying         verifies the tests, such as polygons, that the compiled code only approximates
    selectivity       copies the statistics of the publications from one index to another
    answers           converts hits to the columns of a result message
    memory            reusable buffers for compiled code

Compiled code:
    kernels           loads `kernels.bc`
    kernel/           the source of `kernels.bc`, and its generator

docs/internals/matching-index.md explains the design with an example.
"""

from cluster.index.answers import answer
from cluster.index.batch import DEFAULT_BATCH_LIMITS, BatchLimits, DecodedBatch
from cluster.index.hits import Hits, joined
from cluster.index.index import Index, warm
from cluster.index.memory import ReusableBuffer

__all__ = [
    "DEFAULT_BATCH_LIMITS",
    "BatchLimits",
    "DecodedBatch",
    "Hits",
    "Index",
    "ReusableBuffer",
    "answer",
    "joined",
    "warm",
]
