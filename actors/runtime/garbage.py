"""Keeps the pauses of Python's garbage collector short, because a pause stops every slice of a process.

The data path creates no reference cycles, and neither do clients that come and go (`tests/sim/churn.py` checks that).
Objects that have survived two collections are therefore hardly ever garbage, and are scanned again only rarely.
"""

from __future__ import annotations

import gc
import sys

THRESHOLDS = 20_000, 0, 1000
"""The arguments of `gc.set_threshold`.

The middle generation is emptied at every other collection, so it never holds the objects of thousands of logins. A full
collection follows once the process has gained 40 million objects.
"""
IDLE_AFTER = 5
"""An idle process runs a full garbage collection once it has collected the middle generation this many times."""
IDLE_BLOCKS = 2_000_000
"""The most memory blocks with which an idle process collects fully. More would delay its next heartbeat too long."""


def tune_collector() -> None:
    """Exempt the loaded modules from all later collections, and set the thresholds. Call this once they are loaded."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)


def collect_while_idle() -> None:
    """Collect all generations, if that is both due and quick."""
    if gc.get_count()[2] >= IDLE_AFTER and gc.get_threshold() == THRESHOLDS and sys.getallocatedblocks() < IDLE_BLOCKS:
        gc.collect()
