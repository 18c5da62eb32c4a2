"""Sums up the readings that conditions have skipped, from the gauges in the connection points' heartbeats."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from cluster.folding.skips import REASONS

SKIPPED_GAUGE = "condition_skipped:"
"""Followed by `REASON:NAME`, the key for the number of readings that a condition has skipped for this reason."""
USED_GAUGE = "condition_used:"
"""Followed by a condition's name, the key that is present once the condition has used a reading."""


class SkippedReadings(NamedTuple):
    readings: int = 0
    reason: str = ""
    """The most frequent reason, as text for users."""
    are_all: bool = False


def skipped_by_condition(heartbeats: Iterable[Mapping[str, int]]) -> dict[str, SkippedReadings]:
    """Return the totals of the conditions that have skipped any readings."""
    counts, used = defaultdict[str, Counter[str]](Counter), set()
    for gauges in heartbeats:
        for key, count in gauges.items():
            if key.startswith(SKIPPED_GAUGE):
                _, reason, name = key.split(":", 2)
                counts[name][REASONS.get(reason, reason)] += count
            elif key.startswith(USED_GAUGE):
                used.add(key.removeprefix(USED_GAUGE))
    return {
        name: SkippedReadings(one.total(), one.most_common(1)[0][0], name not in used) for name, one in counts.items()
    }
