"""Keeps the pauses of Python's garbage collector short, because a pause stops every slice of a process.

The data path creates no reference cycles, and neither do clients that come and go. `tests/sim/churn.py` checks that for
the state machines, and `tests/integration/actors/test_reference_cycles.py` for real sockets. Objects that have survived
two collections are therefore hardly ever garbage, and are scanned again only rarely.
"""

import gc
import sys

THRESHOLDS = 20_000, 0, 1 << 30
"""The arguments of `gc.set_threshold`.

The middle generation is emptied at every other collection, so it never holds the objects of thousands of logins. Python
never starts a full collection itself. It would do so after some reconnects of a large fleet, although the memory in use
has not grown, and the pause would exceed `timing.role_lost_ms`.
"""
GROWTH_BLOCKS = 40_000_000
"""A full collection follows once the process has gained this many memory blocks. 100,000 devices take a third of it."""
MEASURE_EVERY = 200
"""The number of collections between two counts of the blocks, which take milliseconds."""
IDLE_AFTER = 5
"""An idle process runs a full garbage collection once it has collected the middle generation this many times."""
IDLE_BLOCKS = 200_000
"""The most memory blocks, beyond the exempt ones, with which an idle process collects fully. That takes about 30 ms."""

_exempt_blocks = 0  # the memory blocks that `tune_collector` has frozen
_counted_at = 0  # the number of collections at which `collect_while_idle` last counted the blocks


def tune_collector() -> None:
    """Exempt the loaded modules from all later collections, and set the thresholds. Call this once they are loaded."""
    global _exempt_blocks
    gc.collect()
    gc.freeze()
    _exempt_blocks = sys.getallocatedblocks()
    gc.set_threshold(*THRESHOLDS)
    gc.callbacks.append(_GrowthWatch())


class _GrowthWatch:
    """A callback of the collector that allows one full collection whenever the process has grown by GROWTH_BLOCKS."""

    def __init__(self) -> None:
        self._blocks = sys.getallocatedblocks()
        self._collections = 0

    def __call__(self, phase: str, info: dict[str, int]) -> None:
        if phase != "stop":
            return
        if info["generation"] == 2:  # a full collection has ended
            self._blocks = sys.getallocatedblocks()
            gc.set_threshold(*THRESHOLDS)
        else:
            self._collections += 1
            if not self._collections % MEASURE_EVERY and sys.getallocatedblocks() > self._blocks + GROWTH_BLOCKS:
                gc.set_threshold(*THRESHOLDS[:2], 0)  # lets Python start a full collection


def collect_while_idle() -> None:
    """Collect all generations, if that is both due and quick."""
    global _counted_at
    collections = gc.get_count()[2]  # of the middle generation, since the last full collection
    # Counting the blocks of a large process takes milliseconds, so it is not repeated on every idle tick.
    if collections >= IDLE_AFTER and collections != _counted_at and gc.get_threshold() == THRESHOLDS:
        _counted_at = collections
        if sys.getallocatedblocks() < _exempt_blocks + IDLE_BLOCKS:
            _counted_at = 0
            gc.collect()
