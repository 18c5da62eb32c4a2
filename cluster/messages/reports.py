"""The heartbeats and metric reports that every broker process sends to the coordinator."""

import msgspec

from cluster.messages.base import Message

NOTICED_WAIT_MS = 1000
"""The shortest wait of readings that rules allow for. Their grace period covers shorter ones."""


class Heartbeat(Message, frozen=True, array_like=True, tag=24, gc=False):
    """Broker process to coordinator, every 250 ms by default: a liveness signal with the process's counters."""

    counters: dict[str, int]


class Report(Message, frozen=True, array_like=True, tag=92, gc=False):
    """Broker process to coordinator, every `metrics.interval_ms`: metrics for the autoscaler and for operators."""

    at_ms: int
    """The time on the reporting process's own monotonic clock."""
    counters: dict[str, int]
    """Counter totals and current gauge values, keyed as in `metrics/catalogue.py`."""
    histograms: dict[str, list[int]]
    """Each histogram's bucket counts, followed by its sum in microseconds."""
    lanes: list[tuple[str, int, int, int]]
    """Per peer process, the smallest send backlog since the last report: (layer, slot, messages, bytes)."""
    match_ns: tuple[int, int] | None
    """The minimum and maximum matching time per publication in this interval, or None without publications."""
    busiest: list[tuple[int, int]] = msgspec.field(default_factory=list)
    """Matchers only: (subscription, share of matches in parts per million) of the busiest subscriptions."""
    node: tuple[int, float] | None = None
    """The machine's CPU usage as (busy microseconds, number of cores), or None.

    It covers the cores that this process may use, and includes the work of all processes on them.
    """


class ReadingsWait(Message, frozen=True, array_like=True, tag=215, gc=False):
    """Coordinator to connection point, repeatedly until it is short again: how long readings wait in the broker."""

    wait_ms: int
    unread_ms: int
    """The part of it before they were accepted, and so got their time."""
    is_for_store: bool = False
    """Whether the external store is unavailable. That holds only the rules with `silent`, however long it lasts."""


ReportMessage = Heartbeat | Report | ReadingsWait
