"""The observations of a run, and the measurements over its periods. Times are Unix seconds."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field

from cluster.messages import CONNECTION_POINT

TARGET_MS, QUANTILE, WINDOW_S = 100, 0.99, 60
"""The latency objective of the shipped policy."""
RECENT_S = 20
"""The period over which the load of a slice is averaged."""
CARRIED = 0.95
"""The part of the offered messages that must be sent, because devices skip reports while the broker is behind."""


@dataclass
class SliceLoad:
    layer: str
    slot: int
    host: str
    busy: float
    clients: int


@dataclass
class Sample:
    at_s: float
    phase: str
    offered_per_s: float
    sent: int
    """The fleet's messages so far."""
    machine_cpu_s: float
    slices: list[SliceLoad]

    def of(self, layer: str = CONNECTION_POINT) -> list[SliceLoad]:
        return [one for one in self.slices if one.layer == layer]


@dataclass
class Timeline:
    latencies: dict[str, list[tuple[float, float]]]
    samples: list[Sample] = field(default_factory=list)

    def between(self, begin_s: float, end_s: float) -> list[Sample]:
        return [one for one in self.samples if begin_s <= one.at_s <= end_s]

    def p99_ms(self, event: str, begin_s: float, end_s: float) -> float:
        """Return the latency quantile of the PUBACKs or deliveries in a period; infinite if there were none."""
        rows = self.latencies[event]
        values = sorted(value for _, value in rows[bisect_left(rows, (begin_s,)) : bisect_left(rows, (end_s,))])
        return 1000 * values[int(QUANTILE * len(values))] if values else math.inf

    def meets_objective(self, begin_s: float) -> bool:
        """Return whether the offered load was carried, within the objective, in the window from `begin_s`."""
        samples = self.between(begin_s, begin_s + WINDOW_S)
        if len(samples) < 2:
            return False
        first, last = samples[0], samples[-1]
        is_carried = last.sent - first.sent >= CARRIED * last.offered_per_s * (last.at_s - first.at_s)
        return is_carried and all(self.p99_ms(one, begin_s, begin_s + WINDOW_S) <= TARGET_MS for one in self.latencies)

    def busy(self, end_s: float, layer: str = CONNECTION_POINT) -> dict[tuple[str, int], float]:
        """Return the recent busy share of each slice by host and slot. It counts as idle while it did not exist."""
        samples, shares = self.between(end_s - RECENT_S, end_s), Counter[tuple[str, int]]()
        for sample in samples:
            shares.update({(one.host, one.slot): one.busy for one in sample.of(layer)})
        return {key: total / len(samples) for key, total in shares.items()}

    def spread(self, end_s: float) -> float:
        """Return the recent load of the busiest connection point, relative to the mean."""
        shares = self.busy(end_s).values()
        return max(shares) * len(shares) / sum(shares) if any(shares) else math.inf

    def share_of(self, host: str, end_s: float) -> float:
        """Return a host's part of the connection points' recent load."""
        shares = self.busy(end_s)
        return sum(share for key, share in shares.items() if key[0] == host) / (sum(shares.values()) or 1)
