"""Keeps the pauses of Python's garbage collector short, because a pause stops every slice of a process.

The data path creates no reference cycles, and neither do clients that come and go. `tests/sim/churn.py` checks that for
the state machines, and `tests/integration/actors/test_reference_cycles.py` for real sockets. Objects that have survived
two collections are therefore hardly ever garbage, and are scanned again only rarely.

Python never starts a full collection itself. It would do so after some reconnects of a large fleet, although the memory
in use has not grown, and the pause would exceed `timing.role_lost_ms`. The shell's tick starts those that are due.
"""

import gc
import sys

IS_INCREMENTAL = sys.version_info < (3, 14, 5)
"""Whether the collector has only two generations, and scans a part of the old one whenever it starts by itself.

No threshold prevents those scans, which pause a process with 60,000 devices for half a second. The tick therefore
collects the young generation before Python would.
"""
YOUNG_OBJECTS = 20_000
"""The surplus of allocations at which the young generation is collected."""
THRESHOLDS = (50 * YOUNG_OBJECTS if IS_INCREMENTAL else YOUNG_OBJECTS), 0, 1 << 30
"""The arguments of `gc.set_threshold`.

The middle generation is emptied at every other collection, so it never holds the objects of thousands of logins.
"""
GROWTH_BLOCKS = 40_000_000
"""A full collection follows once the process has gained this many memory blocks. 100,000 devices take a third of it."""
MEASURE_EVERY = 200
"""The number of collections between two counts of the blocks, which take milliseconds."""
IDLE_AFTER = 10
"""An idle process runs a full collection once this many others have run since the last."""
IDLE_BLOCKS = 200_000
"""The most memory blocks, beyond the exempt ones, with which an idle process collects fully. That takes about 30 ms."""


class FullCollections:
    """Starts a full collection if the process has grown much, or is small and idle. Create it after `gc.freeze`."""

    def __init__(self) -> None:
        self._exempt_blocks = sys.getallocatedblocks()
        self._start_again()

    def _start_again(self) -> None:
        self._blocks = sys.getallocatedblocks()
        # The number of collections at the last full one, and at the last count of the blocks.
        self._collected_at = self._counted_at = _collections()

    def tick(self, *, is_idle: bool) -> None:
        collections = _collections()
        may_tidy = is_idle and collections >= self._collected_at + IDLE_AFTER
        if collections < self._counted_at + (1 if may_tidy else MEASURE_EVERY):
            return
        self._counted_at, blocks = collections, sys.getallocatedblocks()
        if blocks > self._blocks + GROWTH_BLOCKS or (may_tidy and blocks < self._exempt_blocks + IDLE_BLOCKS):
            gc.collect()
            self._start_again()


_full_collections: FullCollections | None = None  # set by `tune_collector`


def tune_collector() -> None:
    """Exempt the loaded modules from all later collections, and set the thresholds. Call this once they are loaded."""
    global _full_collections
    gc.collect()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)
    _full_collections = FullCollections()


def collect_young() -> None:
    """Collect every generation but the oldest."""
    gc.collect(0 if IS_INCREMENTAL else 1)


def collect_if_due(*, is_idle: bool) -> None:
    """Run the collections that Python does not start itself. Call this on every tick."""
    if _full_collections is not None:
        if IS_INCREMENTAL and gc.get_count()[0] > YOUNG_OBJECTS:
            collect_young()
        _full_collections.tick(is_idle=is_idle)


def _collections() -> int:
    return sum(generation["collections"] for generation in gc.get_stats())
