"""Drops the matches of subscriptions that another matcher owns. During rebalancing, both matchers index them."""

from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.machine import load16, load64, shift_right, store64
from cluster.index.kernel.search import F_HITS, F_HITS_AT, F_RUNS, F_RUNS_AT, RUN_BYTES, RUN_CLIENT, RUN_FIRST_HIT

# The constants of splitmix64 as signed integers.
_STEP = 0x9E3779B97F4A7C15 - (1 << 64)
_FIRST = 0xBF58476D1CE4E5B9 - (1 << 64)
_SECOND = 0x94D049BB133111EB - (1 << 64)


@compiled
def key_group(subscription: int) -> int:
    """Return the hash partition (key group) of a subscription id. Must agree with `cluster.view.key_group`."""
    z = subscription + _STEP
    z = (z ^ shift_right(z, 30)) * _FIRST
    z = (z ^ shift_right(z, 27)) * _SECOND
    return shift_right(z ^ shift_right(z, 31), 52)  # the top 12 bits, for 4,096 key groups


@compiled
def owned(found: int, owners: int, slot: int) -> int:
    """Keep only the matches of subscriptions that the matcher `slot` owns, in place, and return their number.

    `found` is the result header from `search.match`, and `owners` has each key group's slot as uint16.
    """
    hits = load64(found + F_HITS)
    run_count = load64(found + F_RUNS)
    subscriptions = load64(found + F_HITS_AT)
    runs = load64(found + F_RUNS_AT)
    kept = 0
    kept_runs = 0
    for run in range(run_count):
        at = runs + RUN_BYTES * run
        last = hits  # a run is one client's hits for one publication, and ends where the next run begins
        if run + 1 < run_count:
            last = load64(at + RUN_BYTES + RUN_FIRST_HIT)
        begin = kept
        for row in range(load64(at + RUN_FIRST_HIT), last):
            subscription = load64(subscriptions + 8 * row)
            if load16(owners + 2 * key_group(subscription)) == slot:
                store64(subscriptions + 8 * kept, subscription)
                kept += 1
        if kept > begin:
            to = runs + RUN_BYTES * kept_runs
            store64(to, load64(at))
            store64(to + RUN_CLIENT, load64(at + RUN_CLIENT))
            store64(to + RUN_FIRST_HIT, begin)
            kept_runs += 1
    store64(found + F_HITS, kept)
    store64(found + F_RUNS, kept_runs)
    return kept
