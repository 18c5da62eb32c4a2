"""The compiled functions that Python calls. `generate.py` compiles them, and `kernels.py` loads the result.

All arguments and results are 64-bit integers or addresses. The wrapped functions describe them.
"""

from collections.abc import Callable

from cluster.index.kernel import answering, edit, filing, numbers, packing, predicates, search
from cluster.index.kernel import owned as owning
from cluster.index.kernel import walk as walking
from cluster.index.kernel.layout import (
    A_LISTED,
    A_NEXT,
    H_ATTRIBUTES,
    H_ATTRIBUTES_FREE,
    H_CLUSTERS,
    H_CLUSTERS_FREE,
    H_MATCH_NS,
    H_PREDICATES,
    H_PREDICATES_FREE,
    K_BEFORE,
    K_NEXT,
    P_LISTED,
    P_NEXT,
)
from cluster.index.kernel.machine import load64, store64
from cluster.index.kernel.outcomes import PACKED

# Number of conjunctions whose cluster choice is re-evaluated during each add and each match call. The search adds
# more in proportion to its own time.
_SWEPT_PER_ADD = 2
_SWEPT_PER_MATCH = 32


def count_attributes(payload: int, size: int, lengths: int, count: int, attributes_max: int) -> int:
    return walking.count_attributes(payload, size, lengths, count, attributes_max)


def walk(payload: int, size: int, lengths: int, count: int, limits: int, words: int) -> int:
    return walking.walk(payload, size, lengths, count, limits, words)


def add(m: int, subscription: int, client: int, encoded: int, size: int) -> int:
    outcome = packing.pack(m, encoded, size)
    if outcome == PACKED:
        edit.add(m, subscription, client)
        filing.sweep(m, _SWEPT_PER_ADD)
    predicates.settle(m)
    return outcome


def remove(m: int, subscription: int) -> int:
    if not edit.remove(m, subscription):
        return 0
    predicates.settle(m)
    return 1


def pin(m: int, name: int, size: int) -> int:
    """Return the id of an attribute name, which stays valid until `unpin`."""
    attribute = predicates.add_attribute(m, name, size)
    predicates.use_attribute(m, attribute)
    predicates.settle(m)
    return attribute


def unpin(m: int, attribute: int) -> int:
    predicates.drop_attribute(m, attribute)
    predicates.settle(m)
    return 0


def pin_predicate(m: int, attribute: int, type_: int, kind: int, bits: int, body: int, size: int) -> int:
    """Return the id of an equality or affix, valid until `unpin_predicate`. Without a body, `size` is -1."""
    return predicates.add_predicate(m, type_, kind, attribute, bits, body, max(size, 0), size >= 0)


def unpin_predicate(m: int, predicate: int) -> int:
    predicates.drop_predicate(m, predicate)
    predicates.settle(m)
    return 0


def create_sample(m: int, attribute: int) -> int:
    return filing.create_sample(m, attribute)


def sweep(m: int, steps: int) -> int:
    forgetting = numbers.forget(m, H_PREDICATES, H_PREDICATES_FREE, P_NEXT, P_LISTED, steps)
    if numbers.forget(m, H_ATTRIBUTES, H_ATTRIBUTES_FREE, A_NEXT, A_LISTED, steps):
        forgetting = True
    if numbers.forget(m, H_CLUSTERS, H_CLUSTERS_FREE, K_NEXT, K_BEFORE, steps):
        forgetting = True
    return 1 if filing.sweep(m, steps) or forgetting else 0


def match(m: int, payload: int, words: int, first: int, result: int, capacity: int, limit_ns: int) -> int:
    """Match as `search.match` does, and return the estimated time in nanoseconds."""
    store64(m + H_MATCH_NS, 0)
    filing.sweep(m, _SWEPT_PER_MATCH)
    search.match(m, payload, words, first, result, capacity, limit_ns)
    return load64(m + H_MATCH_NS)


def answer(payload: int, lengths: int, words: int, found: int, wanted: int, target: int) -> int:
    return answering.answer(payload, lengths, words, found, wanted, target)


def owned(found: int, owners: int, slot: int) -> int:
    return owning.owned(found, owners, slot)


ENTRY_POINTS: list[Callable[..., int]] = [
    count_attributes,
    walk,
    add,
    remove,
    pin,
    unpin,
    pin_predicate,
    unpin_predicate,
    create_sample,
    sweep,
    match,
    answer,
    owned,
]
