"""The heartbeats and metric reports that every slice sends to the coordinator."""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message


class Heartbeat(Message, frozen=True, array_like=True, tag=24, gc=False):
    """Slice to coordinator, every 250 ms by default: a liveness signal with the slice's counters."""

    counters: dict[str, int]


class Report(Message, frozen=True, array_like=True, tag=92, gc=False):
    """Slice to coordinator, every `metrics.interval_ms`: metrics for the autoscaler and for operators."""

    at_ms: int
    """The time on the slice's own monotonic clock."""
    counters: dict[str, int]
    """Counter totals and current gauge values, keyed as in `metrics/catalogue.py`."""
    histograms: dict[str, list[int]]
    """Each histogram's bucket counts, followed by its sum in microseconds."""
    lanes: list[tuple[str, int, int, int]]
    """Per peer: (layer, slot, unacknowledged messages, bytes). Uses the interval's minimum, to ignore short bursts."""
    match_ns: tuple[int, int] | None
    """The minimum and maximum matching time per publication in this interval, or None without publications."""
    busiest: list[tuple[int, int]] = msgspec.field(default_factory=list)
    """Matchers only: (subscription, share of matches in parts per million) of the busiest subscriptions."""
    node: tuple[int, int] | None = None
    """(total busy microseconds, number) of the CPU cores available to the slice, over all processes, if known."""


ReportMessage = Heartbeat | Report
